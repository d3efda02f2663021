"""The default limit on a shared GPU is the weights plus one batch, and a model loads under it."""

import os
import re
from contextlib import suppress
from dataclasses import replace

import pytest
import torch
from support.emulated_gpu.full_size import (
    GEMMA4_26B,
    GEMMA4_E4B,
    GIB,
    QWEN3_06B,
    QWEN35_9B,
    get_variable,
    list_fallbacks,
    save_sparse_checkpoint,
)
from support.emulated_gpu.loader_threads import SeededThreads
from support.scoring import group, rewards, unrelated

from cluster import EngineConfig
from cluster.engine.device.host_memory import release_cuda_cache
from cluster.engine.engine import Engine
from cluster.engine.startup.footprint import describe_max_tokens_saving, estimate_footprint_gib
from cluster.engine.weights.loaded_model import load_decoder
from cluster.errors import ModelRefused

pytestmark = [pytest.mark.cards("H100"), pytest.mark.usefixtures("_unlimited")]
LONG = {"max_position_embeddings": 131_072}
LLAMA_1B = LONG | {"hidden_size": 2048, "intermediate_size": 8192, "head_dim": 64}
SMALL = {"max_tokens": 2048, "token_budget": 2048, "prompt_cache_mib": 0}


def configure(folder, shapes, settings):
    config = EngineConfig(model=save_sparse_checkpoint(folder, **shapes), device="cuda", **settings)
    return replace(config, max_memory_gib=estimate_footprint_gib(config))


def test_figure_llama_3_1_scores_its_longest_chats_within_23_gib(tmp_path):
    config = configure(tmp_path, LONG, {})
    engine = Engine.load(config)
    advice = describe_max_tokens_saving(config)
    print(f"\nLlama-3.1-8B: limit {config.max_memory_gib} GiB. {advice}")
    assert list_fallbacks(engine.info) == []

    for chats in (
        unrelated(*[512] * 32),
        unrelated(131_072),
        group(n=4, prompt=130_000, response=1000),
    ):
        rewards(engine, chats)
    assert get_variable("peak_bytes").value / GIB <= config.max_memory_gib <= 23

    saved = config.max_memory_gib - estimate_footprint_gib(replace(config, max_tokens=16_384))
    assert f"`--max-tokens 16384` saves {saved:.1f} GiB" in advice
    assert describe_max_tokens_saving(replace(config, max_memory_gib=30)) == ""


def test_figure_the_self_checks_fit_beside_fsfairx_with_small_batches(tmp_path):
    config = configure(tmp_path, {}, SMALL | {"cuda_graph_rows": 0})
    engine = Engine.load(config)
    print(
        f"\nFsfairX with small batches, no graphs and no cache: limit {config.max_memory_gib} GiB"
    )
    assert engine.info.execution_plan.startswith("fused triton layers")
    assert list_fallbacks(engine.info) == []
    rewards(engine, unrelated(2048, *[512] * 8))
    assert get_variable("peak_bytes").value / GIB <= config.max_memory_gib <= 16.2
    assert describe_max_tokens_saving(config) == ""


@pytest.mark.parametrize("below_default_gib", [0, 0.01])
@pytest.mark.parametrize("seed", [10, 11, 17])  # These orders leave too many gaps.
def test_a_load_succeeds_whichever_of_its_threads_is_first(
    tmp_path, monkeypatch, seed, below_default_gib
):
    pool = "transformers.core_model_loading.ThreadPoolExecutor"
    monkeypatch.setattr(pool, lambda **_: SeededThreads(seed))
    config = configure(tmp_path, {}, SMALL)
    config = replace(config, max_memory_gib=config.max_memory_gib - below_default_gib)
    engine = Engine.load(config)
    assert engine.info.execution_plan.startswith("fused triton layers")
    assert list_fallbacks(engine.info) == []
    rewards(engine, unrelated(2048, *[512] * 8))
    assert get_variable("peak_bytes").value / GIB <= config.max_memory_gib
    assert "HF_DEACTIVATE_ASYNC_LOAD" not in os.environ


def test_qwen3_8b_scores_groups_with_long_prompts_without_running_out_of_memory(tmp_path):
    widths = {"hidden_size": 4096, "intermediate_size": 12_288, "num_attention_heads": 32}
    engine = Engine.load(configure(tmp_path, QWEN3_06B | widths | {"num_hidden_layers": 36}, {}))
    before = torch.cuda.memory_stats()
    for seed, (n, length) in enumerate([(64, 200), (8, 1800), (16, 2040), (4, 8000), (1, 16_960)]):
        rewards(engine, group(n, 24_000, length, seed))
    for counter in ("num_ooms", "reserved_bytes.all.freed"):
        assert torch.cuda.memory_stats()[counter] == before[counter]


