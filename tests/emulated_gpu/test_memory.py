"""GPU memory for a model of Llama-3-8B's shapes, on torch's real caching allocator."""

# `bash ops/emulated-gpu --memory` runs these tests and prints their figures.

from contextlib import nullcontext

import pytest
import torch
import yaml
from support.emulated_gpu.full_size import GIB, list_fallbacks, only_free, save_sparse_checkpoint
from support.scoring import group, load_engine, rewards, unrelated
from support.serving import SHIPPED

from cluster import Encoding, EngineConfig
from cluster.engine.forward.prefix_cache import RECOVERY_CALLS
from cluster.serving.replica.backends import EngineFactory
from cluster.serving.replica.replica import Replica
from cluster.types import EncodedBatch

DEFAULTS = {"device": "cuda"}
AS_SHIPPED = yaml.safe_load(SHIPPED.read_text())["applications"][0]["args"]["engine"]
PLAN = "fused triton layers, tree attention, prefix sharing, CUDA graphs up to 1280 tokens"
FULL_BATCH = unrelated(*[512] * 32)
both_configs = pytest.mark.parametrize("config", [DEFAULTS, AS_SHIPPED], ids=["default", "shipped"])


def show(text):
    print(f"\n{torch.cuda.get_device_name()}: {text}")


def count_failed_allocations():
    return torch.cuda.memory_stats()["num_ooms"]


@pytest.mark.cards("H100", "A100-40", "L4")
def test_figure_loading_keeps_no_spare_memory_and_full_batches_fit(llama_8b):
    engine = load_engine(llama_8b, **AS_SHIPPED)
    spare = (torch.cuda.memory_reserved() - torch.cuda.memory_allocated()) / GIB
    cache = engine.prompt_stats.max_bytes
    show(f"{spare:.2f} GiB reserved but unused after loading; {cache / GIB:.1f} GiB of cache")
    assert engine.info.execution_plan == PLAN
    assert list_fallbacks(engine.info) == []
    assert spare <= 2

    before = count_failed_allocations()
    for chats in (
        FULL_BATCH,
        group(n=8, prompt=300, response=2000),
        unrelated(8192, 8192),
        group(n=400, prompt=3900, response=30),
    ):
        rewards(engine, chats)
    assert count_failed_allocations() == before
    assert engine.prompt_stats.max_bytes == cache
    assert torch.cuda.memory_reserved() > 0.85 * torch.cuda.mem_get_info()[1]


@pytest.mark.cards("H100")
def test_figure_many_short_responses_to_a_long_prompt(llama_8b):
    engine = load_engine(llama_8b, **DEFAULTS)
    rewards(engine, unrelated(100))
    resident = torch.cuda.memory_allocated()
    failed = count_failed_allocations()
    torch.cuda.reset_peak_memory_stats()
    rewards(engine, group(1000, prompt=3900, response=12))
    extra = (torch.cuda.max_memory_allocated() - resident) / GIB
    show(f"1,000 responses to 3,900 tokens take {extra:.2f} GiB beyond weights and cache")
    assert extra <= 2.5
    assert count_failed_allocations() == failed
    assert engine.prompt_stats.max_bytes == pytest.approx(16 * GIB, rel=0.05)


@pytest.mark.cards("H100")
def test_figure_long_episodes_stay_in_the_cache(llama_8b):
    engine = load_engine(llama_8b, **AS_SHIPPED)
    episodes = unrelated(*[16_384] * 16)
    for end in range(2048, 16_385, 2048):
        rewards(engine, [Encoding(episode.input_ids[:end]) for episode in episodes])
    ratio = engine.prompt_stats.computed_tokens / (16 * 16_384)
    show(f"16 episodes of 16k tokens, scored per turn, compute {ratio:.2f} times their tokens")
    assert ratio <= 1.1


async def update(config, models, during_update=nullcontext):
    """Serve each model in turn, and return the plans and the cache sizes in GiB."""
    replica = Replica(EngineConfig(**config), EngineFactory(), 600)
    plans = []
    caches = []
    for model in models:
        with during_update() if plans else nullcontext():
            await replica.reconfigure({"model": model})
        await replica.score(EncodedBatch.from_encodings(FULL_BATCH))
        info = await replica.info()
        assert info.model == model, info.load_error
        assert list_fallbacks(info) == [], info.load_error
        plans.append(info.execution_plan)
        caches.append((await replica.prompt_cache()).max_bytes / GIB)
    return plans, caches


@pytest.mark.cards("A100-40", "L4")  # An L4 does not hold both models.
@both_configs
async def test_figure_a_rolling_update_equals_a_fresh_replica(llama_8b, tmp_path, config):
    plans, (fresh, updated) = await update(config, [llama_8b, save_sparse_checkpoint(tmp_path)])
    show(f"a rolling update changes the cache from {fresh:.2f} to {updated:.2f} GiB: {plans[1]}")
    assert plans == [PLAN, PLAN]
    assert updated == pytest.approx(fresh, rel=0.02)


@pytest.mark.cards("A100-40")
async def test_an_update_without_memory_for_its_self_checks_keeps_the_plan(llama_8b, tmp_path):
    models = [llama_8b, save_sparse_checkpoint(tmp_path)]
    before = count_failed_allocations()
    config = DEFAULTS | {"prompt_cache_mib": 64}
    plans, _ = await update(config, models, lambda: only_free(16))
    assert plans == [PLAN, PLAN]
    assert count_failed_allocations() > before


@pytest.mark.cards("L4")
def test_a_lack_of_memory_at_load_is_reported_as_such(llama_8b):
    with only_free(14.6):
        info = load_engine(llama_8b, **DEFAULTS, max_tokens=2048).info
    assert info.forward == "packed"
    assert "too little memory was free" in info.fallbacks[0]
    assert not any("failed" in fallback for fallback in info.fallbacks)


@pytest.mark.cards("L4")
def test_the_cache_survives_long_chats_and_recovers_from_a_lack_of_memory(llama_8b):
    engine = load_engine(llama_8b, **AS_SHIPPED)
    size = engine.prompt_stats.max_bytes
    before = count_failed_allocations()
    rewards(engine, unrelated(131_072, 131_071))
    assert count_failed_allocations() > before
    assert engine.prompt_stats.max_bytes == size
    engine.release_prefix_cache()
    with only_free(3):
        rewards(engine, FULL_BATCH)
    assert engine.prompt_stats.max_bytes < size
    for _ in range(RECOVERY_CALLS):
        engine.score([])
    assert engine.prompt_stats.max_bytes == size


@pytest.mark.cards("L4")
def test_sleep_frees_everything_and_waking_can_be_retried(llama_8b):
    engine = load_engine(llama_8b, **AS_SHIPPED, cuda_graph_rows=512)
    rewards(engine, FULL_BATCH)
    engine.sleep()
    assert torch.cuda.memory_reserved() == 0
    with only_free(10), pytest.raises(torch.OutOfMemoryError):
        engine.wake()
    engine.wake()
    assert engine.forward.graphs.sizes == (128, 256, 512)
    rewards(engine, FULL_BATCH)
