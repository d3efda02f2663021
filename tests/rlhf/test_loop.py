"""RAFT and iterative DPO: selection of training data, training, and resuming."""

import copy
import json
import pickle
import re
import shutil
import socket
from dataclasses import replace
from itertools import cycle
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import ANY, Mock, patch

import pytest
import torch
from click.testing import CliRunner
from support.checkpoints import changed
from support.generation_server import count_served, stand_in_command
from support.gradients import infinite_gradient
from support.groups import read_lines, write_lines
from support.judge_server import judge_server, said
from support.legacy import make_legacy
from transformers import AutoModelForCausalLM, AutoTokenizer, Qwen3MoeConfig, Qwen3MoeForCausalLM

from cluster import ClusterConfig, Score, train_dpo, train_raft
from cluster.cli import main
from cluster.config.loader import parse_config
from cluster.data.trainer_values import STEP, split_trainer_values
from cluster.errors import ConfigError, ModelRefused, NotFinite, NotReady, TooLong
from cluster.rewards.plan import RewardPlan
from cluster.rlhf.config import DpoRun, PpoConfig, PpoRun, RaftRun, SftConfig
from cluster.rlhf.iterative import loop, loop_run
from cluster.rlhf.learning_rates import choose_learning_rates
from cluster.rlhf.policy import Policy, fine_tune
from cluster.rlhf.start import restore_settings
from cluster.types import Component

PROMPTS = [{"prompt": "Say " + "so " * n, "answer": n} for n in (1, 2, 3, 4, 5, 45)]
REJECTED_PROMPT = {"prompt": "Refuse."}
STAGE = {"stages": 1, "prompts": 6, "sampling": {"n": 4, "max_new_tokens": 30}}
SAMPLES = Path("out/raft/stage-001/samples.jsonl")
LORA = {"lora": {"rank": 2}}


@pytest.fixture
def settings(tmp_path, small_policy, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_lines(Path("prompts.jsonl"), PROMPTS)
    write_lines(Path("held.jsonl"), [REJECTED_PROMPT, {"prompt": "Hi"}])
    files = {"prompts": "prompts.jsonl", "evaluation": "held.jsonl", "out": "out"}
    return files | {"policy": str(small_policy), "device": "cpu", "control": False}


def shorter_is_better(chats, fields=None, step=None):
    def score(text, row):
        parts = {name: Component(value, "rule") for name, value in row.items()}
        actual = Score(
            reward=-float(len(text)),
            n_tokens=1,
            n_bos=1,
            truncated=False,
            queue_s=0.0,
            forward_s=0.0,
            model="test",
            revision="1",
            scoring_version=2,
            numerics="invariant",
        )
        return TooLong("no") if text == "?" else replace(actual, components=parts)

    return list(map(score, [text for _, text in chats], fields or cycle([{}])))


def generate(request, answers):
    prompt = request["messages"][0]["content"]
    text = next(answers) if prompt.startswith("Say so ") else "Hello"
    answer = said(text, finish_reason="stop" if text != "C" else "length")
    return (400, "too long", {}) if prompt.startswith("Refuse") else answer


@pytest.fixture
def train(settings, monkeypatch):
    """Return a function that runs a loop and returns its curves.

    Each training prompt gets a long, an unscorable, a truncated and a short response.
    """
    monkeypatch.setattr(loop_run, "draw", Mock())  # slower than the stages
    monkeypatch.setattr(loop_run, "reward_plan", lambda *_: None)

    def train(name="raft", score=shorter_is_better, say=print, **changes):
        monkeypatch.setattr(loop_run, "scorer", lambda *_: score)
        values = settings | changes | {name: STAGE | changes.get(name, {})}
        run, config = (train_raft, RaftRun) if name == "raft" else (train_dpo, DpoRun)
        [report] = run(parse_config(config, values), app="scripted", say=say)
        return json.loads((report.folder / "curve.json").read_text())

    with judge_server() as server:
        answers = cycle(["At length.", "?", "C", "So"])
        server.replies = [lambda request: generate(request, answers)]
        settings["generation"] = {"url": server.url, "concurrency": 1}
        yield train


def test_a_stage_trains_on_the_best_complete_and_scored_responses(train):
    write_lines(Path("prompts.jsonl"), [*PROMPTS[:5], {"prompt": "Refuse this too."}])
    _, stage = train()["raft"]
    means = {"first": -10, "mean": -6, "kept": -2, "rejected": None, "evaluation": -5}
    counts = {"n_kept": 5, "n_unfinished": 5, "n_failed": 5, "n_evaluated": 1}
    others = {"stage": 1, "loss": ANY, "components": {}, "scoring_version": 2}
    assert stage == others | means | counts | {"kl": None}  # a server returns no token ids
    samples = sorted((row["responses"], row["rewards"]) for row in read_lines(SAMPLES))
    assert samples == [([], [])] + [(["At length.", "So"], [-10, -2])] * 5


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["raft", "dpo"])
def test_the_control_trains_on_as_many_random_rows_and_sends_no_step(train, name):
    score = Mock(side_effect=shorter_is_better)
    (_, best), (_, control) = train(name, score, control=True).values()
    assert control["n_kept"] == best["n_kept"] == 6
    assert -10 < control["kept"] < best["kept"] == -2
    assert name == "raft" or control["kept"] + control["rejected"] == pytest.approx(-12)
    assert [call.kwargs for call in score.call_args_list if call.kwargs] == [{"step": 1}]