CASES = {
    "Llama-3.2-1B": (LLAMA_1B, {}),
    "Qwen3, small batches": (QWEN3_06B, SMALL | {"max_tokens": 24_000}),
    "no cache": ({}, {"max_tokens": 2048, "prompt_cache_mib": 0}),
    "fast": (LONG, {"numerics": "fast"}),
    "reference": ({"model_type": "mistral", "sliding_window": 4096}, {"numerics": "reference"}),
    "Transformers' layers": (LONG, {"layers": "model"}),
    "fp8": ({}, SMALL | {"quantization": "fp8"}),
    "upcast": ({"num_hidden_layers": 8}, SMALL | {"compute": "float32"}),
    "graphs": ({"num_hidden_layers": 12}, SMALL | {"cuda_graph_rows": 2048}),
    "eager": ({}, SMALL | {"attention": "eager", "max_tokens": 32_768}),
    "Gemma 2": ({"model_type": "gemma2"}, SMALL | {"max_tokens": 8192}),
    "Mixtral": ({"model_type": "mixtral", "num_local_experts": 2}, {}),
    "Qwen3.5": (QWEN35_9B | {"num_hidden_layers": 4}, {}),
    "Qwen3.5, reference": (QWEN35_9B | {"num_hidden_layers": 4}, {"numerics": "reference"}),
    "Gemma 4 E4B": (GEMMA4_E4B | {"num_hidden_layers": 12, "num_kv_shared_layers": 6}, {}),
    "Gemma 4 26B": (GEMMA4_26B | {"num_hidden_layers": 6}, {"numerics": "fast"}),
}


@pytest.mark.parametrize("case", CASES)
def test_a_model_loads_under_its_default_limit(tmp_path, case):
    shapes, settings = CASES[case]
    n_layers = min(shapes.get("num_hidden_layers", 3), 12)
    config = configure(tmp_path, shapes | {"num_hidden_layers": n_layers}, settings)
    engine = Engine.load(config)
    rewards(engine, unrelated(engine.info.max_tokens))
    assert engine.info.not_packed == ""
    assert get_variable("peak_bytes").value / GIB <= config.max_memory_gib


def test_a_passing_shortage_does_not_leave_a_hybrid_unpacked(tmp_path, monkeypatch):
    def load_once_without_memory(*args, original=load_decoder):
        monkeypatch.undo()
        with suppress(torch.OutOfMemoryError):
            torch.empty(2**40, dtype=torch.uint8, device="cuda")
        return original(*args)

    config = configure(tmp_path, QWEN35_9B | {"num_hidden_layers": 4}, SMALL)
    monkeypatch.setattr("cluster.engine.engine.load_decoder", load_once_without_memory)
    assert Engine.load(config).info.forward == "packed"


def test_a_hybrid_whose_batches_exceed_the_limit_scores_one_chat_at_a_time(tmp_path):
    config = configure(tmp_path, QWEN35_9B | {"num_hidden_layers": 4}, {"max_tokens": 512})
    engine = Engine.load(replace(config, max_memory_gib=9, token_budget=131_072))
    assert engine.info.forward == "own"
    assert "max_memory_gib" in engine.info.not_packed
    rewards(engine, unrelated(512, 512))


@pytest.mark.parametrize(
    ("settings", "limit", "remedy"),
    [
        ({}, 6, "max_tokens"),
        ({"max_tokens": 2048}, 4.4, "token_budget"),
        (SMALL | {"prompt_cache_mib": 4000}, 5, "prompt_cache_mib"),
    ],
)
def test_the_remedy_of_a_refusal_makes_the_model_load(tmp_path, settings, limit, remedy):
    config = configure(tmp_path, LONG | {"num_hidden_layers": 2}, settings)
    config = replace(config, max_memory_gib=limit)
    with pytest.raises(ModelRefused) as refusal:
        Engine.load(config)
    named = dict(re.findall(r"(\w+): (\d+) saves", refusal.value.message))
    del refusal
    release_cuda_cache()
    named.pop("tensor_parallel", None)  # The emulator has one GPU.
    assert next(iter(named)) == remedy
    Engine.load(replace(config, **{remedy: int(named[remedy])}))
    assert torch.cuda.memory_reserved() <= limit * GIB
