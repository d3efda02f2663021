"""Probes: one that hangs costs its own answer only, and many askers cost one probe."""

import asyncio

import pytest
from ray.exceptions import ActorDiedError

from cluster.errors import NotReady
from cluster.lab.virtual_time import hold_up
from cluster.serving.cached_call import CachedCall
from cluster.serving.probes import ModelProbe, every_answer
from cluster.serving.protocol import ServedModel

pytestmark = pytest.mark.usefixtures("virtual_time")

SERVED = ServedModel("its info", "its config")
NEVER = 1e9


class Result:
    def __init__(self, answer, delay_s=0.0):
        self.answer, self.delay_s = answer, delay_s

    async def get_async(self):
        for _ in range(10):  # an answer takes several turns of the asker's event loop
            await asyncio.sleep(self.delay_s / 10)
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer


class Handle:
    """known_s: until Serve says which replicas run."""

    def __init__(self, *results, known_s=0.0):
        self.results, self.known_s, self.n_broadcasts = results, known_s, 0

    def broadcast(self, method):
        self.n_broadcasts += 1
        return self

    async def _fetch_replica_results_async(self):
        return await asyncio.sleep(self.known_s, self.results)


async def test_a_replica_that_hangs_or_fails_costs_its_own_answer_only():
    handle = Handle(Result("a", NEVER), Result("b"), Result(ActorDiedError()), Result("c", 1))
    assert await every_answer(handle, "info") == [None, "b", None, "c"]
    assert await every_answer(Handle(known_s=NEVER), "info") == [None], "nobody knows who runs"
    assert await every_answer(Handle(), "info") == []


async def test_readiness_needs_one_answer_and_is_looked_for_again_where_there_was_none():
    handle = Handle(Result(SERVED, NEVER))
    probe = ModelProbe(handle, fresh_s=0.0, timeout_s=3600)
    with pytest.raises(NotReady):
        await probe.info()
    handle.results = [Result(SERVED, NEVER), Result(ActorDiedError()), Result(SERVED, 1)]
    assert await asyncio.wait_for(probe.info(), 30) == SERVED.info


async def test_many_askers_cost_one_probe_and_none_of_them_can_cancel_it():
    handle = Handle(Result(SERVED, 0.02))
    probe = ModelProbe(handle, fresh_s=3600)
    first, *others = [asyncio.create_task(probe.info()) for _ in range(50)]
    await asyncio.sleep(0.01)
    first.cancel()
    assert set(await asyncio.gather(*others)) == {await probe.info()} == {SERVED.info}
    assert handle.n_broadcasts == 1


async def test_who_has_changed_something_is_not_answered_by_a_call_that_began_before():
    state = "old"
    call = CachedCall(lambda: asyncio.sleep(5, result=state), 0.0)
    call.start()
    await asyncio.sleep(1)
    state = "new"
    assert await asyncio.gather(call.get(), call.get_fresh(), call.get_fresh()) == [
        "old",
        "new",
        "new",
    ]


async def test_the_time_in_which_the_asker_itself_is_held_up_is_no_silence():
    async def be_held_up():
        while True:
            hold_up(3600)
            await asyncio.sleep(0)

    burst = asyncio.create_task(be_held_up())
    handle = Handle(Result(SERVED))
    assert await ModelProbe(handle).info() == SERVED.info
    assert await every_answer(handle, "served") == [SERVED]
    with pytest.raises(NotReady):
        await ModelProbe(Handle(Result(SERVED, NEVER))).info()
    burst.cancel()