def test_functions_get_the_stage_in_evaluation_and_in_the_control(train, monkeypatch):
    def score(chats, fields=(), **options):
        steps.extend({split_trainer_values(row)[1][STEP] for row in fields})
        return shorter_is_better(chats)

    steps = []
    rewards = {"own": {"model": True}, "late": {"call": "schedule.py:late"}}
    plan = RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": rewards}))
    monkeypatch.setattr(loop_run, "reward_plan", lambda *_: plan)
    train(score=score, control=True)
    assert steps == [0, 1, 1] * 2


def test_a_service_with_group_rewards_gets_whole_groups(train, monkeypatch):
    def score(chats, groups=None, **options):
        calls.append((chats, groups))
        return shorter_is_better(chats)

    calls = []
    rewards = {"own": {"model": True}, "brief": {"rule": {"relative_length": "full"}}}
    plan = RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": rewards}))
    monkeypatch.setattr(loop_run, "reward_plan", lambda *_: plan)
    monkeypatch.setattr(loop, "SCORING_BATCH_SIZE", 10)

    _, stage = train(score=lambda chats, rewards=None, **more: score(chats, **more))["raft"]

    assert stage["kept"] == -2
    assert stage["n_unfinished"] == 6
    assert stage["n_evaluated"] == 4

    sent = [(chats, groups) for chats, groups in calls if groups]
    assert [len(groups) for _, groups in sent] == [4, 12, 12, 4]
    for chats, groups in sent:
        assert (
            len({(str(chat[0]), group) for chat, group in zip(chats, groups, strict=True)})
            == len(chats) / 4
        )


def test_transformed_rewards_drive_selection_and_are_saved_with_raw_ones(train):
    _, stage = train(raft={"transforms": [{"name": "clip", "parameters": {"low": -1}}]})["raft"]
    assert stage["kept"] == -10  # the first response wins a tie
    for row in read_lines(SAMPLES):
        assert row["rewards"] == [-10, -2]
        assert row["transformed_rewards"] == [-1, -1]


def test_row_fields_reach_the_rewards_and_components_are_saved_by_name(train):
    assert train(fields=["answer"])["raft"][1]["components"] == {"answer": 10}
    for row in read_lines(SAMPLES):
        answer = {"value": row["prompt"][0]["content"].count("so"), "source": "rule"}
        assert row["reward_components"] == [{"answer": answer}] * 2
    with pytest.raises(ConfigError, match=r"another prompts \(its content differs"):
        train()


@pytest.mark.thorough
def test_a_resumed_run_trains_the_same_policy_as_an_uninterrupted_one(train, settings):
    del settings["generation"]
    train()
    assert train(raft={"stages": 2}) == train(raft={"stages": 2}, out="whole")
    folders = ("out/raft/stage-002", "whole/raft/stage-002", "whole/raft/stage-001")
    parts, whole, earlier = (Path(folder, "model.safetensors").read_bytes() for folder in folders)
    assert parts == whole != earlier
    with pytest.raises(ConfigError, match="another prompts"):
        train(raft={"prompts": 4})


