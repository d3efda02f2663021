"""A replica launches a batch while its device runs the one before. A CPU stands in for the GPU."""

import asyncio
import math
import threading
from dataclasses import replace

import pytest
from support.bad_gpu import LoneReplica
from support.scoring import forwards, rewards, unrelated

from cluster.engine.device.transfers import Download
from cluster.engine.engine import Engine
from cluster.lab.chaos.damage import scale_weight
from cluster.serving.protocol import Suspect

FIRST, SECOND = ([chat] for chat in unrelated(20, 30))


@pytest.fixture
def lone(monkeypatch, smallest_checkpoint):
    return asyncio.run(LoneReplica(monkeypatch, smallest_checkpoint).start())


@pytest.fixture
def device_done(lone, monkeypatch):
    """Make batches run until the returned event is set."""
    done = threading.Event()
    monkeypatch.setattr(Download, "is_asynchronous", True)
    monkeypatch.setattr(Download, "ends_soon", lambda _: done.is_set())
    monkeypatch.setattr(Download, "wait", lambda _: done.wait(60))
    yield done
    done.set()


async def launch_both(lone):
    with forwards(lone.engine) as batches:
        calls = [asyncio.create_task(lone.score(chats)) for chats in (FIRST, SECOND)]
        async with asyncio.timeout(30):
            while len(batches) < 2:
                await asyncio.sleep(0.01)
    return calls


async def test_the_second_batch_starts_before_the_first_ends_and_sleep_waits(lone, device_done):
    calls = await launch_both(lone)
    falling_asleep = asyncio.create_task(lone.set_level(1))
    await asyncio.sleep(0.05)
    assert not any(each.done() for each in (*calls, falling_asleep))

    device_done.set()
    results = await asyncio.gather(*calls)
    await falling_asleep
    await lone.set_level(0)

    assert [each.rewards_N[0] for each in results] == rewards(lone.engine, FIRST + SECOND)
    assert [each.computed_tokens for each in results] == [20, 30]


async def test_a_device_that_keeps_up_with_its_host_delays_no_result(
    lone, device_done, monkeypatch
):
    def note(name, original):
        return lambda *args: events.append(name) or original(*args)

    device_done.set()
    events = []
    forward = lone.engine.forward
    monkeypatch.setattr(forward, "compute_rewards", note("launch", forward.compute_rewards))
    monkeypatch.setattr(Download, "read", note("read", Download.read))
    await asyncio.gather(lone.score(FIRST), lone.score(SECOND))
    assert events == ["launch", "read", "launch", "read"]


async def test_a_device_that_hangs_fails_the_health_check(lone, device_done, monkeypatch):
    calls = await launch_both(lone)
    monkeypatch.setattr(lone.replica, "_stuck_after_s", 0.0)
    await asyncio.sleep(0.05)
    with pytest.raises(RuntimeError, match="stuck"):
        await lone.replica.check_health()
    device_done.set()
    await asyncio.gather(*calls)
    await lone.replica.check_health()


async def test_no_running_batch_is_delivered_after_a_failed_check(lone, device_done):
    calls = await launch_both(lone)
    await lone.replica._device.run(scale_weight, lone.engine, math.nan)
    lone.replica._check._due_at = -math.inf
    device_done.set()
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert [type(each) for each in results] == [Suspect, Suspect]


async def test_a_subclass_of_the_engine_gets_its_own_score_called(monkeypatch, smallest_checkpoint):
    class Doubling(Engine):
        def score(self, encodings):
            return [replace(each, reward=2 * each.reward) for each in super().score(encodings)]

    lone = await LoneReplica(monkeypatch, smallest_checkpoint, Doubling.load).start()
    assert (await lone.score(FIRST)).rewards_N.tolist() == rewards(lone.engine, FIRST)
