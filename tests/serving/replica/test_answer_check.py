"""The known-answer check of a replica, with a real engine and without Ray."""

import asyncio
import copy
import itertools
import math
import socket
import time
from contextlib import suppress
from dataclasses import replace
from unittest.mock import Mock

import pytest
import torch
from support.bad_gpu import LoneReplica
from support.checkpoints import save_adapter
from support.heads import PLAIN, save_family
from support.scoring import forwards, load_engine, rewards, unrelated

from cluster.engine.device.known_answers import compute_limit
from cluster.engine.engine import Engine
from cluster.errors import NotFinite
from cluster.lab.chaos.damage import scale_weight
from cluster.serving.protocol import Loading, Suspect
from cluster.serving.replica import answer_check, fault_report
from cluster.serving.replica.coordinator import ReplicaCoordinator

SAMPLES = unrelated(20, 30)
NORM = "model.norm.weight"
CUDNN_ERROR = RuntimeError("cuDNN error: CUDNN_STATUS_EXECUTION_FAILED")


def copy_engine(engine):
    """Return an engine on the same weights, whose forward pass a test may replace."""
    other = copy.copy(engine)
    other.forward = copy.copy(engine.forward)
    return other


@pytest.fixture(scope="module")
def loaded(smallest_checkpoint):
    return load_engine(smallest_checkpoint, dtype="float32", max_tokens=128)


@pytest.fixture
def make(loaded, smallest_checkpoint, monkeypatch):
    """Return a function that makes a replica. To save time, all share the weights of `loaded`."""
    weights = copy.deepcopy(loaded.model.module.state_dict())

    def make(load=lambda _: copy_engine(loaded), **options):
        return LoneReplica(monkeypatch, smallest_checkpoint, load, **options)

    monkeypatch.setattr("gc.collect", int)
    yield make
    loaded.model.module.load_state_dict(weights)
    loaded.prefix_cache.clear()


@pytest.fixture
def lone(make):
    return asyncio.run(make().start())


async def assert_faulty(lone, reason):
    with pytest.raises(Loading, match=reason):
        await lone.score(SAMPLES)
    with pytest.raises(RuntimeError, match=f"{reason}.*last good check.*cannot be recalled"):
        await lone.replica.check_health()


async def assert_healthy(lone):
    result = await lone.score(SAMPLES)
    assert not result.errors
    await lone.replica.check_health()


async def test_a_replica_that_returns_nan_rejects_the_batch(lone):
    scale_weight(lone.engine, math.nan)

    await assert_faulty(lone, "returned NaN")


async def test_a_replica_that_raises_rejects_the_batch_and_never_recovers(lone):
    lone.engine.forward.compute_rewards = Mock(side_effect=CUDNN_ERROR)
    await assert_faulty(lone, "raised RuntimeError")

    del lone.engine.forward.compute_rewards
    await lone.nap()
    await assert_faulty(lone, "raised RuntimeError")


@pytest.mark.parametrize("level", [1, 2])
async def test_an_error_of_one_percent_after_sleep_is_found_before_a_batch(lone, level):
    await lone.set_level(level)
    scale_weight(lone.engine, 1.01)
    await lone.set_level(0)

    await assert_faulty(lone, "was off by")


@pytest.mark.parametrize("changed", ["revision", "encoder", "execution_plan", "hardware"])
async def test_a_reload_that_may_compute_differently_gets_new_answers(lone, changed):
    other = copy_engine(lone.engine)
    other.info = replace(other.info, **{changed: "other"})
    lone.load = lambda _: other

    await lone.set_level(2)
    scale_weight(other, -1)
    await lone.set_level(0)

    await assert_healthy(lone)


@pytest.mark.parametrize("level", [0, 1])
async def test_an_update_does_not_hide_earlier_damage(lone, level):
    await lone.set_level(level)
    scale_weight(lone.engine, -1)

    await lone.update({"score.weight": torch.ones(lone.engine.shapes["score.weight"])}, "v2")
    await lone.set_level(0)

    await assert_faulty(lone, "was off by")


async def test_weights_that_were_sent_as_nan_restart_nothing(lone):
    ones = torch.ones(lone.engine.shapes[NORM])

    await lone.update({NORM: ones * math.nan}, "nan")
    result = await lone.score(SAMPLES)
    assert [type(item) for item in result.to_items()] == [NotFinite] * len(SAMPLES)

    await lone.update({NORM: ones}, "mended")
    await assert_healthy(lone)


async def test_a_sample_that_gives_nan_costs_only_itself(lone):
    rare_token = 4000
    [bad] = unrelated(10)
    bad.input_ids[0] = rare_token
    lone.engine.model.module.get_input_embeddings().weight[rare_token] = math.nan

    result = await lone.score([bad, *SAMPLES])

    assert list(result.errors) == [0]
    await assert_healthy(lone)


