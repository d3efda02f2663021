"""`train`: from files of pairs to a reward model that transformers, TRL and the engine load."""

import json
import math
import os
import shutil
import subprocess
import sys
from collections import Counter
from copy import deepcopy
from dataclasses import asdict, replace
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import load_file, save_file
from support.architectures import plain_rewards, save_random
from support.checkpoints import changed, edit_config
from support.dying import TEST_TIMEOUT_S, killed_in
from support.gradients import infinite_gradient
from support.groups import read_lines, write_lines
from support.heads import CHATS, FAMILIES, PLAIN, SUMMARY, save_family
from support.scoring import load_engine, rewards
from torch.optim.optimizer import register_optimizer_step_pre_hook
from transformers import AutoTokenizer

from cluster import Encoding, train_reward_model
from cluster.cli import main
from cluster.engine.kernels.attention import tiled
from cluster.errors import ConfigError, InvalidInput, ModelRefused, NotFinite
from cluster.rlhf.config import LoraSettings, TrainConfig
from cluster.rlhf.training import pair_store, pairs, trainer
from cluster.rlhf.training.model import load_starting_model

PAIRS = [
    {"prompt": f"Count up to {n}, please. " * 3, "chosen": "1, 2. " * (n + 1), "rejected": worse}
    for n in range(6)
    for worse in ("No.", "I would rather not.", "Why?")
]
HELD_OUT = [row | {"subset": "é" * (n // 2)} for n, row in enumerate(PAIRS[15:])]
ONLY_WARM_UP = {"max_steps": 1, "warmup_ratio": 0.5}  # which changes no weight
WEIGHTS = "model.safetensors"
ADAPTER_WEIGHTS = "adapter/adapter_model.safetensors"


def make_config(folder, model, rows=PAIRS[:6]):
    """Return a config of five optimizer steps, each on all rows."""
    return TrainConfig(
        model=str(model),
        train=str(write_lines(folder / "train.jsonl", rows)),
        evaluation=str(write_lines(folder / "evaluation.jsonl", HELD_OUT)),
        out=str(folder / "out"),
        device="cpu",
        mixed_precision="no",
        dtype="float32",
        gradient_checkpointing=False,
        epochs=5,
        lr=1e-3,
        warmup_ratio=0.0,
    )


@pytest.fixture
def config(tmp_path, smallest_checkpoint, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("cluster.rlhf.training.run.draw", lambda *_: None)  # slower than the steps
    return make_config(tmp_path, smallest_checkpoint)


def train(config, rows=None, **changes):
    """Train, and return the steps, messages, evaluation results and trainable weights."""
    config = replace(config, **changes)
    if rows is not None:
        write_lines(Path(config.train), rows)
    run = SimpleNamespace(config=config, out=Path(config.out), steps=[])
    messages = []

    def watch(optimizer, *_):
        run.weights = optimizer.param_groups[0]["params"]

    with register_optimizer_step_pre_hook(watch):
        run.judged = train_reward_model(config, run.steps.append, messages.append)
    run.chats = [side for one in run.judged for side in (one.pair.chosen, one.pair.rejected)]
    run.rewards = [reward for one in run.judged for reward in (one.chosen, one.rejected)]
    run.messages = "\n".join(messages)
    run.log = read_lines(run.out / "log.jsonl")
    return run


def assert_trained_and_saved(run, within=1e-4):
    assert run.steps[-1].loss < run.steps[0].loss
    engine = load_engine(run.out, device="cpu", dtype="float32")
    assert rewards(engine, run.chats) == pytest.approx(run.rewards, abs=within)
    return engine


def as_file(config, **changes):
    config = replace(config, **changes)
    return str(write_lines(Path(f"{config.out}-{config.max_steps}.yaml"), [asdict(config)]))


@pytest.fixture(scope="module")
def finished(tmp_path_factory, smallest_checkpoint):
    config = make_config(tmp_path_factory.mktemp("finished"), smallest_checkpoint)
    return train(config, evaluate_every=2, warmup_ratio=0.3, min_lr_ratio=0.2)


@pytest.mark.thorough
def test_the_log_has_every_step_and_evaluation_and_is_plotted(finished):
    assert [row for row in finished.log if "lr" in row] == list(map(asdict, finished.steps))
    assert [row["step"] for row in finished.log if "evaluation" in row] == [2, 4, 5]
    right = sum(one.chosen > one.rejected for one in finished.judged)
    last = finished.log[-1]["evaluation"]
    assert last["accuracy"] == right / 3
    assert list(last["by_kind"]) == ["", "é"]
    assert f"step 5  evaluation: {right} of 3" in finished.messages
    assert (finished.out / "training.png").read_bytes().startswith(b"\x89PNG")
    assert not (finished.out / ".pairs").exists()


def test_each_step_has_the_learning_rate_of_transformers_trainer(finished):
    from transformers import get_cosine_with_min_lr_schedule_with_warmup as schedule

    [share] = schedule(torch.optim.SGD([torch.zeros(1)]), 2, 5, min_lr_rate=0.2).lr_lambdas
    assert [one.lr for one in finished.steps] == pytest.approx([1e-3 * share(n) for n in range(5)])


@pytest.mark.parametrize(("epochs", "lr"), [(1, 1e-3), (5, 0)])
def test_a_single_step_changes_the_weights_or_prints_a_warning(config, epochs, lr):
    run = train(config, epochs=epochs, **ONLY_WARM_UP)
    assert [step.lr for step in run.steps] == [lr]
    assert ("learning rate of 0" in run.messages) == (lr == 0)


@pytest.mark.thorough
def test_a_finished_run_takes_no_step_until_it_is_given_more(config):
    first, again, longer = (train(config, max_steps=n) for n in (2, 2, 3))
    assert again.steps == []
    assert again.rewards == pytest.approx(first.rewards, abs=1e-4)
    assert f"{config.out} already finished 2 steps" in again.messages
    assert longer.messages.endswith(f"wrote {config.out}")


@pytest.mark.thorough
@pytest.mark.parametrize(
    "changes",
    [
        {"numerics": "reference"},
        {"margin": True, "forward_tokens": 1},
        {"margin": True, "center_rewards_coefficient": 0.1, "gradient_checkpointing": True},
    ],
    ids=str,
)
def test_trl_loads_what_is_written_and_finds_the_same_loss_and_gradients(finished, config, changes):
    import datasets
    import trl

    model = finished.config.out
    config = replace(config, model=model, evaluation=None, epochs=1, max_grad_norm=1e9, **changes)
    run = train(config, [row | {"Margin ": str(n / 2)} for n, row in enumerate(HELD_OUT)])

    ids = [chat.input_ids.tolist() for chat in finished.chats]
    columns = {"chosen_ids": ids[::2], "rejected_ids": ids[1::2]}
    data = datasets.Dataset.from_dict(columns | ({"margin": [0, 0.5, 1]} if config.margin else {}))
    settings = trl.RewardConfig(use_cpu=True, bf16=False, report_to="none")
    settings.center_rewards_coefficient = config.center_rewards_coefficient or None
    theirs = trl.RewardTrainer(model, settings, train_dataset=data)

    assert theirs.processing_class.truncation_side == "left"
    loss = theirs.compute_loss(theirs.model.eval(), theirs.data_collator(list(data)))
    assert run.steps[0].loss == pytest.approx(loss.item(), rel=1e-5)
    gradients = torch.autograd.grad(loss, list(theirs.model.parameters()))
    torch.testing.assert_close([weight.grad for weight in run.weights], gradients)


def test_responses_with_a_score_train_by_regression(config):
    rows = [{"prompt": f"Count {n}.", "responses": ["a", "b"], "Score": [n, "2"]} for n in range(4)]
    run = train(config, rows, evaluation=None, evaluation_share=0.25)
    error = np.mean([abs(one.chosen - one.pair.score) for one in run.judged])
    assert "6 regression examples to train on, 2 to evaluate on" in run.messages
    assert f"evaluation: mean absolute error {error:.3f} over 2 responses" in run.messages
    assert run.log[-1]["evaluation"] == {"answers": 2, "error": pytest.approx(error)}
    assert run.steps[-1].error < run.steps[0].error
    assert {(step.accuracy, step.margin) for step in run.steps} == {(None, None)}


def test_the_loss_of_mixed_pairs_and_regression_rows_is_the_mean_over_all(config):
    chosen, rejected = np.reshape(train(config, out="start", **ONLY_WARM_UP).rewards, (3, 2)).T
    rated = [{"prompt": r["prompt"], "response": r["rejected"], "score": "2.0"} for r in HELD_OUT]
    [step] = train(config, rated + HELD_OUT, evaluation=None, epochs=1).steps
    losses = [(rejected - 2) ** 2, np.log1p(np.exp(rejected - chosen))]
    expected = np.mean(losses), np.mean(chosen > rejected)
    assert (step.loss, step.accuracy) == pytest.approx(expected, rel=1e-5)


def test_bfloat16_rewards_are_subtracted_in_float32():
    loss = trainer.bradley_terry_loss(*torch.tensor([[10.0], [3.015625]]).bfloat16())
    assert loss.item() == pytest.approx(math.log1p(math.exp(3.015625 - 10.0)), rel=1e-3)


def test_evaluation_uses_mixed_precision_too(config):
    mixed, exact = (train(config, out=p, mixed_precision=p, **ONLY_WARM_UP) for p in ("bf16", "no"))
    assert exact.rewards != mixed.rewards == pytest.approx(exact.rewards, abs=0.1)


def test_the_attention_kernel_may_first_be_used_in_mixed_precision(config):
    tiled._load_kernel.cache_clear()
    run = train(config, model="tiny", mixed_precision="bf16", **ONLY_WARM_UP)
    assert len(run.judged) == len(HELD_OUT)


@pytest.mark.parametrize("evaluate_every", [None, 2])
def test_a_failure_of_the_last_evaluation_costs_no_model(config, evaluate_every):
    config = replace(config, max_steps=2, evaluate_every=evaluate_every)
    failing = patch.object(trainer.Trainer, "score_pairs", side_effect=MemoryError)
    with failing, pytest.raises(MemoryError):
        train(config)
    saved = Path(config.out, WEIGHTS).read_bytes()

    resumed = train(config)
    assert [row["step"] for row in resumed.log if "evaluation" in row] == [2]
    assert Path(config.out, WEIGHTS).read_bytes() == saved


# The data


def test_an_invalid_row_is_reported_by_line_and_skipped_unless_strict(config):
    good = PAIRS[0]
    rated = {"prompt": "Hi", "responses": ["a", "b"]}
    broken = [
        ("{broken", "not JSON"),
        ({"prompt": "Hi", "chosen": "Hello!"}, ""),
        (good | {"chosen": 3}, ""),
        (good | {"rejected": good["chosen"]}, "`chosen` and `rejected` have identical tokens"),
        (good | {"rejected": "No. " * 999}, "rejected: "),
        (good | {"margin": "wide"}, "`margin` must be a finite number, got 'wide'"),
        (rated | {"score": [1, "high"]}, "`score` must be a finite number, got 'high'"),
        (rated | {"score": [1]}, "`score` must have a number for each of the 2 responses, got 1"),
    ]
    rows = [good | {"rejected": ["No.", "What?"]}, *(row for row, _ in broken)]

    run = train(config, rows, epochs=1, max_tokens=200, truncate="error")

    assert "2 pairs to train on" in run.messages
    assert {one.pair.margin for one in run.judged} == {0.0}
    rejects = read_lines(run.out / "rejects.jsonl")
    for line, ((_, why), reject) in enumerate(zip(broken, rejects, strict=True), 2):
        assert reject["error"]["line"] == line
        assert f"line {line}: train.jsonl: {why}" in run.messages

    with pytest.raises(InvalidInput, match=r"train\.jsonl"):
        train_reward_model(config, strict=True)


def test_whole_prompts_are_held_out_and_truncated_pairs_are_counted(config):
    rows = [row | {"prompt": f"{n // 3}?", "chosen": "yes " * 40} for n, row in enumerate(PAIRS)]
    run = train(config, rows, evaluation=None, evaluation_share=0.3, max_tokens=24, epochs=1)
    assert run.messages.startswith("12 pairs to train on, 6 to evaluate on")
    assert "12 training examples were truncated to 24 tokens" in run.messages
    assert list(Counter(one.pair.prompt_key for one in run.judged).values()) == [3, 3]


def test_a_prompt_is_the_same_with_template_variables(tmp_path):
    rows = [PAIRS[0], PAIRS[0] | {"chat_template_kwargs": {"style": "Be brief."}}]
    template = "{{ style }}{% for m in messages %}{{ m.role }}: {{ m.content }}\n{% endfor %}"
    encoder = load_engine("tiny", chat_template=template).encoder
    plain, with_variables = pairs.stream_pairs(write_lines(tmp_path / "rows.jsonl", rows), encoder)
    assert plain.prompt_key == with_variables.prompt_key


def pair(prompt, chosen, rejected=0, kind=""):
    """Build a pair with a 10-token prompt and two 5-token responses."""
    sides = ([prompt] * 10 + [response] * 5 for response in (chosen, rejected))
    return pairs.Pair(*(Encoding(np.array(ids, np.int32), 10) for ids in sides), kind=kind)


@pytest.fixture
def store(tmp_path):
    """Store three pairs for each of seven prompts. Each pair's `kind` is its index."""
    pair_store.write_store(tmp_path, [pair(n // 3, n + 1, kind=str(n)) for n in range(21)])
    return pair_store.PairStore.open(tmp_path)


def test_a_subset_of_stored_pairs_is_read_back_unchanged(tmp_path):
    cut = Encoding(np.array([2**31 - 1], np.int32), n_bos=1, truncated=True)
    written = [pair(1, 2), replace(pair(3, 4), rejected=cut)]
    assert pair_store.write_store(tmp_path, written) == 2
    [read] = pair_store.PairStore.open(tmp_path).subset([1])
    assert repr(replace(read, prompt="")) == repr(written[1])


def test_an_epoch_sees_every_pair_once_and_those_about_one_prompt_together(store):
    def seen(seed):
        return [int(one.kind) for step in pairs.steps(store, 4, 2, seed) for one in step]

    assert seen(0) == seen(0) != seen(1)
    assert sorted(seen(0)[:21]) == sorted(seen(0)[21:]) == list(range(21))
    assert sum(a // 3 != b // 3 for a, b in pairwise(seen(0)[:21])) == 6
    all_steps = list(pairs.steps(store, pairs_per_step=4, epochs=2, seed=0))
    assert len(all_steps) == pairs.n_steps(n_pairs=21, pairs_per_step=4, epochs=2) == 12


@pytest.mark.parametrize(("budget", "sizes"), [(1, [1] * 21), (25, [2, 1] * 7), (49, [3] * 7)])
def test_a_micro_batch_fills_its_budget_with_shared_tokens_counted_once(store, budget, sizes):
    assert list(map(len, pairs.split_micro_batches(store, budget))) == sizes


def test_the_accuracy_table_is_by_subset_and_counts_ties_as_incorrect():
    margins = {(1, 2): 1.0, (1, 3): 0.0, (2, 3): -1.0, (4, 5): 1.0}
    judged = [trainer.ScoredPairs(pair(1, *sides, "maths"), m, 0) for sides, m in margins.items()]
    chat_pair = pair(prompt=1, chosen=6, rejected=7, kind="chat")
    ranked_right = trainer.ScoredPairs(chat_pair, chosen=1, rejected=0)
    _, *table = trainer.accuracy_table([*judged, ranked_right])
    lines = [" ".join(line.split()) for line in table]
    assert lines == ["maths 0.500 0.500", "chat 1.000 1.000", "overall 0.600 (5 pairs)"]


@pytest.mark.parametrize(
    ("changes", "error", "message"),
    [
        ({"train": "nowhere.jsonl"}, ConfigError, "cannot read preference pairs"),
        ({"rows": []}, ConfigError, "pair"),
        ({"rows": [{"prompt": "a"}]}, ConfigError, "pair"),
        ({"evaluation": "train.jsonl"}, ConfigError, "remove them from one"),
        ({"lora": LoraSettings(layers=("nowhere",))}, ConfigError, r"lora\.layers"),
        ({"model": "./nowhere"}, ModelRefused, "nowhere"),
        ({"model": "./adapter"}, ModelRefused, "is an adapter of 'tiny'"),
        ({"model": "./incomplete"}, ModelRefused, "model.norm.weight"),
    ],
)
def test_invalid_data_or_models_are_rejected_with_the_cause(config, changes, error, message):
    Path("adapter").mkdir()
    Path("adapter/adapter_config.json").write_text('{"base_model_name_or_path": "tiny"}')
    changed(Path("incomplete"), config.model, lambda weights: weights.pop("model.norm.weight"))
    with pytest.raises(error, match=message):
        train(config, **changes)
    assert not Path(config.out, WEIGHTS).exists()


# The model to start from


@pytest.fixture
def chat_model(tmp_path, small_policy):
    """Save a causal model whose pad token is its end-of-turn token, like many chat models."""
    folder = shutil.copytree(small_policy, tmp_path / "chat")
    AutoTokenizer.from_pretrained(folder, pad_token="<|eot_id|>").save_pretrained(folder)
    return str(folder)


@pytest.mark.thorough
def test_a_chat_model_gets_a_dedicated_pad_token_and_a_seeded_head(config, chat_model):
    config = replace(config, model=chat_model)
    runs = [train(config, out=f"{n}", seed=n // 2, **ONLY_WARM_UP) for n in range(3)]
    assert runs[0].rewards == runs[1].rewards != runs[2].rewards
    assert_trained_and_saved(train(config))
    assert AutoTokenizer.from_pretrained(config.out).pad_token == "[PAD]"


@pytest.mark.thorough
@pytest.mark.parametrize("file", ["value_head.bin", "training_args.bin"])
def test_training_continues_from_a_pickled_value_head(config, chat_model, file):
    width = json.loads(Path(chat_model, "config.json").read_text())["hidden_size"]
    head = {"v_head.summary.weight": torch.zeros(1, width), "v_head.summary.bias": torch.ones(1)}
    torch.save(head, Path(chat_model, file))
    run = train(config, model=chat_model, **ONLY_WARM_UP)
    served = rewards(load_engine(run.out, device="cpu", dtype="float32"), run.chats)
    assert ({*run.rewards, *served} == {1.0}) == (file == "value_head.bin")


def test_an_encoder_model_is_rejected(config, hub_model):
    with pytest.raises(ModelRefused, match="encoder model, which can be served but not trained"):
        train(config, model=hub_model("cross-encoder/ms-marco-MiniLM-L6-v2"))


def test_a_given_chat_template_is_trained_on_and_saved(config, chat_model):
    Path("chat.jinja").write_text("{% for m in messages %}{{ m.content }}<|eot_id|>{% endfor %}")
    run = train(config, model=chat_model, chat_template="chat.jinja", **ONLY_WARM_UP)
    row = HELD_OUT[0]
    tokenizer = AutoTokenizer.from_pretrained(run.out)
    text = f"{row['prompt']}<|eot_id|>{row['chosen']}<|eot_id|>"
    assert tokenizer.decode(run.chats[0].input_ids) == text
    assert tokenizer.chat_template == Path("chat.jinja").read_text()


@pytest.mark.thorough
@pytest.mark.parametrize(("base", "within"), [("float32", 1e-4), ("bfloat16", 0.05)])
def test_adapters_and_the_head_learn_in_float32_and_are_merged_when_saved(config, base, within):
    run = train(config, lora=LoraSettings(rank=2, base_dtype=base), lr=1e-2)
    assert [min(weight.shape) for weight in run.weights] == [2, 2] * 7 + [1]
    assert {weight.dtype for weight in run.weights} == {torch.float32}
    frozen = load_starting_model(run.config).model.module.get_input_embeddings()
    assert frozen.weight.dtype == getattr(torch, base)
    assert_trained_and_saved(run, within)


def layout(folder):
    """Return a checkpoint's class and tensor shapes, without the unused language model head."""
    weights = load_file(Path(folder, WEIGHTS)).items()
    shapes = {name: weight.shape for name, weight in weights if name != "lm_head.weight"}
    return json.loads(Path(folder, "config.json").read_text())["architectures"], shapes


PLAIN_HEADS = ["LLaMA-Factory, TRL", "DeepSpeed-Chat", "InternLM2-Reward", "Skywork-Reward-V2"]
PLAIN_HEADS += ["verl, LLaMA-Factory v1", "Athene"]
DEEP_HEADS = ["GRM", "INF-ORM", "WorldPM"]
TOKEN_HEADS = ["Qwen3-Reranker", "Nemotron-Reward-Principle"]
NORMALISED = {"OpenRLHF, normalised": (0.75, 2.5), "Beaver": (1.5, 2.0)}  # but trained raw


@pytest.mark.slow
@pytest.mark.parametrize("name", [*PLAIN_HEADS, *DEEP_HEADS, *TOKEN_HEADS, *NORMALISED])
def test_a_described_head_is_trained_on_and_saved_in_its_layout(config, random_checkpoint, name):
    begin = save_family(Path.cwd() / "begin", random_checkpoint, FAMILIES[name])
    config = replace(config, model=str(begin), head=FAMILIES[name].named, lr=1e-4)
    before = load_engine(begin, dtype="float32", head=config.head)
    mean, deviation = NORMALISED.get(name, (0.0, 1.0))
    chat = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello!"}]
    [reward] = rewards(before, before.encoder.encode_all([chat]))
    run = train(config, [*PAIRS[:6], {"messages": chat, "score": mean + deviation * reward}])
    assert run.steps[0].error < 1e-4  # training starts from the served rewards
    after = assert_trained_and_saved(run)
    ids = [[chat.input_ids for chat in one.encoder.encode_all(CHATS)] for one in (before, after)]
    np.testing.assert_equal(*ids)
    assert (layout(begin) == layout(config.out)) != (name in TOKEN_HEADS)


@pytest.mark.slow
@pytest.mark.parametrize("name", [*PLAIN_HEADS, *DEEP_HEADS, *TOKEN_HEADS, *NORMALISED])
def test_an_adapter_keeps_a_described_head(config, random_checkpoint, name):
    begin = save_family(Path.cwd() / "begin", random_checkpoint, FAMILIES[name])
    config = replace(config, model=str(begin), head=FAMILIES[name].named, lora=LoraSettings(rank=2))
    train(config, max_steps=1, checkpoint_every=1)
    run = train(config, max_steps=2)
    assert run.rewards == train(config, max_steps=2, out="whole").rewards

    engines = [load_engine(folder, dtype="float32") for folder in ("out/adapter", "out")]
    alone, merged = (rewards(one, one.encoder.encode_all(CHATS)) for one in engines)
    assert alone == pytest.approx(merged, abs=1e-4)


def test_a_head_named_by_value_head_prefix_is_trained(config):
    def rename(weights):
        weights["value_head.weight"] = weights.pop("score.weight")

    model = changed(Path("model"), config.model, rename)
    edit_config(Path(model), value_head_prefix="value_head")
    assert train(config, model=model, out="named").rewards == train(config).rewards


def test_the_prefix_of_a_compiled_model_is_not_saved_again(config):
    def wrap(weights):
        weights.update({f"_orig_mod.{name}": weights.pop(name) for name in list(weights)})

    assert_trained_and_saved(train(config, model=changed(Path("model"), config.model, wrap)))
    assert layout(config.out) == layout(config.model)


def test_an_unpackable_architecture_trains_with_the_transformers_fallback(config, tmp_path):
    """Falcon bypasses packed attention, so packing would merge the conversations of a batch."""
    folder = save_random(tmp_path / "falcon", "FalconConfig", {"max_position_embeddings": 512})
    run = train(config, model=str(folder), **ONLY_WARM_UP)
    assert run.rewards == pytest.approx(plain_rewards(folder, deepcopy(run.chats)), abs=1e-5)
    assert run.steps[0].grad_norm > 0


# Resuming, and several processes


@pytest.mark.slow
def test_a_run_killed_during_a_checkpoint_resumes_to_identical_files(config):
    from peft import LoraConfig

    config = replace(config, lora=LoraSettings(rank=4, dropout=0.1), dtype="bfloat16")
    config = replace(config, pairs_per_step=2, epochs=2, checkpoint_every=2, evaluate_every=2)
    whole = CliRunner().invoke(main, ["train", as_file(config), "--out", "whole"])
    assert whole.exit_code == 0, whole.output
    killed_in(LoraConfig.save_pretrained, 2, ["train", as_file(config)])
    with pytest.raises(ConfigError, match="another lr"):
        train(config, lr=1e-4)
    assert "resumes after step 2" in train(config).messages
    for name in (WEIGHTS, ADAPTER_WEIGHTS, "log.jsonl", "config.json"):
        assert Path("whole", name).read_bytes() == Path("out", name).read_bytes(), name
    kept = sorted(Path("out/checkpoints").iterdir())
    assert [path.name for path in kept] == ["step-000004", "step-000006"]
    assert load_engine(kept[0] / "model", device="cpu").info.dtype == "bfloat16"


@pytest.mark.thorough
def test_a_resumed_run_keeps_the_head_that_it_started_with(config, random_checkpoint):
    """Earlier releases replaced every custom head with a linear `score`."""
    begin = save_family(Path.cwd() / "begin", random_checkpoint, PLAIN)
    save_file(SUMMARY, begin / "value_head.safetensors")
    config = replace(config, model=str(begin), epochs=3, checkpoint_every=2)
    train(config, out="whole")
    train(config, out="stopped", max_steps=2)
    with patch("cluster.rlhf.training.model.head_to_train", return_value=None):
        train(config, out="earlier", max_steps=2)
    assert [len(train(config, out=out).steps) for out in ("stopped", "earlier")] == [1, 1]
    for name in (WEIGHTS, "value_head.safetensors"):
        assert Path("whole", name).read_bytes() == Path("stopped", name).read_bytes()
    assert "score.weight" in load_file(Path("earlier", WEIGHTS))


@pytest.mark.thorough
def test_a_non_finite_gradient_stops_the_run_and_keeps_the_last_checkpoint(config):
    config = replace(config, checkpoint_every=1)
    with infinite_gradient(backward=3), pytest.raises(NotFinite, match="step 3 has a non-finite"):
        train(config)
    assert sorted(os.listdir("out/checkpoints")) == ["step-000001", "step-000002"]
    assert not Path("out", WEIGHTS).exists()
    assert train(config).rewards == train(config, out="whole").rewards


def interrupt(config, **changes):
    """Stop a run after its first step, before any checkpoint."""
    with pytest.raises(KeyboardInterrupt):
        train_reward_model(replace(config, **changes), Mock(side_effect=KeyboardInterrupt))


@pytest.mark.thorough
def test_a_resumed_run_tokenizes_nothing_and_still_reports_invalid_rows(config):
    write_lines(Path(config.train), [*PAIRS[:6], "{broken"])
    interrupt(config, lr=1.0)  # Without a checkpoint, any setting may change.
    moved = shutil.move(config.train, "moved.jsonl")
    with patch.object(pairs, "call_queries", side_effect=AssertionError("tokenized")):
        resumed = train(config, train=moved)
    assert "line 7" in resumed.messages
    assert len(read_lines(resumed.out / "rejects.jsonl")) == 1
    assert resumed.rewards == train(config, train=moved, out="whole").rewards
    interrupt(config, train=moved, out="strict")
    with pytest.raises(InvalidInput, match="line 7"):
        train_reward_model(replace(config, train=moved, out="strict"), strict=True)


@pytest.mark.thorough
@pytest.mark.parametrize(
    "changes",
    [
        {"rows": [PAIRS[0] | {"rejected": "Na."}, *PAIRS[1:6]]},
        {"max_tokens": 24},
        {"bos": "none"},
        {"chat_template": "{% for m in messages %}{{ m.content }}<|eot_id|>{% endfor %}"},
        {"columns": {"chosen": "rejected", "rejected": "chosen"}},
        {"evaluation": None, "evaluation_share": 0.5},
    ],
    ids=lambda changes: next(iter(changes)),
)
def test_pairs_are_tokenized_again_if_the_data_or_settings_changed(config, changes):
    interrupt(config)
    resumed = train(config, epochs=1, **changes)
    assert "reusing" not in resumed.messages
    assert resumed.rewards == train(config, epochs=1, out="whole", **changes).rewards


def test_tokenizing_shows_its_progress(config, monkeypatch):
    monkeypatch.setattr("cluster.offline.runs.PROGRESS_EVERY_S", 0.0)
    assert f"tokenizing {config.train}: row 6" in train(config, epochs=1).messages


@pytest.mark.parametrize("lora", [None, LoraSettings(rank=256)], ids=["full", "lora"])
def test_the_disk_warning_is_within_a_fifth_of_what_a_run_stores(config, monkeypatch, lora):
    config = replace(config, checkpoint_every=1, epochs=3, lora=lora)
    assert "GB free" not in train(config, keep_checkpoints=3).messages
    peak = sum(file.stat().st_size for file in Path("out/checkpoints").rglob("*.safetensors"))
    peak += sum(file.stat().st_size for file in Path("out/checkpoints").rglob("*.bin"))
    for share in (0.8, 1.2):
        free = SimpleNamespace(free=share * peak)
        monkeypatch.setattr(shutil, "disk_usage", Mock(return_value=free))
        assert ("GB free" in train(config, out=f"{share}").messages) == (share < 1)


def test_deepspeed_is_rejected_with_the_remedy(config, monkeypatch):
    monkeypatch.setenv("ACCELERATE_USE_DEEPSPEED", "true")
    with pytest.raises(ConfigError, match="reward-cluster config fsdp"):
        train(config)


def test_under_deepspeed_only_a_step_of_one_micro_batch_is_taken(config, monkeypatch):
    accelerator = trainer.make_accelerator(config)
    for module in ("run", "trainer"):
        monkeypatch.setattr(
            f"cluster.rlhf.training.{module}.make_accelerator", lambda _: accelerator
        )
    monkeypatch.setenv("ACCELERATE_USE_DEEPSPEED", "true")
    assert train(config, out="whole", forward_tokens=10**6).steps
    with pytest.raises(ConfigError, match="reward-cluster config fsdp"):
        train(config, out="split", forward_tokens=1)
    assert not list(Path("split").rglob("*.safetensors"))


def test_a_process_group_of_the_callers_own_is_not_used(config, monkeypatch):
    """The other members of the group would never join a broadcast."""
    monkeypatch.setattr(torch.distributed, "broadcast_object_list", Mock(side_effect=TimeoutError))
    store = torch.distributed.HashStore()
    torch.distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
    try:
        assert train(config).steps
    finally:
        torch.distributed.destroy_process_group()


def test_processes_wait_for_hours_while_the_main_one_tokenizes(config):
    assert trainer.make_accelerator(config).init_handler.timeout.total_seconds() > 3600


def test_launched_processes_that_are_not_connected_are_rejected(config, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setattr(trainer, "Accelerator", lambda **_: SimpleNamespace(num_processes=1))
    with pytest.raises(ConfigError, match="each would train a separate model"):
        train(config)


LORA = {"lora": LoraSettings(rank=2, base_dtype="bfloat16"), "max_steps": 1, "forward_tokens": 1}
RESUMED_LORA = {"lora": LoraSettings(rank=2), "checkpoint_every": 2, "max_steps": 4}
COMPARED_METRICS = ("loss", "margin", "grad_norm", "lr", "pairs")
TWO_PROCESS_CASES = {
    "whole": {},
    "sharded, resumed": {"checkpoint_every": 2, "max_steps": 4},
    "adapters, resumed": RESUMED_LORA,
    "sharded, adapters, resumed": RESUMED_LORA,
    "sharded, adapters in bfloat16": LORA | {"mixed_precision": "bf16"},
    "sharded, adapters and a deep head": LORA,
    "sharded, not packed": {"numerics": "reference", "max_steps": 2},
}


@pytest.fixture(scope="module")
def two_process_runs(tmp_path_factory, smallest_checkpoint, random_checkpoint):
    """Train each config in two processes, in steps of 7, 7 and 1 pairs, and return the configs."""
    folder = tmp_path_factory.mktemp("two")
    base = replace(make_config(folder, smallest_checkpoint, PAIRS[:15]), epochs=2, pairs_per_step=7)
    base = replace(base, forward_tokens=100, evaluate_every=2, gradient_checkpointing=True)
    deep = save_family(folder / "head", random_checkpoint, FAMILIES["INF-ORM"])
    configs = {}
    for name, changes in TWO_PROCESS_CASES.items():
        model = str(deep) if "deep head" in name else base.model
        configs[name] = replace(base, model=model, out=str(folder / name), **changes)
    stopped = [as_file(configs[name], max_steps=2) for name in configs if "resumed" in name]
    files = [*stopped, *map(as_file, configs.values())]
    command = [sys.executable, Path(__file__).with_name("two_processes.py"), *files]
    output = subprocess.check_output(command, timeout=TEST_TIMEOUT_S)
    assert output.count(b"resumes after step 2") == len(stopped)
    assert not list(folder.glob("*adapters*/checkpoints/*/state/*model*"))
    assert list(folder.glob("sharded, resumed/checkpoints/*/state/*fsdp*"))
    return configs


@pytest.mark.slow
@pytest.mark.parametrize("name", TWO_PROCESS_CASES)
def test_two_processes_match_a_single_process(two_process_runs, config, name):
    def figures(out):
        rows = [row.get("evaluation", row) for row in read_lines(Path(out, "log.jsonl"))]
        return [row[key] for row in rows for key in row if key in COMPARED_METRICS]

    one = train(two_process_runs[name], out=config.out).out
    two = Path(two_process_runs[name].out)
    rel, near, weights = (0.03, 0.01, 0.05) if "in bfloat16" in name else (1e-3, 1e-5, 2e-4)
    assert figures(one) == pytest.approx(figures(two), rel=rel, abs=near)
    for file in (WEIGHTS, ADAPTER_WEIGHTS) if "adapters" in name else (WEIGHTS,):
        saved = [load_file(out / file) for out in (one, two)]
        torch.testing.assert_close(*saved, atol=weights, rtol=0)


@pytest.mark.slow
def test_accelerate_launches_the_command(two_process_runs, tmp_path):
    # `--cpu` would start one process, whatever their number.
    two = ["--multi_gpu", "--num_processes=2", "--main_process_port=0", "--module", "cluster"]
    command = [sys.executable, "-m", "accelerate.commands.launch", *two, "train"]
    subprocess.run([*command, as_file(two_process_runs["whole"]), "--out", tmp_path], check=True)
    saved = [load_file(Path(out, WEIGHTS)) for out in (tmp_path, two_process_runs["whole"].out)]
    torch.testing.assert_close(*saved)
