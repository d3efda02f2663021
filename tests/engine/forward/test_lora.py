"""Plain LoRA adapters run in the fused layers and match PEFT. Others say why they do not."""

import shutil
from dataclasses import replace

import numpy as np
import peft
import pytest
import torch
from support.architectures import chats, save_random, with_random_norms
from support.blas import skip_if_blas_rounds_by_row_position
from support.checkpoints import edit_weights, save_adapter
from support.scoring import alone, group, load_engine, rewards, unrelated
from transformers import AutoModelForSequenceClassification

from cluster.calls.weight_chunks import pack_into_chunks
from cluster.engine.device.host_memory import HostMemory, list_tensors
from cluster.engine.startup import self_checks
from cluster.engine.startup.batching_choice import limit_row_sizes
from cluster.engine.weights import lora

WEIGHTS = "adapter_model.safetensors"
FLOAT32 = {"dtype": "float32", "max_tokens": 120}
BFLOAT16 = {"dtype": "bfloat16", "compute": "model", "max_tokens": 120}
SIZES = {"hidden_size": 64, "intermediate_size": 128, "head_dim": 32}
CHATS = chats(120)
EVERYWHERE = {"target_modules": "all-linear"}
PLAIN = {
    "some projections": {"target_modules": ["v_proj", "up_proj"]},
    "one layer": EVERYWHERE | {"target_modules": ["k_proj", "o_proj"], "layers_to_transform": [1]},
    "ranks and scales": EVERYWHERE
    | {"rank_pattern": {"q_proj": 1, "v_proj": 6}, "alpha_pattern": {"k_proj": 3, "up_proj": 11}},
    "rslora and dropout": EVERYWHERE | {"use_rslora": True, "lora_dropout": 0.5},
    "saved embeddings": {"modules_to_save": ["embed_tokens"]},
}
NOT_PLAIN = {
    "has a bias (lora_bias)": {"lora_bias": True},
    "replaces a whole module (norm)": {"modules_to_save": ["model.norm"]},
    "layer of type Embedding (embed_tokens)": {"target_modules": ["embed_tokens", "q_proj"]},
}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_base(tmp_path_factory.mktemp("base"))


@pytest.fixture(scope="module")
def headless(tmp_path_factory):
    return save_base(tmp_path_factory.mktemp("headless"), is_judge=True)


@pytest.fixture(scope="module")
def adapter(tmp_path_factory, base):
    return save(tmp_path_factory.mktemp("adapter"), base, **EVERYWHERE)


def save_base(folder, family="Llama", is_judge=False, **changes):
    return with_random_norms(save_random(folder, f"{family}Config", SIZES | changes, is_judge))


def save(folder, base, **options):
    """Save an adapter whose head and other whole modules differ from the base's."""

    def train(weights):
        for name, tensor in weights.items():
            if "lora_" not in name and "base_layer" not in name:
                tensor.neg_()

    save_adapter(folder, base, task_type="SEQ_CLS", **options)
    edit_weights(folder, train, WEIGHTS)
    return str(folder)


def peft_rewards(base, adapter):
    module = AutoModelForSequenceClassification.from_pretrained(base, dtype=torch.float32)
    model = peft.PeftModel.from_pretrained(module, adapter).eval()
    model.config.pad_token_id = None
    with torch.inference_mode():
        return [model(torch.tensor([chat.input_ids.tolist()])).logits.item() for chat in CHATS]


def through(name):
    return [replace(chat, adapter=name) for chat in CHATS]


def with_adapters(engine, **adapters):
    return engine.with_adapters(replace(engine.config, adapters=adapters))


def assert_fused_and_correct(base, adapter):
    engine = load_engine(adapter, **FLOAT32)
    shared = load_engine(base, adapters={"a": adapter}, **FLOAT32)
    together = rewards(engine, CHATS)

    assert engine.info.execution_plan.startswith("fused")
    assert shared.info.adapter_plans == {"a": engine.info.execution_plan}
    assert together == pytest.approx(peft_rewards(base, adapter), abs=1e-4)
    assert together == rewards(engine, CHATS) == alone(engine, CHATS)
    assert together == rewards(shared, through("a"))


def test_an_adapter_is_fused_and_matches_peft(base, adapter):
    assert_fused_and_correct(base, adapter)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["Mistral", "Qwen2", "Qwen3"])
