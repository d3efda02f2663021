"""LoRA adapters of Llama-3-8B's shapes get the Triton layers, within their default limits."""

from dataclasses import replace

import pytest
import torch
from safetensors.torch import save_file
from support.emulated_gpu.full_size import (
    GIB,
    QWEN35_9B,
    get_variable,
    list_fallbacks,
    save_sparse_checkpoint,
)
from support.scoring import rewards, unrelated
from transformers import AutoConfig, AutoModelForSequenceClassification

from cluster import EngineConfig
from cluster.engine.engine import Engine
from cluster.engine.startup.footprint import estimate_footprint_gib

peft = pytest.importorskip("peft")
pytestmark = [pytest.mark.cards("H100"), pytest.mark.usefixtures("_unlimited")]
SMALL = {"max_tokens": 2048, "token_budget": 2048, "prompt_cache_mib": 0}


def save_zero_adapter(folder, base, **options):
    """Save an adapter of rank 16, by default for every projection, without loading the base."""
    options.setdefault("target_modules", "all-linear")
    settings = peft.LoraConfig(r=16, task_type="SEQ_CLS", **options)
    with torch.device("meta"):
        module = AutoModelForSequenceClassification.from_config(AutoConfig.from_pretrained(base))
        model = peft.get_peft_model(module, settings)
    shapes = peft.get_peft_model_state_dict(model, save_embedding_layers=False)
    model.peft_config["default"].save_pretrained(folder)
    weights = {name: torch.zeros(each.shape, dtype=torch.bfloat16) for name, each in shapes.items()}
    save_file(weights, folder / "adapter_model.safetensors", {"format": "pt"})
    return str(folder)


def load_under_default_limit(model, **settings):
    config = EngineConfig(model=model, device="cuda", **settings)
    return Engine.load(replace(config, max_memory_gib=estimate_footprint_gib(config)))


def test_an_adapter_of_llama_3_8b_has_triton_layers_and_sleeps(llama_8b, tmp_path):
    engine = load_under_default_limit(save_zero_adapter(tmp_path, llama_8b), max_tokens=8192)
    assert engine.info.execution_plan.startswith("fused triton layers")
    assert list_fallbacks(engine.info) == []

    engine.sleep()
    assert torch.cuda.memory_allocated() < GIB / 100
    engine.wake()

    rewards(engine, unrelated(8192, *[512] * 32))
    assert get_variable("peak_bytes").value / GIB <= engine.config.max_memory_gib


CASES = {
    "long chats": ({}, {}, {}),
    "small batches": ({}, SMALL, {}),
    "large batches": ({}, SMALL | {"token_budget": 32_768}, {}),
    "graphs": ({}, SMALL | {"cuda_graph_rows": 512}, {}),
    "saved embeddings": (
        {"vocab_size": 8192, "pad_token_id": 5},
        SMALL,
        {"modules_to_save": ["embed_tokens"]},
    ),
    "last layer": (
        {"num_hidden_layers": 12},
        SMALL,
        {"target_modules": ["v_proj"], "layers_to_transform": [11]},
    ),
    "Qwen3.5": (QWEN35_9B | {"num_hidden_layers": 4}, SMALL, {}),
}


@pytest.mark.parametrize("is_shared", [False, True], ids=["alone", "shared"])
@pytest.mark.parametrize("case", CASES)
def test_an_adapter_loads_under_its_default_limit(tmp_path, case, is_shared):
    shapes, settings, options = CASES[case]
    base = save_sparse_checkpoint(tmp_path / "base", **{"num_hidden_layers": 3} | shapes)
    adapter = save_zero_adapter(tmp_path / "adapter", base, **options)
    if is_shared:
        engine = load_under_default_limit(base, adapters={"a": adapter}, **settings)
    else:
        engine = load_under_default_limit(adapter, **settings)
    adapted = engine.adapters.get("a", engine)

    rewards(adapted, unrelated(engine.info.max_tokens))
    assert "triton" in adapted.info.execution_plan
    assert list_fallbacks(engine.info) == []
    assert get_variable("peak_bytes").value / GIB <= engine.config.max_memory_gib


def test_a_later_adapter_moves_no_weight_and_needs_no_higher_limit(tmp_path):
    base = save_sparse_checkpoint(tmp_path / "base", num_hidden_layers=3)
    adapters = {"a": save_zero_adapter(tmp_path / "adapter", base)}
    engine = load_under_default_limit(base, token_budget=2048)
    addresses = [weight.data_ptr() for weight in engine.model.module.parameters()]

    engine = engine.with_adapters(replace(engine.config, adapters=adapters))

    assert [weight.data_ptr() for weight in engine.model.module.parameters()] == addresses
    rewards(engine.adapters["a"], unrelated(engine.info.max_tokens))
    assert get_variable("peak_bytes").value / GIB <= engine.config.max_memory_gib
