"""RAFT and iterative DPO: what a stage keeps and learns from, and how a run goes on."""

import json
from dataclasses import replace
from unittest.mock import Mock

import pytest
import torch
from click.testing import CliRunner
from support.groups import read_lines, write_lines

from cluster.cli import main
from cluster.config import TransformConfig
from cluster.data.groups import Prompt, Response, ResponseGroup
from cluster.errors import ConfigError, NotReady, TooLong
from cluster.rlhf import stage_training
from cluster.rlhf.config import (
    DpoConfig,
    DpoLossConfig,
    DpoRun,
    RaftConfig,
    RaftRun,
    Sampling,
    SftConfig,
    TrainerConfig,
)
from cluster.rlhf.dpo import Preferences
from cluster.rlhf.generation import InProcess
from cluster.rlhf.loop import Loop
from cluster.rlhf.policy import Policy
from cluster.rlhf.raft import BestOfN, train_raft
from cluster.types import Component, Score

SIZES = {"stages": 2, "prompts": 5, "sampling": Sampling(n=4, max_new_tokens=60)}
RAFT = RaftConfig(**SIZES, sft=SftConfig(lr=1e-2, epochs=1, batch=4))
DPO = DpoConfig(**SIZES, dpo=DpoLossConfig(lr=1e-3, epochs=1, batch=4))
PROMPTS = [Prompt(i, [{"role": "user", "content": f"Say {i}."}]) for i in range(9)]
EVALUATION = [Prompt(i, [{"role": "user", "content": f"Count to {i}."}]) for i in range(3)]


def shorter_is_better(chats):
    return [
        Score(-float(len(text)), 1, 1, False, 0.0, 0.0, "test", "1", "invariant")
        for _, text in chats
    ]


def loop(folder, policy, config=RAFT, score=shorter_is_better, prompts=(PROMPTS, EVALUATION)):
    of_raft = isinstance(config, RaftConfig)
    learner = BestOfN(config, RaftRun()) if of_raft else Preferences(config, DpoRun())
    source = InProcess("cpu", torch.float32, print)
    return Loop(config, learner, folder, str(policy), *prompts, score, {"m": 1}, source)


def weights(loop, stage):
    module = Policy.load(loop.policy_after(stage)).module
    return b"".join(p.detach().numpy().tobytes() for p in module.parameters())


def test_a_run_in_parts_ends_with_the_policy_of_a_whole_one(tmp_path, small_policy):
    whole = loop(tmp_path / "whole", small_policy)
    stages = whole.run()
    assert [stage.stage for stage in stages] == [0, 1, 2]
    for stage in stages[1:]:
        assert stage.kept > stage.mean
        assert 0 < stage.n_kept <= 5
    loop(tmp_path / "parts", small_policy, replace(RAFT, stages=1)).run()
    parts, heard = loop(tmp_path / "parts", small_policy), []
    assert parts.run(heard.append) == heard == stages
    assert weights(parts, 2) == weights(whole, 2) != weights(whole, 0)
    samples = read_lines(tmp_path / "parts/stage-001/samples.jsonl")
    assert len(samples) == 5
    for row in samples:
        assert row["rewards"] == [-float(len(text)) for text in row["responses"]]
    with pytest.raises(ConfigError, match="another prompts"):
        loop(tmp_path / "parts", small_policy, replace(RAFT, prompts=4))


def test_the_control_learns_as_much_from_the_same_responses_drawn_blindly():
    prompt = ({"role": "user", "content": "Say it."},)
    said = [({"role": "assistant", "content": f"{i}"},) for i in range(3)]
    responses = tuple(Response(i, messages, i) for i, messages in enumerate(said))
    groups = [ResponseGroup(number, prompt, responses) for number in range(20)]
    for make, config, run in ((BestOfN, RAFT, RaftRun()), (Preferences, DPO, DpoRun())):
        best, blind = (
            make(replace(config, random=blindly), run).choose(groups, 1)
            for blindly in (False, True)
        )
        assert len(blind.rows) == len(best.rows) == 20
        assert sum(r.reward for r in blind.kept) < sum(r.reward for r in best.kept) == 40
        if blind.rejected:
            pairs = zip(blind.kept, blind.rejected, strict=True)
            assert all({kept.reward, worse.reward} == {0, 2} for kept, worse in pairs)


def test_transformed_rewards_choose_and_stand_beside_the_raw_ones(tmp_path, small_policy):
    flat = (TransformConfig("clip", {"low": 0.0, "high": 1.0}),)  # all rewards here become 0
    with pytest.raises(ConfigError, match="can be learned from"):
        loop(tmp_path / "flat", small_policy, replace(DPO, transforms=flat)).run()
    half = (TransformConfig("affine", {"mean": 0.0, "std": 2.0}),)
    loop(tmp_path / "half", small_policy, replace(RAFT, stages=1, transforms=half)).run()
    for row in read_lines(tmp_path / "half/stage-001/samples.jsonl"):
        assert row["transformed_rewards"] == [reward / 2 for reward in row["rewards"]]
        assert row["transforms"][0]["name"] == "affine"