def test_so_is_an_adapter_of_each_family(tmp_path, family):
    base = save_base(tmp_path / "base", family)
    assert_fused_and_correct(base, save(tmp_path / "adapter", base, **EVERYWHERE))


@pytest.mark.slow
@pytest.mark.parametrize("kind", PLAIN)
def test_so_is_each_kind_of_plain_adapter(tmp_path, base, kind):
    assert_fused_and_correct(base, save(tmp_path, base, **PLAIN[kind]))


@pytest.mark.slow
@pytest.mark.parametrize("kind", PLAIN)
def test_in_bfloat16_the_error_is_close_to_that_of_pefts_layers(tmp_path, base, kind):
    adapter = save(tmp_path, base, **PLAIN[kind])
    many = unrelated(*range(20, 120))
    settings = BFLOAT16 | {"head_dtype": "float32"}
    exact = np.array(rewards(load_engine(adapter, **settings | {"compute": "float32"}), many))
    fused = load_engine(adapter, **settings)
    unfused = load_engine(adapter, layers="model", **settings)
    together = rewards(fused, many)

    is_unfused = "not batch-invariant" in str(fused.info.fallbacks)  # This depends on the CPU.
    assert fused.info.execution_plan.startswith("fused") or is_unfused
    assert {weight.dtype for weight in fused.model.module.parameters()} == {torch.bfloat16}
    # The largest errors would differ by a factor of two on some CPUs, by chance.
    assert np.linalg.norm(together - exact) <= 1.5 * np.linalg.norm(rewards(unfused, many) - exact)
    assert together == alone(fused, many)


@pytest.mark.slow
@pytest.mark.parametrize("feature", NOT_PLAIN)
def test_another_feature_keeps_transformers_layers_and_says_so(tmp_path, base, feature):
    other = save(tmp_path, base, **NOT_PLAIN[feature])
    engine = load_engine(other, **FLOAT32)

    assert engine.info.execution_plan.startswith("Transformers layers")
    assert feature in engine.info.fallbacks[-1]
    assert rewards(engine, CHATS) == pytest.approx(peft_rewards(base, other), abs=1e-4)


@pytest.mark.slow
def test_a_shared_base_reports_the_plan_and_fallbacks_of_each_adapter(tmp_path, base, adapter):
    other = save(tmp_path, base, lora_bias=True)
    engine = load_engine(base, adapters={"plain": adapter, "other": other}, **FLOAT32)
    (fallback,) = (text for text in engine.info.fallbacks if "Adapter" in text)

    assert fallback.startswith("Adapter 'other': Using Transformers' layers")
    assert engine.info.adapter_plans["plain"].startswith("fused")
    assert engine.info.adapter_plans["other"].startswith("Transformers layers")
    assert rewards(engine, through("other")) == pytest.approx(peft_rewards(base, other), abs=1e-4)
    assert fallback not in with_adapters(engine, plain=adapter).info.fallbacks


def list_layout(engine):
    return [(weight.data_ptr(), weight.stride()) for weight in engine.model.module.parameters()]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["base", "headless"])
@pytest.mark.parametrize("upcast_share", [0.6, 0], ids=["upcast at load", "upcast per layer"])
def test_changing_adapters_moves_no_weight_and_changes_no_other_reward(
    tmp_path, request, monkeypatch, kind, upcast_share
):
    monkeypatch.setattr("cluster.engine.weights.memory.MAX_UPCAST_SHARE", upcast_share)
    base = request.getfixturevalue(kind)
    unfused = save(tmp_path / "unfused", base, lora_bias=True)
    first = save(tmp_path / "first", base, **EVERYWHERE)
    second = save(tmp_path / "second", base, seed=2)
    settings = {"compute": "float32", "max_tokens": 120, "prompt_cache_mib": 0}
    engine = load_engine(base, adapters={"kept": unfused}, **settings)
    watched = through("kept") + (CHATS if kind == "base" else [])
    layout = list_layout(engine)
    before = rewards(engine, watched)

    for others in ({"a": first}, {"a": second}, {}):
        engine = with_adapters(engine, kept=unfused, **others)
        assert all(engine.info.adapter_plans[name].startswith("fused") for name in others)
        assert list_layout(engine) == layout
        assert rewards(engine, watched) == before


