"""The limit on a backend's requests, against simulated sandboxes. Time is virtual."""

import asyncio
import random
import time
from collections import deque

import pytest

from cluster.lab.virtual_time import virtual_time
from cluster.rewards.capacity import Capacity

TIMEOUT_S = 10


def run_step(n, cores, takes_s):
    """Return the time, the runs, the samples that timed out for good, and the limits."""

    async def step():
        capacity = Capacity(64, 64, TIMEOUT_S)
        sandbox = asyncio.Semaphore(cores)
        queue = deque(range(n))
        running = set()
        programs = []
        given_up = []
        limits = []
        began = time.monotonic()

        async def execute(i):
            async with sandbox:
                await asyncio.sleep(takes_s(i, time.monotonic() - began))

        async def call(i):
            ticket = capacity.note_sent(len(running))
            programs.append(asyncio.create_task(execute(i)))  # It goes on after a timeout.
            done, _ = await asyncio.wait(programs[-1:], timeout=TIMEOUT_S)
            if done:
                capacity.note_success(ticket, bool(queue))
            elif capacity.note_timeout(ticket):
                queue.appendleft(i)
            else:
                given_up.append(i)
            limits.append(capacity.limit)

        while queue or running:
            while queue and len(running) < capacity.limit:
                running.add(asyncio.create_task(call(queue.popleft())))
            done, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            running -= done
        return time.monotonic() - began, len(programs), given_up, limits

    with virtual_time():
        return asyncio.run(step())


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("cores", "n"), [(8, 256), (8, 2000), (4, 500)])
def test_a_small_sandbox_stays_busy_and_runs_few_programs_twice(cores, n, seed):
    draw = random.Random(seed)
    seconds, n_runs, given_up, _ = run_step(n, cores, lambda *_: draw.uniform(1.5, 2.5))
    assert seconds < 1.6 * n * 2 / cores
    assert n_runs < 1.3 * n
    assert len(given_up) < n / 50


@pytest.mark.parametrize("seconds", [0.1, 8])
def test_samples_that_hang_under_any_load_do_not_lower_the_limit(seconds):
    hanging = sorted(random.Random(0).sample(range(900), 20))
    _, n_runs, given_up, limits = run_step(1000, 1000, lambda i, _: 99 if i in hanging else seconds)
    assert n_runs == 1000
    assert sorted(given_up) == hanging
    assert set(limits) == {64}


def test_neighbouring_samples_that_hang_do_not_lower_the_limit():
    _, n_runs, _, limits = run_step(1000, 1000, lambda i, _: 99 if 100 <= i % 256 < 108 else 6)
    assert n_runs == 1000
    assert set(limits) == {64}


def test_a_few_samples_that_all_hang_do_not_lower_the_limit():
    _, n_runs, _, limits = run_step(8, 1000, lambda *_: 99)
    assert n_runs == 8
    assert set(limits) == {64}


@pytest.mark.parametrize(("seconds", "n"), [(1, 1000), (8, 13_000)])
def test_the_limit_grows_back_after_an_outage_and_never_beyond_the_maximum(seconds, n):
    *_, limits = run_step(n, 1000, lambda _, now: 99 if now < 60 else seconds)
    assert min(limits) == 2
    assert limits[-1] == 64
    assert max(limits) == 64


def test_the_limit_returns_if_nothing_succeeds_at_the_minimum():
    capacity = Capacity(64, 64, TIMEOUT_S)
    limits = []
    for _ in range(40):
        tickets = [capacity.note_sent(capacity.limit) for _ in range(capacity.limit)]
        for ticket in tickets:
            capacity.note_timeout(ticket)
        limits.append(capacity.limit)
    assert limits.count(2) >= 32, "the backend needs time for the abandoned requests"
    assert 64 in limits[limits.index(2) :]


@pytest.mark.parametrize(("failure", "limit"), [("note_rejection", 42), ("note_timeout", 8)])
def test_waiting_raises_only_a_limit_that_rejections_have_lowered(failure, limit):
    async def wait():
        capacity = Capacity(64, 64, TIMEOUT_S)
        tickets = [capacity.note_sent(64) for _ in range(64)]
        for ticket in tickets:
            getattr(capacity, failure)(ticket)
        for _ in range(42):
            await asyncio.sleep(0.25)
            capacity.note_waiting()
        return capacity.limit

    with virtual_time():
        assert asyncio.run(wait()) == limit


def test_slow_rejections_halve_the_limit_only_once():
    async def reject():
        capacity = Capacity(64, 64, TIMEOUT_S)
        for _ in range(10):
            tickets = [capacity.note_sent(capacity.limit) for _ in range(capacity.limit)]
            for _ in range(3):
                await asyncio.sleep(1)
                capacity.note_waiting()
            for ticket in tickets:
                capacity.note_rejection(ticket)
        return capacity.limit

    with virtual_time():
        assert asyncio.run(reject()) == 32


@pytest.mark.parametrize("seconds", [(4.5, 5.5), (4, 8), (8, 8)])
def test_a_backend_that_is_slow_under_any_load_regains_the_limit_within_a_step(seconds):
    draw = random.Random(0)

    *_, limits = run_step(512, 1000, lambda _, now: 99 if now < 30 else draw.uniform(*seconds))

    assert min(limits) == 2
    assert limits[-1] == 64


def test_longer_replies_alone_do_not_lower_the_limit():
    *_, limits = run_step(3000, 1000, lambda i, _: 0.1 if i < 1000 else 9)

    assert set(limits) == {64}


@pytest.mark.parametrize(("cores", "seconds"), [(2, 4), (8, 5), (16, 6)])
def test_a_slow_and_full_sandbox_is_not_overloaded_again_and_again(cores, seconds):
    draw = random.Random(0)

    _, n_runs, _, _ = run_step(500, cores, lambda *_: seconds + draw.uniform(-1, 1))

    assert n_runs < 1.3 * 500