async def test_a_busy_replica_is_checked_once_a_minute(lone, monkeypatch):
    scale_weight(lone.engine, -1)
    await assert_healthy(lone)

    clock = Mock(time=time.time, monotonic=lambda: time.monotonic() + 60)
    monkeypatch.setattr(answer_check, "time", clock)

    await assert_faulty(lone, "was off by")


async def test_the_check_changes_no_statistics_and_caches_nothing(lone):
    await lone.set_level(1)
    before = await lone.replica.prompt_cache()

    with forwards(lone.engine) as batches:
        await lone.set_level(0)

    assert batches
    assert await lone.replica.prompt_cache() == before


async def test_the_check_uses_no_cached_token(lone):
    rewards(lone.engine, lone.engine.list_answer_sources()[""].chats)

    with forwards(lone.engine) as batches:
        await lone.update({}, "v2")

    assert {batch.n_cached for batch in batches} == {0}


async def test_failures_that_are_not_in_a_row_replace_nothing(lone):
    def fail_once(*_):
        del lone.engine.forward.compute_rewards
        raise CUDNN_ERROR

    for _ in range(3):
        lone.engine.forward.compute_rewards = fail_once
        await lone.nap()

    await assert_healthy(lone)


@pytest.mark.parametrize(
    "error",
    [
        torch.OutOfMemoryError(),
        RuntimeError("Triton Error [CUDA]: out of memory"),
        RuntimeError("cuDNN error: CUDNN_STATUS_ALLOC_FAILED"),
    ],
)
async def test_a_check_that_lacks_memory_is_repeated_before_the_next_batch(lone, error):
    lone.engine.forward.compute_rewards = Mock(side_effect=error)
    scale_weight(lone.engine, -1)
    await lone.nap()
    await lone.nap()
    await lone.replica.check_health()

    del lone.engine.forward.compute_rewards

    await assert_faulty(lone, "was off by")


async def test_a_replica_without_memory_says_so_and_stays(lone):
    lone.engine.forward.compute_rewards = Mock(side_effect=torch.OutOfMemoryError)
    result = await lone.score(SAMPLES)
    assert result.lacks_memory

    del lone.engine.forward.compute_rewards
    await assert_healthy(lone)


async def test_a_model_whose_outputs_always_vary_is_not_checked(make, loaded):
    noisy = copy_engine(loaded)
    counter = itertools.count()
    noisy.forward.compute_rewards = lambda batch, _=None: torch.tensor(
        [float(next(counter))] * len(batch)
    )
    lone = await make(lambda _: noisy).start()

    await lone.nap()

    await assert_healthy(lone)


def start_with_noise(make, loaded, shares_at_load):
    """Start a replica whose runs at load are off by these shares of the limit."""
    limit = compute_limit("float32", [1.0])
    shares = iter(shares_at_load)
    noisy = copy_engine(loaded)
    noisy.forward.compute_rewards = lambda batch, _=None: torch.tensor(
        [1 + next(shares, 0) * limit] * len(batch)
    )
    return make(lambda _: noisy).start()


def return_always(engine, output):
    engine.forward.compute_rewards = lambda batch, _=None: torch.tensor([output] * len(batch))


@pytest.mark.parametrize("shares", [[0, 0.2], [0, 0, 0, 0.2], [0, 5]], ids=str)
async def test_kernels_that_do_not_repeat_get_no_replica_replaced(make, loaded, caplog, shares):
    lone = await start_with_noise(make, loaded, shares)

    return_always(lone.engine, 1.1)
    await lone.nap()

    await lone.replica.check_health()
    [warning] = await lone.replica.check_warnings()
    assert "only for errors and non-finite outputs" in warning
    assert warning in caplog.text


@pytest.mark.parametrize("reason", ["returned NaN", "raised RuntimeError"])
async def test_kernels_that_do_not_repeat_are_still_checked_for_faults(make, loaded, reason):
    lone = await start_with_noise(make, loaded, [0, 5])

    return_always(lone.engine, math.nan)
    if reason == "raised RuntimeError":
        lone.engine.forward.compute_rewards = Mock(side_effect=CUDNN_ERROR)
    await lone.nap()

    await assert_faulty(lone, reason)


@pytest.mark.parametrize("n_good_runs", [2, 4])
async def test_a_fault_that_begins_after_a_good_repeat_is_found(make, loaded, n_good_runs):
    lone = await start_with_noise(make, loaded, [0] * n_good_runs + [math.nan] * 100)

    await lone.nap()

    await assert_faulty(lone, "returned NaN")


async def test_slight_noise_keeps_the_whole_check(make, loaded):
    lone = await start_with_noise(make, loaded, [0, 0.05])

    return_always(lone.engine, 1.1)
    await lone.nap()

    assert await lone.replica.check_warnings() == []
    await assert_faulty(lone, "was off by")


