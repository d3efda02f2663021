"""The memory of a replica on a trainer's GPU, as the emulated driver counts it."""

import ctypes
from dataclasses import replace
from unittest.mock import Mock

import pytest
import torch
from support.checkpoints import save_adapter
from support.emulated_gpu.full_size import (
    GIB,
    QWEN3_06B,
    get_variable,
    list_fallbacks,
    save_sparse_checkpoint,
)
from support.host_copies import list_copies
from support.scoring import group, load_engine, rewards, unrelated

from cluster import EngineConfig, Score
from cluster.engine.device.memory_limit import describe_footprint
from cluster.engine.startup.footprint import estimate_footprint_gib
from cluster.errors import ModelRefused
from cluster.lab.gpu_check.shared_gpu import check_limit
from cluster.serving.replica.coordinator import ReplicaCoordinator
from cluster.serving.replica.replica import Replica
from cluster.serving.replica.shared_gpus import SharedGpuFactory
from cluster.serving.state.sleeping import Sleep
from cluster.types import EncodedBatch

pytestmark = [pytest.mark.cards("H100"), pytest.mark.usefixtures("_unlimited")]
FSFAIRX = {"device": "cuda", "max_tokens": 8192}
BATCHES = (unrelated(*[512] * 32), unrelated(8192, 8192), group(1000, prompt=3900, response=12))


def used_gib():
    free, total = torch.cuda.mem_get_info()
    return (total - free - get_variable("foreign_bytes").value) / GIB


def leave_free(gib):
    get_variable("foreign_bytes").value += torch.cuda.mem_get_info()[0] - int(gib * GIB)


async def test_figure_the_footprint_is_final_and_survives_model_changes(llama_8b, tmp_path):
    second = save_sparse_checkpoint(tmp_path / "second")
    replica = Replica(EngineConfig(**FSFAIRX), SharedGpuFactory(), 600)
    await replica.reconfigure({"model": llama_8b})
    ready = used_gib()
    limit = (await replica.served()).engine.max_memory_gib
    leave_free(limit - ready)

    async def check(model, batches):
        n_failed = torch.cuda.memory_stats()["num_ooms"]
        for chats in batches:
            result = await replica.score(EncodedBatch.from_encodings(chats))
            assert all(isinstance(each, Score) for each in result.to_scores(chats))
            assert used_gib() == pytest.approx(ready, abs=0.07)
        assert torch.cuda.memory_stats()["num_ooms"] == n_failed
        info = await replica.info()
        assert info.model == model, info.load_error
        assert list_fallbacks(info) == [], info.load_error
        return info.load_error

    await check(llama_8b, BATCHES)

    await replica.reconfigure({"model": second})
    assert await check(second, BATCHES[:1]) is None

    for n_layers, cause in ((48, "its weights"), (40, "its load-time checks")):
        larger = save_sparse_checkpoint(tmp_path / str(n_layers), num_hidden_layers=n_layers)
        await replica.reconfigure({"model": larger})
        assert f"no room for {cause}. Raise" in await check(second, BATCHES[:1])

    peak = get_variable("peak_bytes").value / GIB
    cache = (await replica.prompt_cache()).max_bytes
    print(f"\nlimit {limit}, ready {ready:.2f}, peak {peak:.2f}, cache {cache / GIB:.2f} GiB")
    assert peak <= limit <= 19.5
    assert "lower it by 0.25" in describe_footprint(limit, torch.device("cuda"))


def test_figure_a_small_model_keeps_its_footprint_through_its_longest_chat_and_sleep(tmp_path):
    model = save_sparse_checkpoint(tmp_path, **QWEN3_06B)
    limit = estimate_footprint_gib(EngineConfig(model=model))
    engine = load_engine(model, device="cuda", max_memory_gib=limit)
    ready = used_gib()
    print(f"\nQwen3-0.6B: limit {limit}, ready {ready:.2f} GiB")

    rewards(engine, unrelated(40_960))
    assert used_gib() == pytest.approx(ready, abs=0.07)

    engine.sleep()
    leave_free(2)
    with pytest.raises(ModelRefused, match=r"only 2\.0 GiB .* Start the service before"):
        engine.wake()
    assert torch.cuda.memory_reserved() == 0

    leave_free(limit)
    engine.wake()
    assert used_gib() == pytest.approx(ready, abs=0.07)
    rewards(engine, BATCHES[0])
    assert get_variable("peak_bytes").value <= limit * GIB