def test_the_seed_decides_the_dropout_of_a_policy_that_has_any(small_policy):
    def losses(global_seed, seed):
        module = AutoModelForCausalLM.from_pretrained(small_policy, attention_dropout=0.5)
        policy = Policy(module, AutoTokenizer.from_pretrained(small_policy))
        chats = [([{"role": "user", "content": "Say one."}], "one one")]
        with torch.random.fork_rng():
            torch.manual_seed(global_seed)
            return fine_tune(policy, chats, SftConfig(epochs=2), seed)

    assert losses(1, seed=0) == losses(2, seed=0) != losses(1, seed=1)


@pytest.mark.thorough
@pytest.mark.parametrize(("name", "section"), [("raft", "sft"), ("dpo", "dpo")])
def test_the_kl_is_the_log_ratio_to_the_initial_policy_in_plain_transformers(
    train, settings, name, section
):
    def log_prob(folder, chat, ids):
        tokenizer = AutoTokenizer.from_pretrained(folder)
        prompt = tokenizer.apply_chat_template(chat, add_generation_prompt=True, return_dict=False)
        logits = AutoModelForCausalLM.from_pretrained(folder)(
            torch.tensor([[*prompt, *ids]])
        ).logits
        distribution = torch.distributions.Categorical(logits=logits[0, len(prompt) - 1 : -1] / 0.8)
        return distribution.log_prob(torch.tensor(ids)).sum().item()

    def record(policy, chats, *args):
        samples = sample(policy, chats, *args)
        latest[:] = [(chat, group[0].ids) for chat, group in zip(chats, samples, strict=True)]
        return samples

    del settings["generation"]
    latest = []
    sample = Policy.sample
    sampling = STAGE["sampling"] | {"temperature": 0.8}

    with patch.object(Policy, "sample", record):
        stages = train(name, **{name: {"stages": 2, "sampling": sampling, section: {"lr": 1e-2}}})

    trained = f"out/{name}/stage-002"
    start = settings["policy"]
    ratios = [log_prob(trained, *one) - log_prob(start, *one) for one in latest]
    logged = [row["kl"] for row in read_lines(Path("out/log.jsonl"))]
    assert logged == [stage["kl"] for stage in stages[name]]
    assert logged == [0, ANY, pytest.approx(sum(ratios) / len(ratios), abs=1e-4)]
    assert abs(logged[2]) > 0.01


def test_prompts_are_generated_where_no_file_is_named(train):
    _, stage = train(prompts="generated", evaluation=None, evaluation_prompts=2)["raft"]
    assert stage["n_kept"] == 6
    assert stage["n_evaluated"] == 2


def test_an_unavailable_service_aborts_the_run_and_keeps_generated_responses(train):
    def only_at_first(chats, step=None):
        return [NotReady("no replica")] * len(chats) if step else shorter_is_better(chats)

    with pytest.raises(NotReady):
        train(score=only_at_first)
    generated = Path("out/raft/unfinished-001/generated.jsonl")
    generated.write_text(generated.read_text().replace("So", "Kept."))
    assert train()["raft"][1]["kept"] == -len("Kept.")


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"trainer": {"accelerate": "no/fsdp.yaml"}}, "file no/fsdp.yaml not found"),
        ({"trainer": {"accelerate": "prompts.jsonl"}}, "not a YAML mapping"),
        ({"trainer": {"processes": 1, "max_length": 2}}, "all 6 training rows were dropped"),
        (
            {"generation": {}, "raft": {"sampling": {"max_new_tokens": 1}}},
            "raise sampling.max_new_tokens",
        ),
    ],
)
def test_untrainable_settings_are_rejected_and_a_bad_file_before_any_output(
    train, changes, message
):
    with pytest.raises(ConfigError, match=message):
        train(**changes)
    assert Path("out").exists() != ("accelerate" in changes.get("trainer", {}))


FSDP = {"distributed_type": "FSDP", "num_processes": 2, "num_machines": 1}
WRAP = {"fsdp_auto_wrap_policy": "TRANSFORMER_BASED_WRAP", "fsdp_version": 2}
QWEN = WRAP | {"fsdp_transformer_layer_cls_to_wrap": "Qwen2DecoderLayer"}