@pytest.mark.parametrize("is_alone", [False, True])
async def test_a_batch_that_breaks_a_replica_counts_only_after_a_good_check(lone, is_alone):
    def break_device(_):
        lone.engine.forward.compute_rewards = Mock(side_effect=CUDNN_ERROR)
        raise CUDNN_ERROR

    lone.engine.start_scoring = break_device
    hold = await lone.replica.hold() if is_alone else None

    with pytest.raises(RuntimeError if is_alone else Loading) as raised:
        await lone.score(SAMPLES, hold)

    assert is_alone or isinstance(raised.value, Suspect)


@pytest.mark.parametrize("reason", ["setting", "own backend"])
async def test_without_the_check_a_backend_gets_no_other_input(make, loaded, reason):
    engine = copy_engine(loaded)
    if reason == "own backend":
        engine.__class__ = type("Own", (Engine,), {})

    with forwards(engine) as batches:
        lone = await make(lambda _: engine, check=reason != "setting").start()
        await lone.nap()

    assert not batches


async def test_the_message_names_the_node_and_the_gpus(make, loaded, monkeypatch):
    engine = copy_engine(loaded)
    engine.info = replace(engine.info, device="cuda:0")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "6,7")
    lone = await make(lambda _: engine).start()

    scale_weight(engine, -1)
    await lone.nap()

    with pytest.raises(RuntimeError, match=f"node {socket.gethostname()}, GPU 6,7"):
        await lone.replica.check_health()


@pytest.mark.usefixtures("virtual_time")
@pytest.mark.parametrize(("n_earlier", "backoff_s"), [(1, 15), (3, 60), (20, 240)])
async def test_repeated_replacements_on_a_device_back_off(make, monkeypatch, n_earlier, backoff_s):
    def record_fault(_, fault):
        earlier = replace(fault, failed_at=fault.failed_at - 600)
        unrelated_faults = [replace(earlier, gpus=("5",)), replace(earlier, failed_at=0)]
        return [*unrelated_faults, *[earlier] * n_earlier, fault]

    monkeypatch.setattr(ReplicaCoordinator, "record_fault", record_fault)
    lone = await make().start()
    scale_weight(lone.engine, -1)
    await lone.nap()

    await asyncio.sleep(backoff_s - 1)
    await lone.replica.check_health()

    await asyncio.sleep(2)
    await assert_faulty(lone, "was off by")


@pytest.mark.parametrize("method", ["sleep", "wake", "load_weights"])
async def test_a_faulty_replica_that_cannot_follow_is_replaced_at_once(lone, monkeypatch, method):
    monkeypatch.setattr(fault_report, "_compute_backoff_s", Mock(return_value=240))
    scale_weight(lone.engine, -1)
    await lone.nap()
    setattr(lone.engine, method, Mock(side_effect=CUDNN_ERROR))

    with suppress(RuntimeError):
        await lone.nap()
        await lone.update({}, "v2")

    # Any response would fail the trainer's call, or confirm a sleep that has freed no memory.
    with pytest.raises(RuntimeError, match="was off by"):
        await lone.replica.follow()
    with pytest.raises(RuntimeError, match="was off by"):
        await lone.replica.check_health()


@pytest.mark.thorough
async def test_damage_to_one_adapter_is_found(smallest_checkpoint, tmp_path, monkeypatch):
    save_adapter(tmp_path, smallest_checkpoint)
    settings = {"adapters": {"tone": str(tmp_path)}, "dtype": "float32"}
    lone = await LoneReplica(monkeypatch, smallest_checkpoint, **settings).start()

    for name, weight in lone.engine.adapters["tone"].model.module.state_dict().items():
        if "lora_B" in name:
            weight.mul_(-10)
    await lone.nap()

    await assert_faulty(lone, "adapter 'tone' was off by")


@pytest.mark.thorough
async def test_a_judge_is_checked_before_its_softmax(random_checkpoint, tmp_path, monkeypatch):
    folder = save_family(tmp_path / "judge", random_checkpoint, PLAIN)
    lone = await LoneReplica(monkeypatch, folder, head="judge", dtype="float32").start()
    await lone.nap()
    await assert_healthy(lone)

    for label_rows in lone.engine.model.custom_head.parameters():
        label_rows.add_(1)  # This moves all logits alike, and so changes no probability.
    await lone.nap()

    await assert_faulty(lone, "was off by")


@pytest.mark.slow
async def test_damage_to_one_tensor_parallel_rank_is_found(random_checkpoint, monkeypatch):
    settings = {"tensor_parallel": 2, "dtype": "float32"}
    lone = await LoneReplica(monkeypatch, random_checkpoint, **settings).start()
    await lone.nap(level=2)
    await assert_healthy(lone)

    for shard in lone.engine.model.module.model.layers[0].mlp.parameters():
        shard.mul_(math.nan)

    await assert_faulty(lone, "returned NaN")
    await lone.set_level(2)