@pytest.mark.parametrize(
    ("settings", "cause"),
    [({"max_tokens": 200_000}, "a chat of 200000"), ({"prompt_cache_mib": 4000}, "a full batch")],
)
def test_a_limit_that_is_too_small_fails_at_load(tmp_path, settings, cause):
    shapes = QWEN3_06B | {"num_hidden_layers": 2, "max_position_embeddings": 200_000}
    model = save_sparse_checkpoint(tmp_path, **shapes)
    settings = FSFAIRX | settings
    with pytest.raises(ModelRefused, match=rf"no room for {cause}.* engine.max_memory_gib to \d"):
        load_engine(model, max_memory_gib=3, **settings)
    assert torch.cuda.get_per_process_memory_fraction() == 1


@pytest.mark.parametrize(
    "setting",
    ["max_split_size_mb:64", "garbage_collection_threshold:0.6", "expandable_segments:True"],
)
def test_a_trainers_allocator_settings_do_not_change_the_footprint(tmp_path, setting):
    torch._C._accelerator_setAllocatorSettings(setting)  # as PYTORCH_CUDA_ALLOC_CONF does
    model = save_sparse_checkpoint(tmp_path, num_hidden_layers=2)
    engine = load_engine(model, max_memory_gib=6.5, **FSFAIRX)
    before = torch.cuda.memory_stats()
    for chats in BATCHES:
        rewards(engine, chats)
    after = torch.cuda.memory_stats()
    assert all(after[key] == before[key] for key in ("num_device_free", "num_ooms"))


def test_a_model_change_waits_for_memory_that_the_trainer_took(monkeypatch):
    def trainer_ends_its_update(_):
        get_variable("foreign_bytes").value = 0

    clock = Mock(**{"sleep.side_effect": trainer_ends_its_update})
    monkeypatch.setattr("cluster.serving.replica.shared_gpus.time", clock)
    factory = SharedGpuFactory()
    config = factory.fetch(EngineConfig(model="tiny"))
    factory(config).sleep(keep=False)
    leave_free(0.5)
    rewards(factory(config), unrelated(100))
    clock.sleep.assert_called_once()


@pytest.mark.parametrize(("uncounted_gib", "passes"), [(0, True), (1, False)])
def test_gpu_check_finds_memory_that_the_limit_does_not_count(uncounted_gib, passes):
    get_variable("foreign_bytes").value = (10 + uncounted_gib) * GIB
    assert check_limit(EngineConfig(model="tiny", device="cuda"), others_gib=10)[1] is passes


def test_eager_attention_finds_memory_for_its_many_small_tensors(tmp_path):
    model = save_sparse_checkpoint(tmp_path, **QWEN3_06B | {"num_hidden_layers": 2})
    config = EngineConfig(model=model, attention="eager", **FSFAIRX)
    assert check_limit(config, others_gib=0)[1]


def test_adapters_do_not_change_the_footprint(random_checkpoint, tmp_path):
    engine = load_engine(random_checkpoint, device="cuda", max_memory_gib=2.25)
    ready = used_gib()
    adapters = {"kind": str(save_adapter(tmp_path / "kind", random_checkpoint))}
    adapted = engine.with_adapters(replace(engine.config, adapters=adapters))
    assert used_gib() == pytest.approx(ready, abs=0.07)
    with pytest.raises(ModelRefused):
        adapted.with_adapters(replace(engine.config, adapters={"whole": str(random_checkpoint)}))
    assert used_gib() == pytest.approx(ready, abs=0.07)
    assert adapted.prompt_stats.max_bytes > GIB / 2


@pytest.fixture(scope="module")
def long_context(tmp_path_factory):
    """A model whose longest chat needs far more in Transformers' layers, and their adapter."""
    folder = tmp_path_factory.mktemp("long")
    shapes = {"num_hidden_layers": 2, "hidden_size": 256, "head_dim": 16}
    model = save_sparse_checkpoint(folder / "base", **shapes)
    adapter = save_adapter(
        folder / "kind", model, target_modules=["q_proj", "up_proj"], lora_bias=True
    )
    return {"model": model, "adapters": {"kind": str(adapter)}}


async def start_without_adapters(model, **settings):
    replica = Replica(EngineConfig(token_budget=2048, **settings), SharedGpuFactory(), 600)
    await replica.reconfigure({"model": model})
    return replica, (await replica.served()).engine.max_memory_gib