def test_the_rewards_of_a_row_get_its_fields_and_are_kept_by_name(tmp_path, small_policy):
    def composed(chats, fields):
        found = zip(shorter_is_better(chats), fields, strict=True)
        return [
            replace(score, components={"answer": Component(row["answer"], "rule exact")})
            for score, row in found
        ]

    rows = [replace(prompt, row={"answer": prompt.number / 8}) for prompt in PROMPTS]
    config, folder = replace(RAFT, stages=1, prompts=9), tmp_path / "run"
    held_out = [replace(prompt, row={"answer": 0.0}) for prompt in EVALUATION]
    stages = loop(folder, small_policy, config, composed, (rows, held_out)).run()
    found = read_lines(folder / "stage-001/samples.jsonl")
    n = 0
    for row in found:
        number = int(row["prompt"][0]["content"].removeprefix("Say ").rstrip("."))
        component = {"answer": {"value": number / 8, "source": "rule exact"}}
        assert row["reward_components"] == [component] * len(row["responses"])
        n += len(row["responses"])
    means = [part["answer"]["value"] for row in found for part in row["reward_components"]]
    assert stages[1].components == {"answer": pytest.approx(sum(means) / n)}
    with pytest.raises(ConfigError, match="prompts \\(its content differs"):
        loop(folder, small_policy, config).run()


def test_what_cannot_be_scored_is_no_candidate(tmp_path, small_policy):
    def picky(chats):
        return [TooLong("no") if i % 2 else r for i, r in enumerate(shorter_is_better(chats))]

    stage = loop(tmp_path, small_policy, replace(RAFT, stages=1), picky).run()[1]
    assert stage.n_failed > 0
    scored = sum(len(row["rewards"]) for row in read_lines(tmp_path / "stage-001/samples.jsonl"))
    assert scored + stage.n_failed + stage.n_unfinished == 20


def test_a_prompt_without_a_response_is_neither_learnt_from_nor_evaluated(tmp_path, small_policy):
    class Refusing(InProcess):
        def sample(self, prompts, sampling, seed):
            _, *others = super().sample(prompts, sampling, seed)
            return [[], *others]

    source, learner = Refusing("cpu", torch.float32, print), BestOfN(RAFT, RaftRun())
    prompts = (PROMPTS, EVALUATION)
    config = replace(RAFT, stages=1)
    made = Loop(
        config, learner, tmp_path, str(small_policy), *prompts, shorter_is_better, {}, source
    )
    assert [stage.n_evaluated for stage in made.run()] == [2, 2]
    assert read_lines(tmp_path / "stage-001/samples.jsonl")[0]["responses"] == []


def test_a_service_that_is_not_ready_and_a_policy_that_never_ends_end_the_run(
    tmp_path, small_policy
):
    with pytest.raises(NotReady):
        loop(
            tmp_path, small_policy, score=lambda chats: [NotReady("no replica") for _ in chats]
        ).run()
    assert not list(tmp_path.glob("stage-*"))

    def at_first(chats):
        return shorter_is_better(chats) if len(chats) == len(EVALUATION) else [NotReady("none")]

    config = replace(RAFT, stages=1)
    with pytest.raises(NotReady):
        loop(tmp_path, small_policy, config, at_first).run()
    generated = tmp_path / "unfinished-001/generated.jsonl"
    _, *others = read_lines(generated)
    write_lines(generated, [{"responses": [["Kept.", True]]}, *others])
    loop(tmp_path, small_policy, config).run()
    assert read_lines(tmp_path / "stage-001/samples.jsonl")[0]["responses"] == ["Kept."]
    short = replace(RAFT, sampling=Sampling(n=2, max_new_tokens=1))
    with pytest.raises(ConfigError, match="max_new_tokens"):
        loop(tmp_path / "short", small_policy, short).run()


@pytest.mark.slow
def test_the_command_makes_a_run_per_seed_beside_its_control(tmp_path, small_policy):
    prompts = write_lines(
        tmp_path / "prompts.jsonl", [*({"prompt": f"Say {i}."} for i in range(9)), "{broken"]
    )
    config = tmp_path / "config.yaml"
    values = {
        "out": str(tmp_path / "out"),
        "policy": str(small_policy),
        "prompts": str(prompts),
        "evaluation_prompts": 3,
        "raft": {"stages": 1, "prompts": 4, "sampling": {"n": 4, "max_new_tokens": 60}},
    }
    config.write_text(json.dumps(values))
    done = CliRunner().invoke(main, ["raft", str(config), "--seed", "3", "--seed", "4"])
    assert done.exit_code == 1, done.output  # a broken row
    assert "line 10: " in done.output
    assert "control stage 1" in done.output
    for seed in (3, 4):
        folder = tmp_path / f"out/seed-{seed}"
        curve = json.loads((folder / "curve.json").read_text())
        assert [stage["stage"] for stage in curve["raft"]] == [0, 1]
        assert [row["step"] for row in read_lines(folder / "log.jsonl")] == [0, 1]
        assert (folder / "raft" / "stage-001/model.safetensors").exists()
    assert (tmp_path / "out/raft.png").read_bytes().startswith(b"\x89PNG")
    strict = CliRunner().invoke(main, ["raft", str(config), "--strict"])
    assert strict.exit_code == 2
    assert "line 10" in strict.output


