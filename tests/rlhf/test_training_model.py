"""What training starts from, and what it saves: heads, pads, adapters, memory."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support.architectures import plain_rewards, save_random
from support.checkpoints import changed, edit_config
from support.heads import CHATS, FAMILIES, save_family
from support.policies import random_causal_lm
from support.preferences import write_pairs
from support.scoring import load_engine, rewards

from cluster.config import EngineConfig
from cluster.engine.engine import Engine
from cluster.errors import ConfigError, ModelRefused
from cluster.rlhf.config import LoraSettings, TrainConfig
from cluster.rlhf.policy import Policy
from cluster.rlhf.training.model import load_starting_model
from cluster.rlhf.training.pairs import read_pairs
from cluster.rlhf.training.run import save_trained
from cluster.rlhf.training.trainer import Trainer


@pytest.fixture
def config(smallest_checkpoint, tmp_path):
    return TrainConfig(
        model=str(smallest_checkpoint),
        train=write_pairs(tmp_path / "pairs.jsonl", "train", 1),
        device="cpu",
        mixed_precision="no",
        lr=1e-2,
        warmup_ratio=0.0,
        gradient_checkpointing=False,
    )


@pytest.fixture
def chat_model(tmp_path):
    """A causal model whose pad is its end of turn, as many chat models ship."""
    for part in random_causal_lm(pad_token="<|eot_id|>"):
        part.save_pretrained(tmp_path / "chat")
    return str(tmp_path / "chat")


def begun(config):
    """What training starts from, its trainer, and some pairs."""
    start = load_starting_model(config)
    return start, Trainer(start.model, config, 10), read_pairs(config.train, start.encoder)[:6]


def train_and_save(config, folder, within, made=None):
    """Some steps; the engine gives the rewards that the trainer judged last, give or take
    `within`, and is returned. made: by `begun`."""
    start, trainer, pairs = made or begun(config)
    losses = [trainer.step(pairs).loss for _ in range(5)]
    assert losses[-1] < losses[0]
    judged = trainer.judge(pairs)
    save_trained(trainer, start.tokenizer, folder, torch.float32)
    engine = Engine.load(EngineConfig(model=str(folder), device="cpu", dtype="float32"))
    scores = engine.score([pair.chosen for pair in pairs])
    assert [s.reward for s in scores] == pytest.approx([j.chosen for j in judged], abs=within)
    return engine


def test_a_chat_model_gets_a_pad_of_its_own_and_the_head_of_the_seed(config, chat_model, tmp_path):
    config = replace(config, model=chat_model, seed=1)
    one, same, other = (load_starting_model(replace(config, seed=seed)) for seed in (1, 1, 2))
    heads = [start.model.module.score.weight.tolist() for start in (one, same, other)]
    assert heads[0] == heads[1] != heads[2]
    assert one.tokenizer.pad_token == "[PAD]"
    assert one.tokenizer.pad_token_id != one.encoder.end_of_turn_id
    train_and_save(config, tmp_path / "out", within=1e-4)


def test_a_new_head_in_place_of_a_pickled_one_is_told_of(config, chat_model, caplog):
    load_starting_model(replace(config, model=chat_model))
    assert "new head" not in caplog.text
    torch.save({"v_head.summary.weight": torch.zeros(1, 16)}, Path(chat_model) / "value_head.bin")
    load_starting_model(replace(config, model=chat_model))
    assert "a new head, since value_head.bin is pickled" in caplog.text
    assert "weights_only=True" in caplog.text


@pytest.mark.parametrize(("base_dtype", "within"), [("float32", 1e-4), ("bfloat16", 0.05)])
def test_adapters_learn_in_float32_with_the_head_and_are_merged_when_saved(
    config, tmp_path, base_dtype, within
):
    config = replace(config, lora=LoraSettings(rank=2, base_dtype=base_dtype))
    weights = dict(load_starting_model(config).model.named_parameters())
    trained = {name for name, p in weights.items() if p.requires_grad}
    assert trained == {n for n in weights if "lora_" in n or n == "module.score.weight"}
    assert {weights[name].dtype for name in trained} == {torch.float32}
    frozen = {p.dtype for p in weights.values() if not p.requires_grad}
    assert frozen == {getattr(torch, base_dtype)}
    train_and_save(config, tmp_path / "out", within)


def test_checkpointed_activations_give_the_same_gradients(config):
    found = []
    for checkpointing in (False, True):
        start, trainer, pairs = begun(replace(config, gradient_checkpointing=checkpointing))
        trainer.step(pairs)
        found.append([p.grad for p in start.model.parameters()])
    torch.testing.assert_close(*found)


def test_a_head_that_its_trainer_named_is_trained_on(config, smallest_checkpoint, tmp_path):
    def rename(weights):
        weights["value_head.weight"] = weights.pop("score.weight")

    model = changed(tmp_path / "model", smallest_checkpoint, rename)
    edit_config(tmp_path / "model", value_head_prefix="value_head")
    named, plain = (
        load_starting_model(replace(config, model=str(one))) for one in (model, smallest_checkpoint)
    )
    assert torch.equal(named.model.module.score.weight, plain.model.module.score.weight)


NORMALISED = {"OpenRLHF, normalised": (0.75, 2.5), "Beaver": (1.5, 2.0)}
"""Mean and deviation of families whose rewards are raw while they are trained."""


@pytest.mark.parametrize(
    "name",
    [
        "LLaMA-Factory, TRL",
        "OpenRLHF, normalised",
        "DeepSpeed-Chat",
        "Beaver",
        "GRM",
        "INF-ORM",
        "InternLM2-Reward",
        "WorldPM",
        "Skywork-Reward-V2",
        "Qwen3-Reranker",
        "Nemotron-Reward-Principle",
    ],
)
def test_a_described_head_is_trained_on_and_saved_in_its_layout(
    config, random_checkpoint, tmp_path, name
):
    family = FAMILIES[name]
    begin = save_family(tmp_path / "begin", random_checkpoint, family)
    config = replace(config, model=str(begin), head=family.named)
    mean, deviation = NORMALISED.get(name, (0.0, 1.0))
    engine = load_engine(begin, dtype="float32", head=family.named)
    _, trainer, pairs = made = begun(config)
    expected = [mean + deviation * r for r in rewards(engine, [pair.chosen for pair in pairs])]
    assert [each.chosen for each in trainer.judge(pairs)] == pytest.approx(expected, abs=1e-4)
    after = train_and_save(config, tmp_path / "out", 1e-4, made)
    assert encoded(after.encoder) == encoded(engine.encoder)
    of_tokens = name in ("Qwen3-Reranker", "Nemotron-Reward-Principle")
    assert (layout(begin) == layout(tmp_path / "out")) != of_tokens


def encoded(encoder):
    return [each.input_ids.tolist() for each in encoder.encode_all(CHATS)]


def layout(folder):
    """Class, names and shapes, but the head of a language model, of which no reward is made."""
    weights = load_file(folder / "model.safetensors")
    weights.pop("lm_head.weight", None)
    fields = json.loads((folder / "config.json").read_text())
    return fields["architectures"], {name: each.shape for name, each in weights.items()}


def test_held_out_pairs_are_judged_in_mixed_precision_too(config):
    found = []
    for precision in ("no", "bf16"):
        _, trainer, pairs = begun(replace(config, mixed_precision=precision))
        found.append([each.chosen for each in trainer.judge(pairs)])
    assert found[1] == pytest.approx(found[0], abs=0.1)
    assert found[1] != found[0]


def test_the_prefix_of_a_compiled_model_is_not_saved_again(config, smallest_checkpoint, tmp_path):
    def wrap(weights):
        for name in list(weights):
            weights[f"_orig_mod.{name}"] = weights.pop(name)

    model = changed(tmp_path / "model", smallest_checkpoint, wrap)
    train_and_save(replace(config, model=model), tmp_path / "out", within=1e-4)
    assert load_file(tmp_path / "out/model.safetensors").keys() == (
        load_file(smallest_checkpoint / "model.safetensors").keys()
    )


def test_what_cannot_be_trained_is_refused_by_name(
    config, chat_model, smallest_checkpoint, tmp_path
):
    with pytest.raises(ConfigError, match=r"lora\.layers"):
        load_starting_model(replace(config, lora=LoraSettings(layers=("nowhere",))))
    (tmp_path / "adapter").mkdir()
    (tmp_path / "adapter/adapter_config.json").write_text('{"base_model_name_or_path": "tiny"}')
    with pytest.raises(ModelRefused, match="is an adapter of 'tiny'"):
        load_starting_model(replace(config, model=str(tmp_path / "adapter")))
    with pytest.raises(ModelRefused, match="nowhere"):
        load_starting_model(replace(config, model=str(tmp_path / "nowhere")))
    body = "model.layers.0.mlp.up_proj.weight"
    reward, policy = (
        changed(tmp_path / name, source, lambda weights: weights.pop(body))
        for name, source in (("reward", smallest_checkpoint), ("policy", Path(chat_model)))
    )
    for model in (reward, policy):
        with pytest.raises(ModelRefused, match=body):
            load_starting_model(replace(config, model=model))
    with pytest.raises(ModelRefused, match=body):
        Policy.load(policy)


def test_an_architecture_that_cannot_be_packed_is_trained_by_its_own_forward(config, tmp_path):
    """Falcon's attention goes past the packed one: packed, chats of a batch would be one."""
    folder = save_random(tmp_path / "falcon", "FalconConfig", {"max_position_embeddings": 512})
    start, trainer, pairs = begun(replace(config, model=str(folder)))
    assert start.model.numerics == "reference"
    sides = [side for pair in pairs for side in (pair.chosen, pair.rejected)]
    found = [reward for one in trainer.judge(pairs) for reward in (one.chosen, one.rejected)]
    assert found == pytest.approx(plain_rewards(folder, sides), abs=1e-5)
    assert trainer.step(pairs).grad_norm > 0
