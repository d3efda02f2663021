"""Concurrent calls go out together, and each caller gets its own results or its own error."""

import asyncio

import pytest
from support.http import made_score

from cluster.errors import InvalidInput, NotReady, TooLong
from cluster.integrations.service import Coalescer
from cluster.types import Score

RAISED = {"refused": TooLong("the body"), "down": NotReady("nobody"), "broken": ZeroDivisionError()}


class Service:
    """Scores a text as its length, while `open`; keeps the sizes of its calls."""

    def __init__(self, is_open=True):
        self.sizes = []
        self.open = asyncio.Event()
        if is_open:
            self.open.set()

    async def ask(self, texts):
        self.sizes.append(len(texts))
        await self.open.wait()
        for text, error in RAISED.items():
            if text in texts:
                raise error
        return [InvalidInput("empty") if text == "" else made_score(len(text)) for text in texts]


def rewards(results):
    return [r.reward if isinstance(r, Score) else (r.code, r.item) for r in results]


async def turns(n):
    for _ in range(n):
        await asyncio.sleep(0)


async def test_calls_of_one_moment_are_one_body_each_with_its_own_results():
    service = Service()
    score = Coalescer(service.ask).score
    found = await asyncio.gather(*map(score, (["a", ""], [], ["abc"], ["", "ab"])))
    bad = "invalid_input"
    assert list(map(rewards, found)) == [[1, (bad, 1)], [], [3], [(bad, 0), 2]]
    assert service.sizes == [5]


async def test_what_comes_while_all_are_under_way_goes_out_together():
    service = Service(is_open=False)
    coalescer = Coalescer(service.ask, under_way=2, max_items=8)
    calls = []
    for n in range(1, 21):
        calls.append(asyncio.create_task(coalescer.score(["x" * n])))
        await turns(2)
    assert service.sizes == [1, 1]
    service.open.set()
    assert list(map(rewards, await asyncio.gather(*calls))) == [[n] for n in range(1, 21)]
    assert service.sizes == [1, 1, 8, 8, 2]


@pytest.mark.parametrize("text", ["refused", "down"])
async def test_an_error_of_one_call_is_not_that_of_its_neighbours(text):
    coalescer = Coalescer(Service().ask)
    calls = [coalescer.score(call) for call in (["a"], [text], ["ab"])]
    first, second, third = await asyncio.gather(*calls, return_exceptions=True)
    assert second is RAISED[text]
    assert isinstance(first, list)
    assert isinstance(third, list)
    assert [rewards(first), rewards(third)] == [[1], [2]]


async def test_an_unexpected_error_reaches_every_caller():
    calls = map(Coalescer(Service().ask).score, (["a"], ["broken"]))
    found = await asyncio.gather(*calls, return_exceptions=True)
    assert found == [RAISED["broken"]] * 2


async def test_a_cancelled_call_is_not_sent():
    service = Service(is_open=False)
    coalescer = Coalescer(service.ask, under_way=1)
    first = asyncio.create_task(coalescer.score(["a"]))
    await turns(2)
    gone, kept = (asyncio.create_task(coalescer.score([text])) for text in ("bb", "ccc"))
    await turns(1)
    gone.cancel()
    await turns(1)
    service.open.set()
    assert rewards([*await first, *await kept]) == [1, 3]
    assert service.sizes == [1, 1]