@pytest.mark.parametrize("name", ["raft", "dpo"])
@pytest.mark.parametrize(
    ("trainer", "launch", "message"),
    [
        ({"processes": 7}, None, r"processes \(7\) times .* got 16; use 14"),
        ({"micro_batch": 3}, FSDP, r"processes \(2\) times `trainer.micro_batch` \(3\)"),
        ({}, FSDP | {"distributed_type": "DEEPSPEED"}, "pip install deepspeed"),
        ({}, FSDP | {"num_machines": 2}, "starts only on this machine"),
        ({}, FSDP | {"num_proceses": 2}, "unknown keys"),
        ({}, {"distributed_type": "FSDP"}, "has no `num_processes`"),
        ({}, FSDP | {"fsdp_config": QWEN}, "no layer of class Qwen2DecoderLayer"),
        ({"lora": {"layers": ["c_attn"]}}, None, "choose from down_proj"),
    ],
)
def test_training_that_would_fail_is_rejected_before_any_response(
    train, name, trainer, launch, message, monkeypatch
):
    monkeypatch.setattr("cluster.rlhf.iterative.launch.find_spec", lambda name: None)
    if launch:
        trainer = trainer | {"accelerate": str(write_lines(Path("launch.yaml"), [launch]))}
    with pytest.raises(ConfigError, match=message):
        train(name, trainer=trainer)
    assert not list(Path().glob("out/*/*-00*"))


def test_more_processes_than_gpus_are_rejected(train, monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 7)
    with pytest.raises(ConfigError, match="8 processes, but only 7 GPUs"):
        train(device="auto", trainer={"processes": 8})
    launch = write_lines(Path("launch.yaml"), [FSDP | {"num_processes": 4, "gpu_ids": "0,1,2"}])
    with pytest.raises(ConfigError, match="4 processes, but only 3 GPUs"):
        train(device="auto", trainer={"accelerate": str(launch)})


@pytest.mark.parametrize(
    "launch",
    [
        FSDP | {"distributed_type": "DEEPSPEED", "num_machines": 2},
        FSDP | {"distributed_type": "NO", "num_processes": 3},
    ],
)
def test_a_launch_that_can_work_reaches_the_training(train, launch, monkeypatch):
    monkeypatch.setattr("cluster.rlhf.iterative.launch.find_spec", Mock())
    trainer = {"accelerate": str(write_lines(Path("launch.yaml"), [launch]))}
    with pytest.raises(KeyboardInterrupt):
        train(trainer=trainer, say=interrupt_at("training on 6 rows"))


def test_lora_may_name_experts_that_are_parameters_instead_of_modules(train, small_policy):
    policy = shutil.copytree(small_policy, Path("policy").absolute())
    sizes = {"hidden_size": 8, "moe_intermediate_size": 8, "num_hidden_layers": 1}
    sizes |= {"num_attention_heads": 1, "num_key_value_heads": 1}
    end_of_turn = AutoTokenizer.from_pretrained(policy).convert_tokens_to_ids("<|eot_id|>")
    sizes |= {"eos_token_id": end_of_turn}
    config = Qwen3MoeConfig(vocab_size=4096, num_experts=2, num_experts_per_tok=2, **sizes)
    Qwen3MoeForCausalLM(config).save_pretrained(policy)
    trainer = {"processes": 1, "lora": {"layers": ["gate_proj", "up_proj", "down_proj"]}}
    with pytest.raises(KeyboardInterrupt):
        train(policy=str(policy), trainer=trainer, say=interrupt_at("training on 6 rows"))


def interrupt_at(text):
    def say(line):
        print(line)
        if text in line:
            raise KeyboardInterrupt

    return say