@pytest.mark.slow
def test_an_adapter_does_not_merge_a_base_that_is_not_fused(base, adapter, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(self_checks, "check_fused_layers", lambda *_: "they differ")
        engine = load_engine(base, **FLOAT32)
    layout = list_layout(engine)

    engine = with_adapters(engine, a=adapter)

    assert list_layout(engine) == layout
    assert "base model does not use the fused layers" in engine.info.fallbacks[-1]


@pytest.mark.slow
def test_the_self_check_finds_an_update_that_is_off_by_a_percent(base, adapter, monkeypatch):
    accumulate = lora.LoraUp.accumulate
    monkeypatch.setattr(lora.LoraUp, "accumulate", lambda up, x, y: accumulate(up, 1.01 * x, y))
    engine = load_engine(adapter, **FLOAT32)
    assert "differs from Transformers' layers" in engine.info.fallbacks[-1]
    assert rewards(engine, CHATS) == pytest.approx(peft_rewards(base, adapter), abs=1e-4)


@pytest.mark.thorough
def test_pefts_layers_run_if_only_they_are_batch_invariant(adapter, monkeypatch):
    skip_if_blas_rounds_by_row_position()

    def round_by_position(up, low, out, accumulate=lora.LoraUp.accumulate):
        low = low.clone()
        low[1::2] *= 1 + 2.0**-22
        accumulate(up, low, out)

    monkeypatch.setattr(lora.LoraUp, "accumulate", round_by_position)
    engine = load_engine(adapter, **FLOAT32)

    assert engine.info.execution_plan.startswith("Transformers layers")
    assert engine.info.forward == "packed"
    assert "the adapter's fused layers are not batch-invariant" in engine.info.fallbacks[-1]
    assert rewards(engine, CHATS) == alone(engine, CHATS)


@pytest.mark.slow
def test_a_size_is_not_used_if_an_adapters_matmul_rounds_differently_at_it(adapter, monkeypatch):
    skip_if_blas_rounds_by_row_position()
    odd_size = 256

    def round_by_size(up, low, out, accumulate=lora.LoraUp.accumulate):
        is_odd = len(low) == odd_size and up.layout[1] > 0  # Keys and values have one shape.
        accumulate(up, low * (1 + 2.0**-22) if is_odd else low, out)

    monkeypatch.setattr(lora.LoraUp, "accumulate", round_by_size)
    engine = load_engine(adapter, prompt_cache_mib=0, **FLOAT32)
    batch = unrelated(120, 120)

    assert rewards(engine, batch) == alone(engine, batch)
    assert engine.info.execution_plan.startswith("fused")
    assert not engine.forward.row_probe.matches_anchor(odd_size)


@pytest.mark.slow
def test_a_long_chat_runs_in_pieces_with_the_same_bits(adapter, monkeypatch):
    skip_if_blas_rounds_by_row_position()
    engine = load_engine(adapter, dtype="float32", prompt_cache_mib=0)
    chat = unrelated(250)
    whole = rewards(engine, chat)
    n_rows = []

    def count_rows(up, low, out, accumulate=lora.LoraUp.accumulate):
        n_rows.append(len(low))
        accumulate(up, low, out)

    engine.forward = limit_row_sizes(engine.forward, 128)
    monkeypatch.setattr(lora.LoraUp, "accumulate", count_rows)

    assert rewards(engine, chat) == whole
    assert max(n_rows) == 128


@pytest.mark.thorough
def test_new_matrices_give_the_rewards_of_a_fresh_load_also_after_offloading(
    tmp_path, base, adapter
):
    folder = shutil.copytree(adapter, tmp_path / "new")
    edit_weights(folder, lambda weights: [each.mul_(0.5) for each in weights.values()], WEIGHTS)
    fresh = load_engine(folder, **FLOAT32)
    engine = load_engine(adapter, **FLOAT32)
    batch = group(3)
    before = rewards(engine, batch)

    for chunk in pack_into_chunks(fresh.model.module.state_dict()):
        engine.load_weights(chunk, "v2")
    assert rewards(engine, batch) == rewards(fresh, batch) != before

    memory = HostMemory(list_tensors(engine.model.module))  # On a CPU, `sleep` moves nothing.
    memory.offload()
    matmuls = engine.forward.layers.list_matmuls()
    assert not any(matmul.weight.untyped_storage().nbytes() for matmul in matmuls)
    memory.restore()
    assert rewards(engine, CHATS) == rewards(fresh, CHATS)
