"""Merging of an async hook's calls to the client actor."""

import asyncio

import pytest
from support.http import made_score

from cluster.errors import DeadlineExceeded, InvalidInput, RevisionChanged
from cluster.integrations import call_merger
from cluster.integrations.call_merger import MAX_ITEMS, CallMerger


class Service:
    """Scores numbers as themselves, rejects negative ones, and raises TypeError for None."""

    def __init__(self):
        self.requests, self.n_pending, self.is_open = [], 0, asyncio.Event()
        self.is_open.set()
        self.score = CallMerger(self._score).score

    async def _score(self, numbers, **options):
        self.requests.append((numbers, {k: v for k, v in options.items() if v is not None}))
        self.n_pending += len(numbers)
        try:
            await self.is_open.wait()
        finally:
            self.n_pending -= len(numbers)
        return [InvalidInput(str(n), i) if n < 0 else made_score(n) for i, n in enumerate(numbers)]

    async def wait_for_pending(self, n):
        async with asyncio.timeout(120):
            while self.n_pending != n:
                await asyncio.sleep(0.001)


async def test_only_calls_with_equal_options_and_no_groups_are_merged():
    service = Service()
    kinds = [{"step": 1}, {"step": 2}, {"step": 2, "phase": "eval"}, {"rewards": ["a"]}, {}]
    calls = [service.score([n], **options) for n in (1, 2) for options in kinds]
    calls += [service.score([n], fields=[{"a": n}]) for n in (1, 2)]
    calls += [service.score([n], groups=[0]) for n in (1, 2)]
    await asyncio.gather(*calls)
    merged = [([1, 2], options) for options in [*kinds, {"fields": [{"a": 1}, {"a": 2}]}]]
    assert service.requests == [([1], {"groups": [0]}), ([2], {"groups": [0]}), *merged]


async def test_each_call_gets_its_own_error():
    service = Service()
    [score], [error] = await asyncio.gather(service.score([1]), service.score([-1]))
    assert (score, error.message, error.item) == (made_score(1), "-1", 0)
    calls = service.score([1]), service.score([None]), service.score([2], fields=[])
    results = await asyncio.gather(*calls, return_exceptions=True)
    assert list(map(type, results)) == [list, TypeError, InvalidInput]


async def test_single_samples_do_not_fail_for_lack_of_a_common_revision():
    async def score(numbers, fields):
        return [RevisionChanged("") if i else made_score(n) for i, n in enumerate(numbers)]

    results = await asyncio.gather(*map(CallMerger(score).score, [[1], [2]]))
    assert results == [[made_score(1)], [made_score(2)]]


async def test_a_stalled_reward_fails_only_the_samples_that_are_routed_to_it():
    async def score(numbers, fields, deadline_s=None):
        error = DeadlineExceeded("late" if deadline_s else "the judge has stalled")
        return [error if {"task": "chat"} in fields else made_score(n) for n in numbers]

    merger = CallMerger(score)
    calls = [merger.score([1], [{"task": task}]) for task in ("math", "chat")]
    [math], [chat] = await asyncio.gather(*calls)
    assert (math, chat.message) == (made_score(1), "the judge has stalled")


@pytest.mark.parametrize(("n", "max_wait_s"), [(3, 0.01), (20 * MAX_ITEMS, 3600)])
async def test_a_backlog_reaches_a_busy_service_and_leaves_it_if_cancelled(
    monkeypatch, n, max_wait_s
):
    monkeypatch.setattr(call_merger, "MAX_WAIT_S", max_wait_s)
    service = Service()
    service.is_open.clear()
    first = asyncio.create_task(service.score([0]))
    await service.wait_for_pending(1)
    *others, last = [asyncio.create_task(service.score([i + 1])) for i in range(n)]
    await service.wait_for_pending(1 + n)
    for call in (first, *others):
        call.cancel()
    await service.wait_for_pending(min(n, MAX_ITEMS))
    service.is_open.set()
    assert await last == [made_score(n)]