@pytest.mark.thorough
@pytest.mark.parametrize("kind", ["url", "command"])
def test_a_missing_generator_fails_at_the_start_unless_training_comes_first(train, capsys, kind):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}/v1"
        broken = {"url": {"url": url}, "command": {"command": "./nowhere {model} {port}"}}[kind]
        broken["retries"] = 0
        errors = (NotReady, ConfigError)
        with pytest.raises(KeyboardInterrupt):
            train(say=interrupt_at("stage 1 of 1: generating"))
        with pytest.raises(errors, match=rf"generation\.{kind}"):
            train(generation=broken, say=interrupt_at("stage 1 of 1: generating"))
        with pytest.raises(KeyboardInterrupt):
            train(say=interrupt_at("training on"))
        for stages in (2, 1):  # The server may have been stopped for the training.
            with pytest.raises(KeyboardInterrupt):
                train(generation=broken, raft={"stages": stages}, say=interrupt_at("training on"))
            assert "WARNING: The evaluation after" in capsys.readouterr().out
        assert train() == train(generation=broken, trainer={"processes": 7})  # Nothing remains.


def test_an_unavailable_service_fails_before_any_response(train):
    with pytest.raises(NotReady):
        train(score=lambda chats: [NotReady("no replica")] * len(chats))
    assert not list(Path().glob("out/*/*"))


@pytest.mark.thorough
def test_too_little_disk_gets_a_warning(train, capsys, monkeypatch):
    train(out="roomy")
    assert "GB free" not in capsys.readouterr().out
    size = Path("roomy/raft/stage-001/model.safetensors").stat().st_size
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=size * 1.5))
    for stages in (1, 2):
        train(out=f"{stages}", raft={"stages": stages})
        assert ("GB free" in capsys.readouterr().out) == (stages == 2)


@pytest.mark.thorough
def test_a_setting_may_change_until_stored_work_depends_on_it(train):
    def stop_at(text, **changes):
        with pytest.raises(KeyboardInterrupt):
            train("dpo", dpo=changes, say=interrupt_at(text))

    def assert_refused(**changes):
        with pytest.raises(ConfigError, match=f"another {next(iter(changes))}"):
            train("dpo", dpo=changes)

    stop_at("stage 1 of 1: generating", prompts=3, sampling={"n": 2, "max_new_tokens": 30})
    assert_refused(seed=1)
    assert_refused(sampling={"n": 4, "max_new_tokens": 29})

    stop_at("training on 6 rows", dpo={"batch": 5})
    assert_refused(prompts=5)

    changes = {"dpo": {"batch": 3, "epochs": 1}, "length_penalty": 0.1}
    train("dpo", dpo=changes, say=interrupt_at("generating 4 responses"))
    assert_refused(dpo={"batch": 2, "epochs": 1}, length_penalty=0.1)

    changes |= {"stages": 2, "reference": "previous"}
    train("dpo", dpo=changes)
    with pytest.raises(ConfigError, match="another reference"):
        train("dpo", dpo=changes | {"reference": "start"})


@pytest.mark.slow
def test_after_a_server_dies_the_resumed_run_ends_like_an_uninterrupted_one(train, tmp_path):
    def run(out, **server):
        (tmp_path / out).mkdir(exist_ok=True)
        command = stand_in_command(tmp_path / out, **server)
        generation = {"command": command, "concurrency": 4, "retries": 0}
        sampling = {"n": 20, "max_new_tokens": 30}
        return train(out=out, generation=generation, raft={"sampling": sampling})

    with pytest.raises(NotReady, match="rerun the command"):
        run("out", exit_after=100)

    assert run("out") == run("whole")
    assert 0 <= count_served(tmp_path / "out") - count_served(tmp_path / "whole") <= 4
    for name in ("samples.jsonl", "model.safetensors"):
        resumed, whole = (Path(out, "raft/stage-001", name) for out in ("out", "whole"))
        assert resumed.read_bytes() == whole.read_bytes()
    assert not list(Path("out").rglob("*ating.jsonl"))


def test_a_non_finite_gradient_stops_fine_tuning_before_a_policy_is_saved(train):
    with infinite_gradient(), pytest.raises(NotFinite, match="step 1 has a non-finite"):
        train()
    assert not list(Path("out").rglob("*.safetensors"))


def test_a_policy_that_lacks_a_weight_is_rejected(train, small_policy):
    policy = changed(Path("policy"), small_policy, lambda weights: weights.pop("model.norm.weight"))
    with pytest.raises(ModelRefused, match=r"model\.norm\.weight"):
        train(policy=policy)