@pytest.mark.slow
def test_a_stage_that_two_processes_began_is_ended_by_one(tmp_path, small_policy, monkeypatch):
    monkeypatch.setattr("cluster.rlhf.loop_run.save_figure", lambda *_: None)
    prompts = write_lines(tmp_path / "prompts.jsonl", ({"prompt": f"Say {i}."} for i in range(12)))
    loss = {"batch": 2, "epochs": 1, "lr": 1e-4}
    config = {
        "out": str(tmp_path / "out"),
        "policy": str(small_policy),
        "prompts": str(prompts),
        "evaluation_prompts": 2,
        "control": False,
        "device": "cpu",
        "dpo": {"stages": 1, "prompts": 8, "sampling": {"n": 4, "max_new_tokens": 30}, "dpo": loss},
    }
    path = tmp_path / "dpo.yaml"

    def run(**more):
        path.write_text(json.dumps(config | more))
        return CliRunner().invoke(main, ["dpo", str(path)])

    alone = run()
    assert alone.exit_code == 0, alone.output
    config["dpo"]["stages"] = 2
    lora = {"rank": 2, "alpha": 8}
    config["trainer"] = {"processes": 2, "dtype": "float32", "save_steps": 1, "lora": lora}
    stage = tmp_path / "out/dpo/unfinished-002"
    with monkeypatch.context() as killed:
        killed.setattr(stage_training, "save_trained", Mock(side_effect=KeyboardInterrupt))
        begun = run()
    assert "training, step" in begun.output.partition("stage 2 of 2: training")[2], begun.output
    cut = max(stage.glob("checkpoints/checkpoint-*"))  # as if killed while it was written
    for name in ("whole", "adapter_model.safetensors", "rng_state_1.pth"):
        (cut / name).unlink()

    # Numbers that no run would give: they are in the result if it went on from them.
    sampled = read_lines(stage / "scored.jsonl")
    best = max((r, i) for i, r in enumerate(sampled[0]["rewards"]) if r is not None)[1]
    sampled[0]["rewards"][best] = 777.5
    write_lines(stage / "scored.jsonl", sampled)
    for mark in stage.glob("checkpoints/*/whole"):
        state = json.loads((mark.parent / "trainer_state.json").read_text())
        state["log_history"][0]["loss"] = 1e6
        (mark.parent / "trainer_state.json").write_text(json.dumps(state))
    config["trainer"]["processes"] = 1  # its number may change
    resumed = run()
    assert resumed.exit_code == 0, resumed.output
    assert "training goes on after step" in (tmp_path / "out/run.log").read_text()
    last = json.loads((tmp_path / "out/curve.json").read_text())["dpo"][2]
    assert last["loss"] > 1e4
    assert last["kept"] > 50
    assert [path.name for path in (tmp_path / "out/dpo").glob("unfinished*")] == []
    assert "finished" in run(trainer={"processes": 1}).output


def test_a_service_is_told_the_stage_of_what_is_learnt_from_but_not_of_the_control(
    tmp_path, small_policy, monkeypatch
):
    steps = []

    def service(chats, step=None):
        steps.append(step)
        return shorter_is_better(chats)

    monkeypatch.setattr("cluster.rlhf.loop_run.scorer", lambda *_: service)
    monkeypatch.setattr("cluster.rlhf.loop_run.draw", lambda *_: None)
    for module in ("loop_run", "rewards"):
        monkeypatch.setattr(f"cluster.rlhf.{module}.reward_plan", lambda *_: None)
    run = RaftRun(out=str(tmp_path), policy=str(small_policy), evaluation_prompts=2, raft=RAFT)
    train_raft(run, app="reward")
    assert [step for step in steps if step is not None] == [1, 2]


def test_a_missing_file_of_accelerate_is_refused_before_anything_is_generated(tmp_path):
    run = RaftRun(out=str(tmp_path / "out"), trainer=TrainerConfig(accelerate="no/fsdp.yaml"))
    with pytest.raises(ConfigError, match="there is no file no/fsdp"):
        train_raft(run)
    (broken := tmp_path / "fsdp.yaml").write_text("{fsdp_config")
    with pytest.raises(ConfigError, match="no YAML"):
        train_raft(replace(run, trainer=TrainerConfig(accelerate=str(broken))))
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("name", ["raft", "dpo", "ppo"])
def test_a_reward_model_beside_a_service_is_refused(name):
    done = CliRunner().invoke(main, [name, "--app", "reward", "--reward.model", "tiny"])
    assert done.exit_code == 2
    assert "leave out reward" in done.output
