"""Partial results by ordinary calls: each part arrives once and early, whatever the polls do."""

import asyncio
import time
from contextlib import aclosing
from functools import partial
from types import SimpleNamespace

import pytest
from ray.exceptions import ActorUnavailableError

from cluster.calls.retry import is_retryable
from cluster.errors import DeadlineExceeded
from cluster.serving.polled_parts import PolledParts
from cluster.serving.protocol import NotBegun
from cluster.serving.scoring.part_fetcher import fetch_parts

pytestmark = pytest.mark.usefixtures("virtual_time")


class Deployment(PolledParts):
    """Yields each byte of a message after as many seconds as its value."""

    def __init__(self):
        self.n_running = 0

    async def stream(self, message):
        self.n_running += 1
        try:
            for seconds in message:
                await asyncio.sleep(seconds)
                yield bytes([seconds])
        finally:
            self.n_running -= 1


def make_handle(deployment, **replaced):
    """Like Serve's, its calls start at once and can be cancelled."""

    def start(method, *args):
        return asyncio.create_task(method(*args))

    methods = {"collect_parts": deployment.collect_parts, "poll_parts": deployment.poll_parts}
    remotes = {
        name: SimpleNamespace(remote=partial(start, method))
        for name, method in (methods | replaced).items()
    }
    return SimpleNamespace(app_name="polled", deployment_name="Deployment", **remotes)


def raising(error):
    async def fail(*_):
        raise error

    return fail


async def list_arrivals(handle, pauses_s, deadline=None):
    began = time.monotonic()
    parts = fetch_parts(handle, "stream", bytes(pauses_s), deadline)
    return [(part[0], round(time.monotonic() - began)) async for part in parts]


async def test_no_part_waits_for_a_later_one():
    arrivals = await list_arrivals(make_handle(Deployment()), [0, 5, 0, 60, 1])

    assert arrivals == [(0, 0), (5, 5), (0, 5), (60, 65), (1, 66)]


async def test_a_quick_call_needs_no_poll():
    polls = []
    handle = make_handle(Deployment(), poll_parts=lambda *args: polls.append(args))

    assert await list_arrivals(handle, [0, 0]) == [(0, 0), (0, 0)]
    assert not polls


@pytest.mark.parametrize(
    "poll",
    [
        raising(NotBegun("the replica is draining")),
        raising(ActorUnavailableError("cut off", None)),
        raising(asyncio.CancelledError()),
        lambda *_: asyncio.Event().wait(),
    ],
)
async def test_polls_that_fail_only_delay_the_parts(poll):
    handle = make_handle(Deployment(), poll_parts=poll)

    assert await list_arrivals(handle, [1, 2, 3]) == [(1, 6), (2, 6), (3, 6)]


async def test_closing_or_a_deadline_ends_the_work():
    deployment = Deployment()
    handle = make_handle(deployment)

    async with aclosing(fetch_parts(handle, "stream", bytes([1, 200]), None)) as parts:
        assert await anext(parts) == bytes([1])
    with pytest.raises(DeadlineExceeded):
        await list_arrivals(handle, [200], deadline=time.monotonic() + 5)
    await asyncio.sleep(1)

    assert deployment.n_running == 0


async def test_a_replica_that_has_just_stopped_may_be_retried():
    handle = make_handle(Deployment(), collect_parts=raising(NotBegun("stopped")))

    with pytest.raises(Exception, match="stopped before") as raised:
        await list_arrivals(handle, [0])

    assert is_retryable(raised.value)