@pytest.fixture
def train_with_trl(train, monkeypatch):
    """Return a function that trains three steps with TRL, or until a message contains `until`."""
    monkeypatch.setattr("cluster.offline.runs.PROGRESS_EVERY_S", 0.0)

    def train_with_trl(out="out", until="never", **changes):
        def say(line):
            print(line)
            if until in line:
                raise KeyboardInterrupt

        trainer = {"processes": 1, "dtype": "float32", "save_steps": 1} | changes
        raft = {"sft": {"batch": 2, "epochs": 1, "lr": 1e-2}}
        return train(out=out, say=say, trainer=trainer, raft=raft)["raft"][1]["loss"]

    return train_with_trl


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "now", "message"),
    [
        ({}, LORA, "training because `trainer` settings changed: lora"),
        (LORA, {}, "training because `trainer` settings changed: lora"),
        ({"gradient_checkpointing": False}, {"micro_batch": 1}, "resumes after step 1 of 3"),
    ],
)
def test_a_partly_trained_stage_follows_changed_trainer_settings(
    train_with_trl, capsys, before, now, message
):
    with pytest.raises(KeyboardInterrupt):
        train_with_trl(until="step 2 of 3", **before)
    assert train_with_trl(**now) == pytest.approx(train_with_trl("whole", **now), rel=1e-5)
    assert message in capsys.readouterr().out


def list_saved_steps():
    return sorted(path.name for path in Path("out").glob("*/unfinished-001/checkpoints/*-*"))


@pytest.mark.slow
@pytest.mark.parametrize("is_norm_reported", [True, False])
def test_trl_stops_at_a_non_finite_gradient_and_keeps_the_last_checkpoint(
    train_with_trl, is_norm_reported
):
    from transformers import Trainer

    norm = Trainer._get_grad_norm if is_norm_reported else lambda *_, **__: -1.0  # As DeepSpeed.
    with (
        patch.object(Trainer, "_get_grad_norm", norm),
        infinite_gradient(backward=2),
        pytest.raises(NotFinite, match="step 2"),
    ):
        train_with_trl()
    assert list_saved_steps() == ["checkpoint-1"]
    assert train_with_trl() == pytest.approx(train_with_trl("whole"), rel=1e-5)


@pytest.mark.thorough
def test_a_step_that_the_loss_scaler_skips_is_no_error(train_with_trl):
    from accelerate import Accelerator

    def add_scaler(self, *arguments, **options):  # Accelerate creates one only on a GPU.
        create(self, *arguments, **options)
        self.scaler = torch.amp.GradScaler("cpu")
        self.unscale_gradients = lambda: self.scaler.unscale_(self._optimizers[0].optimizer)

    create = Accelerator.__init__
    with patch.object(Accelerator, "__init__", add_scaler), infinite_gradient(backward=2) as calls:
        assert train_with_trl() < 100
    assert calls == [1, 2, 3]
    assert all(w.isfinite().all() for w in Policy.load("out/raft/stage-001").module.parameters())


@pytest.mark.thorough
def test_trainer_settings_of_an_earlier_release_are_read_from_task_json(train_with_trl, capsys):
    with pytest.raises(KeyboardInterrupt):
        train_with_trl(until="step 2 of 3", **LORA)
    known = Path("out/raft/unfinished-001/trainer.json")
    write_lines(known.with_name("task.json"), [{"trainer": json.loads(known.read_text())}])
    known.unlink()
    train_with_trl()
    assert "settings changed: lora" in capsys.readouterr().out


@pytest.mark.thorough
def test_rows_whose_prompt_fills_max_length_are_reported(train_with_trl, capsys):
    train_with_trl(max_length=40)
    assert "1 of 6 training rows were dropped" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(("sign", "kept"), [(1, -2), (-1, 10)])
def test_an_unfinished_stage_is_rescored_after_an_upgrade(
    train, train_with_trl, capsys, sign, kept
):
    def upgraded(chats, step=None):
        return [
            replace(one, reward=sign * one.reward, scoring_version=3)
            if isinstance(one, Score)
            else one
            for one in shorter_is_better(chats)
        ]

    with pytest.raises(KeyboardInterrupt):
        train_with_trl(until="step 2 of 3")

    trainer = {"processes": 1, "dtype": "float32"}
    sft = {"batch": 2, "epochs": 1, "lr": 1e-2}
    before, after = train(score=upgraded, trainer=trainer, raft={"sft": sft})["raft"]

    assert before["scoring_version"] == 2
    assert after["scoring_version"] == 3
    assert after["kept"] == kept
    output = capsys.readouterr().out
    assert "up to stage 0 used scoring version 2" in output
    assert ("resumes after step 1" in output) == (sign == 1)