async def score_longest_chat(replica, adapter):
    chats = [replace(chat, adapter=adapter) for chat in unrelated(32_768)]
    [score] = (await replica.score(EncodedBatch.from_encodings(chats))).to_scores(chats)
    assert isinstance(score, Score), score


async def test_the_default_limit_grows_for_a_later_adapter_if_the_gpu_has_room(long_context):
    replica, first = await start_without_adapters(long_context["model"])
    ready = used_gib()
    leave_free(0.8)
    await replica.reconfigure(long_context)
    assert "too little free memory" in (await replica.info()).load_error
    assert used_gib() == pytest.approx(ready, abs=0.07)
    await score_longest_chat(replica, "")

    leave_free(20)
    await replica.reconfigure(long_context)
    assert (await replica.info()).load_error is None
    grown = (await replica.served()).engine
    assert first < grown.max_memory_gib < estimate_footprint_gib(grown)
    for adapter in ("kind", ""):
        await score_longest_chat(replica, adapter)
        assert used_gib() - ready == pytest.approx(grown.max_memory_gib - first, abs=0.07)
    await replica.reconfigure({"model": long_context["model"]})
    assert (await replica.served()).engine == replace(grown, adapters={})


async def test_an_explicit_limit_does_not_grow_for_an_adapter(long_context):
    limit = estimate_footprint_gib(EngineConfig(model=long_context["model"], token_budget=2048))
    replica, _ = await start_without_adapters(long_context["model"], max_memory_gib=limit)
    await replica.reconfigure(long_context)
    assert "Raise engine.max_memory_gib" in (await replica.info()).load_error
    assert get_variable("peak_bytes").value <= limit * GIB


def test_figure_a_model_holds_nothing_between_100_turns(llama_8b):
    context = used_gib()
    limit = estimate_footprint_gib(EngineConfig(model=llama_8b, **FSFAIRX))
    engine = load_engine(llama_8b, max_memory_gib=limit, **FSFAIRX)
    held = []
    for turn in range(100):
        rewards(engine, unrelated(500 + turn, 1000))
        engine.sleep()
        held.append(used_gib() - context)
        engine.wake()
    print(f"\nasleep: at most {max(held):.3f} GiB beyond the context of {context:.2f}")
    assert max(held) <= 0.1


async def test_a_replica_that_restarts_asleep_takes_nothing_and_reports_a_full_gpu(
    tmp_path, monkeypatch
):
    model = save_sparse_checkpoint(tmp_path, **QWEN3_06B | {"num_hidden_layers": 2})
    requested = Mock(return_value=Sleep(1))
    monkeypatch.setattr(ReplicaCoordinator, "read_sleep", requested)
    earlier_limit = Mock(get=lambda: 4.0)
    monkeypatch.setattr(
        f"{SharedGpuFactory.__module__}._find_limit_record", lambda _: earlier_limit
    )

    replica = Replica(EngineConfig(**FSFAIRX), SharedGpuFactory(), 600)
    await replica.reconfigure({"model": model})
    assert torch.cuda.memory_reserved() == 0

    requested.return_value = Sleep()
    leave_free(2)
    assert (
        "hold 4 GiB of its GPU (max_memory_gib), but only 2.0" in (await replica.follow()).problem
    )

    leave_free(4)
    assert (await replica.follow()).level == 0


def test_replicas_that_have_scored_other_chats_share_their_sleeping_weights(tmp_path, monkeypatch):
    model = save_sparse_checkpoint(tmp_path, **QWEN3_06B | {"num_hidden_layers": 2})
    size = (tmp_path / "model.safetensors").stat().st_size
    monkeypatch.setattr(
        "cluster.engine.device.host_memory.read_free_host_bytes", lambda _: 14 * size
    )
    monkeypatch.setattr("cluster.serving.replica.host_budget.get_lock_folder", lambda: tmp_path)
    config = EngineConfig(model=model, device="cuda", max_tokens=1024)
    engines = [SharedGpuFactory(8)(config) for _ in range(2)]
    rewards(engines[0], unrelated(1000, 30))
    pinned = torch.cuda.host_memory_stats()["active_bytes.current"]
    with monkeypatch.context() as patch:  # Without this, the emulator copies nothing.
        patch.setattr(
            ctypes.c_bool.in_dll(ctypes.CDLL("libcuda.so.1"), "emulated_values"), "value", True
        )
        for engine in engines:
            engine.sleep()
    assert len(list_copies()) == 1
    assert 8 * (torch.cuda.host_memory_stats()["active_bytes.current"] - pinned) < 0.01 * size
