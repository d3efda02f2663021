"""Merging of an async hook's calls. `test_isolation.py` checks it with a real service."""

import asyncio
from contextlib import nullcontext

import pytest
from support.http import made_score

from cluster.errors import InvalidInput, NotReady
from cluster.integrations.call_merger import MAX_ITEMS, MAX_WAIT_S, CallMerger
from cluster.lab.virtual_time import virtual_time


@pytest.fixture(autouse=True)
def _virtual_time():
    with virtual_time():
        yield


class Service:
    """Scores numbers as themselves, rejects negative ones, and raises an exception as it is."""

    def __init__(self):
        self.requests, self.n_pending, self.is_open = [], 0, asyncio.Event()
        self.is_open.set()
        self.merged = CallMerger(lambda: nullcontext(self)).score

    async def score(self, numbers, fields, **options):
        self.requests.append((numbers, options))
        return list(map(made_score, numbers))

    async def _prepare_and_stream(self, numbers, options):
        named = {n: getattr(options, n) for n in ("step", "phase", "rewards", "fields")}
        self.requests.append((numbers, {name: value for name, value in named.items() if value}))
        self.n_pending += len(numbers)
        try:
            await self.is_open.wait()
        finally:
            self.n_pending -= len(numbers)
        for i, n in enumerate(numbers):
            if isinstance(n, Exception):
                raise n
            yield i, InvalidInput(str(n), i) if n < 0 else made_score(n)


async def test_only_single_samples_with_equal_options_and_no_groups_are_merged():
    service = Service()
    kinds = [{"step": 1}, {"step": 2}, {"step": 2, "phase": "eval"}, {"rewards": ["a"]}, {}]
    calls = [service.merged([n], **options) for n in (1, 2) for options in kinds]
    calls += [service.merged([n], fields=[{"a": n}]) for n in (1, 2)]
    calls += [service.merged([n], groups=[0]) for n in (1, 2)]
    await asyncio.gather(*calls, service.merged([1, 2]))
    alone = [([1], {"groups": [0]}), ([2], {"groups": [0]}), ([1, 2], {})]
    merged = [([1, 2], options) for options in [*kinds, {"fields": [{"a": 1}, {"a": 2}]}]]
    assert service.requests == [*alone, *merged]


async def test_each_call_gets_its_own_error():
    service = Service()
    [score], [error] = await asyncio.gather(service.merged([1]), service.merged([-1]))
    assert (score, error.message, error.item) == (made_score(1), "-1", 0)
    calls = [service.merged([each]) for each in (1, TypeError(), 2)]
    results = await asyncio.gather(*calls, service.merged([2], fields=[]), return_exceptions=True)
    assert list(map(type, results)) == [list, TypeError, list, InvalidInput]
    assert sum(1 in numbers for numbers, _ in service.requests[1:]) == 1, "it had its result"


async def test_an_outage_is_waited_for_once():
    service, error = Service(), NotReady("gave up")
    calls = [service.merged([each]) for each in (1, error, 2)]
    assert await asyncio.gather(*calls, return_exceptions=True) == [[made_score(1)], error, error]
    assert len(service.requests) == 1


@pytest.mark.parametrize("n", [3, 20 * MAX_ITEMS])
async def test_a_backlog_reaches_a_busy_service_and_leaves_it_if_cancelled(n):
    service = Service()
    service.is_open.clear()
    first = asyncio.create_task(service.merged([0]))
    await asyncio.sleep(0.01)
    *others, last = [asyncio.create_task(service.merged([i + 1])) for i in range(n)]
    await asyncio.sleep(1)
    assert service.n_pending == 1 + n
    for call in (first, *others):
        call.cancel()
    await asyncio.sleep(1)
    assert service.n_pending == min(n, MAX_ITEMS)
    service.is_open.set()
    assert await last == [made_score(n)]


async def test_calls_that_trickle_in_during_a_cold_start_take_few_requests():
    service, calls = Service(), []
    service.is_open.clear()
    for n in range(3000):
        calls.append(asyncio.create_task(service.merged([n])))
        await asyncio.sleep(0.1)
        assert service.n_pending >= n - 10 * MAX_WAIT_S - 1
    assert len(service.requests) < 1000 / 8, "eight such workers stay below http.max_requests"
    service.is_open.set()
    await asyncio.gather(*calls)