@pytest.mark.thorough
def test_a_legacy_run_keeps_the_values_of_a_partly_specified_section(train, capsys):
    train(raft={"sft": {"epochs": 1, "lr": 2e-5}})
    with pytest.raises(ConfigError, match=r"another sft\.epochs"):
        train(raft={"sft": {"lr": 2e-5}})
    make_legacy("out/raft")
    for stages in (2, 3):  # the second call reads the manifest that the first one rewrote
        assert len(train(raft={"stages": stages, "sft": {"epochs": 1}})["raft"]) == stages + 1
        assert "stored value 2e-05 of `raft.sft.lr`" in capsys.readouterr().out


@pytest.mark.slow
@pytest.mark.parametrize(("name", "section", "lr"), [("raft", "sft", 2e-5), ("dpo", "dpo", 5e-7)])
def test_a_pretrained_policy_gets_the_recipes_rate_unless_it_is_set_or_stored(
    train, name, section, lr
):
    def read_lr(out):
        return json.loads(Path(out, name, "made_from.json").read_text())[section]["lr"]

    train(name, **{name: {section: {"batch": 8}}})
    train(name, out="explicit", **{name: {section: {"lr": 3e-4}}})
    train(name, out="explicit")
    assert read_lr("out") == lr
    assert read_lr("explicit") == 3e-4


@pytest.mark.thorough
def test_a_run_that_stored_no_stage_does_not_pass_on_its_rate(train):
    train(raft={"sft": {"lr": 3e-4}})
    for stage in Path("out/raft").glob("stage-*"):
        shutil.rmtree(stage)
    train()
    assert json.loads(Path("out/raft/made_from.json").read_text())["sft"]["lr"] == 2e-5


def test_a_config_built_in_python_gets_the_recipes_rates_too(tmp_path):
    def choose(**settings):
        config = PpoRun(out=str(tmp_path), ppo=PpoConfig(steps=1), **settings)
        ppo = restore_settings(config, "ppo", (), "an app", print).ppo
        return ppo.lr, ppo.value_lr

    assert choose() == (2e-4, 1e-3)
    assert choose(policy="org/model") == (1e-6, 1e-5)


def test_default_rates_are_plain_floats_and_stay_defaults_in_a_copy():
    explicit = PpoConfig(lr=2e-4)
    default = PpoConfig()
    for duplicate in (copy.copy, copy.deepcopy, lambda one: pickle.loads(pickle.dumps(one))):
        assert type(default.lr) is type(duplicate(default).lr) is float
        chosen = [choose_learning_rates(duplicate(c), "", {}, print) for c in (explicit, default)]
        assert [config.lr for config in chosen] == [2e-4, 1e-6]


@pytest.mark.slow
def test_the_remedy_for_a_stage_without_data_is_accepted(train):
    with pytest.raises(ConfigError, match=r"raise sampling.max_new_tokens or sampling.n"):
        train("dpo", dpo={"sampling": {"n": 1}}, control=True)
    assert len(train("dpo", control=True)["dpo"]) == 2


def test_setting_an_attempt_aside_deletes_no_earlier_one(train):
    for _ in range(2):
        with pytest.raises(ConfigError, match="this attempt was moved"):
            train("dpo", dpo={"sampling": {"n": 1}})
    assert len(list(Path("out").glob("dpo-failed*/stage-000"))) == 2


@pytest.mark.thorough
def test_a_run_resumes_once_with_prompts_that_its_release_read_differently(train, capsys):
    def pretend_earlier_release():
        path = Path("out/raft/made_from.json")
        path.write_text(json.dumps(json.loads(path.read_text()) | {"version": "0.2.0"}))

    train()
    pretend_earlier_release()
    write_lines(Path("prompts.jsonl"), PROMPTS[::-1])
    with pytest.raises(ConfigError, match="another prompts"):
        train()
    # 0.2.0 dropped this system message, and so stored the digest of the plain prompts.
    qwen2 = (
        "<|im_start|>system\nYou are a helpful assistant.<|im_end|>\n"
        "<|im_start|>user\n{prompt}<|im_end|>\n<|im_start|>assistant\n"
    )
    templated = [{"prompt": qwen2.format(**row)} for row in PROMPTS]
    write_lines(Path("prompts.jsonl"), templated)
    train()
    assert "If you have changed the dataset" in capsys.readouterr().out
    write_lines(Path("prompts.jsonl"), templated[::-1])
    with pytest.raises(ConfigError, match="another prompts"):
        train()


def test_a_run_does_not_resume_with_other_reward_settings(train):
    train()
    with pytest.raises(ConfigError, match=r"reward_settings\.bos"):
        train(reward={"bos": "none"})


@pytest.mark.thorough
def test_identical_or_truncated_samples_are_reported_but_a_short_run_is_not(train, capsys):
    train()
    assert not re.search("optimizer|are identical|are truncated|suits a", capsys.readouterr().out)
    train(out="identical", prompts="generated")
    assert "identical for 6 of 6" in capsys.readouterr().out
    with pytest.raises(ConfigError):
        train(out="truncated", generation={}, raft={"sampling": {"max_new_tokens": 1}})
    assert "2 of 2 responses are truncated" in capsys.readouterr().out


def command(name, settings, *options):
    return CliRunner().invoke(
        main, [name, str(write_lines(Path("run.yaml"), [settings])), *options]
    )


@pytest.mark.slow
def test_the_command_trains_a_run_and_a_control_per_seed(settings):
    write_lines(Path("prompts.jsonl"), [*PROMPTS, REJECTED_PROMPT, "{broken"])
    settings.update(raft=STAGE, control=True, evaluation=None, evaluation_prompts=1)
    settings.update(reward={"model": "tiny"})
    done = command("raft", settings, "--seed", "3", "--seed", "4")
    strict = command("raft", settings, "--strict")
    assert done.exit_code == 1
    assert strict.exit_code == 2
    assert all("line 8" in one.output for one in (done, strict))
    assert "control stage 1" in done.output
    for seed in (3, 4):
        assert [row["step"] for row in read_lines(Path(f"out/seed-{seed}/log.jsonl"))] == [0, 1]
    assert Path("out/raft.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.slow
def test_a_stage_started_by_two_processes_resumes_in_one(train, settings):
    settings["dpo"] = STAGE | {"dpo": {"batch": 2, "epochs": 1}}
    settings["reward"] = {"model": "tiny"}
    assert command("dpo", settings).exit_code == 0
    settings["dpo"]["stages"] = 2
    settings["trainer"] = {"processes": 2, "dtype": "float32", "save_steps": 1} | LORA
    with patch("cluster.rlhf.iterative.stage_training.save_trained", side_effect=KeyboardInterrupt):
        assert "training: step" in command("dpo", settings).output
    stage = Path("out/dpo/unfinished-002")
    *_, whole, cut = sorted(stage.glob("checkpoints/checkpoint-*"))
    for name in ("whole", "adapter_model.safetensors", "rng_state_1.pth"):
        (cut / name).unlink()  # as if killed while it was written

    # Marker values that no run would produce. They reach the result only if the run resumes.
    scored = read_lines(stage / "scored.jsonl")
    scored[0]["rewards"][0] = 777.5
    write_lines(stage / "scored.jsonl", scored)
    state = json.loads((whole / "trainer_state.json").read_text())
    state["log_history"][0]["loss"] = 1e6
    write_lines(whole / "trainer_state.json", [state])
    settings["trainer"]["processes"] = 1
    assert command("dpo", settings).exit_code == 0
    assert "training resumes after step" in Path("out/run.log").read_text()
    last = read_lines(Path("out/log.jsonl"))[2]
    assert last["loss"] > 1e4 > last["kept"] > 50
    assert not stage.exists()
    assert "finished" in command("dpo", settings | {"trainer": {"processes": 1}}).output


@pytest.mark.parametrize("name", ["raft", "dpo", "ppo"])
def test_a_reward_model_and_a_service_are_mutually_exclusive(name):
    done = CliRunner().invoke(main, [name, "--app", "reward", "--reward.model", "tiny"])
    assert done.exit_code == 2
    assert "remove the config's `reward` section" in done.output
