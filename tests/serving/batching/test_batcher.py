"""What a call gets from the batcher over scripted replicas; over real ones: test_failures."""

from __future__ import annotations

import asyncio
from asyncio import create_task as start

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.replicas import Replicas, after, ask, batcher, question, shown, until

from cluster.errors import InvalidInput, NotFinite, Overloaded
from cluster.serving.batching import batcher as module
from cluster.serving.batching.scheduler import JOINED_FOR_S
from cluster.serving.calls import Deadline
from cluster.serving.protocol import Source

pytestmark = pytest.mark.usefixtures("virtual_time")


@pytest.fixture
def replicas():
    return Replicas()


async def filled(replicas, **scheduler):
    """A batcher, and the calls of two batches that are on its one replica, which has room for no
    third and does not answer before `opened` is set."""
    replicas.opened.clear()
    service = batcher(replicas, **scheduler)
    calls = []
    for i in range(2):
        calls.append(start(ask(service, *range(4 * i, 4 * i + 4))))
        await until(lambda n=i: len(replicas.batches) > n)
    return service, asyncio.gather(*calls)


async def test_a_call_is_answered_in_order_within_the_token_budget(replicas):
    assert await ask(batcher(replicas), *range(10)) == list(range(10))
    assert max(map(len, replicas.batches)) == 4, "eight tokens, two a sequence"
    assert sorted(replicas.scored) == list(range(10))


calls = st.fixed_dictionaries(
    {
        "ids": st.lists(st.integers(0, 30), min_size=1, max_size=8),
        "n_tokens": st.integers(1, 60),
        "priority": st.integers(-2, 2),
        "wait": st.booleans(),
        "comes_s": st.floats(0, 5),
        "patience_s": st.none() | st.floats(0, 5),
        "leaves_s": st.none() | st.floats(0, 5),
    }
)


@given(st.lists(calls, max_size=30))
@settings(max_examples=60)
def test_after_any_history_of_calls_each_item_has_its_reward_or_error_and_nothing_is_left(history):
    async def forward(ids):
        await asyncio.sleep(1)

    async def make(service, *, ids, comes_s, patience_s, leaves_s, wait, **options):
        await asyncio.sleep(comes_s)
        asked = ask(service, *ids, wait=wait, deadline=Deadline.after(patience_s), **options)
        try:
            async with asyncio.timeout(leaves_s):
                found = await asked
        except TimeoutError:
            return
        except Overloaded:
            assert not wait
            return
        late = "deadline_exceeded" if patience_s is not None else None
        assert all(item in (i, late) for i, item in zip(ids, found, strict=True))

    async def main():
        service = batcher(Replicas(forward, ids=("a", "b")), budget=100, max_queued_tokens=400)
        async with asyncio.timeout(3600):
            await asyncio.gather(*(make(service, **call) for call in history))
        await asyncio.sleep(10)
        state = await service.state()
        assert state.queued_items == state.queued_tokens == state.running_tokens == 0
        assert state.oldest_s == 0

    asyncio.run(main())


async def test_a_stream_names_every_item_once(replicas):
    found = {}
    async for index, part in batcher(replicas).score_stream(question(*range(10))):
        assert not found.keys() & set(index)
        found |= dict(zip(index, shown(part), strict=True))
    assert found == {i: i for i in range(10)}


async def test_the_same_question_is_scored_once_until_its_answer_is_forgotten(replicas):
    service = batcher(replicas, dedupe_s=60)
    await asyncio.gather(*(ask(service, 1, 2, 1) for _ in range(3)))
    await asyncio.sleep(59)
    assert await ask(service, 2, 1) == [2, 1]
    assert replicas.batches == [[1, 2]]
    await asyncio.sleep(2)
    await ask(service, 1)
    assert replicas.batches == [[1, 2], [1]]


async def test_the_same_ids_split_elsewhere_or_of_another_tokenizer_are_another_question(replicas):
    service = batcher(replicas)
    for different in ({}, {"prompt_len": 1}, {"fingerprint": "a"}, {"fingerprint": "b"}):
        await service.score_batch(question(1, **different))
    assert replicas.scored == [1, 1, 1, 1]


async def test_an_item_without_tokens_and_an_error_are_of_one_item_and_not_remembered(replicas):
    replicas.errors = {1: NotFinite("NaN")}
    service = batcher(replicas)
    assert await ask(service, 1, 2) == ["not_finite", 2]
    replicas.errors = {}
    assert await ask(service, 1, 2) == [1, 2]
    result = await service.score_batch(question(3, n_tokens=0))
    assert isinstance(result.errors[0], InvalidInput)


@pytest.mark.parametrize("gives_up", [True, False])
async def test_who_asks_again_for_what_is_on_a_device_is_answered_by_that_forward(
    replicas, gives_up
):
    """Its new deadline is later, its priority higher, and a second replica is idle."""
    replicas.ids = ["a", "b"]
    replicas.opened.clear()
    service = batcher(replicas)
    first = start(ask(service, 1, 2, deadline=Deadline.after(10.0)))
    await until(lambda: replicas.batches)
    if gives_up:
        first.cancel()
        await asyncio.wait([first])
    again = start(ask(service, 1, 2, priority=1, deadline=Deadline.after(20.0)))
    await asyncio.sleep(0)
    other = start(ask(service, 3))
    await until(lambda: len(replicas.batches) == 2)
    replicas.opened.set()
    assert [await again, await other] == [[1, 2], [3]]
    assert replicas.batches == [[1, 2], [3]]
    assert (await service.state()).oldest_s == 0.0


async def test_what_does_not_come_back_from_its_device_is_not_joined_for_ever(replicas):
    replicas.opened.clear()
    service = batcher(replicas, stuck_after_s=10 * JOINED_FOR_S)
    calls = [start(ask(service, 1))]
    for n_sent in (1, 2):
        await asyncio.sleep(JOINED_FOR_S - 1)
        calls.append(start(ask(service, 1)))
        await asyncio.sleep(2)
        assert len(replicas.batches) == n_sent
    replicas.opened.set()
    assert await asyncio.gather(*calls) == [[1]] * 3


async def test_callers_of_one_queued_question_share_its_forward_and_keep_their_own_deadlines(
    replicas,
):
    """As concurrent HTTP requests do, each of which ends a little later than the one before."""
    service, full = await filled(replicas)
    asked = [start(ask(service, 50, deadline=Deadline.after(s))) for s in (5.0, 20.0, 30.0)]
    await asyncio.sleep(10.0)
    assert await asked[0] == ["deadline_exceeded"]
    replicas.opened.set()
    assert [await asked[1], await asked[2]] == [[50], [50]]
    await full
    assert replicas.scored.count(50) == 1


async def test_a_question_whose_last_deadline_passes_in_the_queue_is_not_scored(replicas):
    service, full = await filled(replicas)
    asked = [ask(service, 50, deadline=Deadline.after(seconds)) for seconds in (5.0, 8.0)]
    assert await asyncio.gather(*asked) == [["deadline_exceeded"]] * 2
    replicas.opened.set()
    await full
    await ask(service, 60)
    assert 50 not in replicas.scored


async def test_at_its_deadline_a_call_is_answered_while_a_replica_still_works(replicas):
    service = batcher(replicas)
    await ask(service, 1)
    replicas.opened.clear()
    found = await ask(service, 1, 2, deadline=Deadline.after(0.01))
    assert found == [1, "deadline_exceeded"]


async def test_each_caller_learns_its_own_wait_and_a_kept_answer_cost_it_none():
    replicas = Replicas(forward_s=1.0)
    replicas.opened.clear()
    service = batcher(replicas)
    calls = [start(service.score_batch(question(1)))]
    await asyncio.sleep(8)
    calls.append(start(service.score_batch(question(1))))
    await asyncio.sleep(2)
    replicas.opened.set()
    results = [*await asyncio.gather(*calls), await service.score_batch(question(1))]
    times = [(r.queue_s_N[0], r.forward_s_N[0]) for r in results]
    assert times == [pytest.approx(each, abs=0.01) for each in ((9, 1), (1, 1), (0, 0))]


async def test_a_refused_call_leaves_nothing_behind(replicas):
    service, full = await filled(replicas, max_queued_tokens=8)
    queued = start(ask(service, *range(8, 12)))
    await asyncio.sleep(0)
    retried = start(ask(service, *range(8, 12)))
    with pytest.raises(Overloaded) as refused:
        await ask(service, 77, 0)
    with pytest.raises(InvalidInput):
        await ask(service, 77, priority=10**400)
    assert refused.value.retry_after_s == 1.0, "while no speed is known"
    assert (await service.state()).queued_tokens == 8
    patient = start(ask(service, 78, wait=True))
    await asyncio.sleep(0)
    assert (await service.state()).waiting_tokens == 2, "beyond the queue's limit"
    replicas.opened.set()
    await asyncio.gather(full, queued, retried, patient)
    assert (await service.state()).queued_tokens == 0
    assert 77 not in replicas.scored
    assert await ask(service, 77) == [77]


async def test_after_a_quiet_moment_a_refused_caller_learns_the_speed_of_work_not_of_the_trickle():
    replicas = Replicas(forward_s=0.1)
    service = batcher(replicas, max_queued_tokens=8)
    await ask(service, 1, n_tokens=8)
    await asyncio.sleep(1000)
    replicas.opened.clear()
    calls = [start(ask(service, *range(4), n_tokens=80, wait=True))]
    await until(lambda: len(replicas.batches) == 3)
    with pytest.raises(Overloaded) as refused:
        await ask(service, 77)
    assert refused.value.retry_after_s == pytest.approx((160 + 2 - 8) / 80)
    replicas.opened.set()
    await asyncio.gather(*calls)


async def test_what_a_cancelled_caller_asked_for_never_reaches_a_replica(replicas):
    service, full = await filled(replicas)
    dropped, shared = start(ask(service, 50, 51)), start(ask(service, 51))
    await asyncio.sleep(0)
    dropped.cancel()
    replicas.opened.set()
    await asyncio.gather(full, shared)
    assert (await service.state()).queued_tokens == 0
    assert replicas.batches[2:] == [[51]]


async def test_a_caller_that_leaves_does_not_end_the_more_urgent_wait_for_the_same(replicas):
    service, full = await filled(replicas)
    first = start(ask(service, 50))
    await asyncio.sleep(0)
    urgent = start(ask(service, 50, priority=1))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait([first])
    later = start(ask(service, 50))
    await asyncio.sleep(0)
    replicas.opened.set()
    await asyncio.gather(full, urgent, later)
    assert replicas.scored.count(50) == 1


async def test_a_higher_priority_overtakes_what_waits_the_same_question_included(replicas):
    service, full = await filled(replicas, dedupe_s=0)
    calls = []
    for i, priority in ((13, 0), (14, 1), (15, 0), (15, 2)):
        calls.append(start(ask(service, i, n_tokens=8, priority=priority)))
        await asyncio.sleep(0)
    replicas.opened.set()
    await asyncio.gather(full, *calls)
    assert replicas.batches[2:] == [[15], [14], [13], [15]]


async def test_answers_are_kept_as_long_as_the_weights_that_made_them_serve(replicas):
    service = batcher(replicas)

    async def scored_anew():
        before = len(replicas.scored)
        assert await ask(service, 1, 2) == [1, 2]
        return replicas.scored[before:]

    async def loaded(revision, *loads):
        """Announced by a replica before its first answer."""
        await service.weights_loaded(loads, Source("m", revision, "invariant"))
        replicas.revision, replicas.load = revision, loads[-1]

    assert await scored_anew() == [1, 2]
    assert await scored_anew() == []
    await loaded("r2", "r1", "second")
    assert await scored_anew() == [1, 2], "the weights changed"
    assert await scored_anew() == []
    await loaded("r1", "second", "third")
    assert await scored_anew() == [1, 2], "an older revision came back"
    assert await scored_anew() == []
    await loaded("r1", "third", "again")
    assert await scored_anew() == [1, 2], "other files may have come under the same name"
    replicas.revision, replicas.load = "r2", "second"
    assert await ask(service, 3) == [3]
    assert await ask(service, 3) == [3]
    assert replicas.scored[-2:] == [3, 3], "a replica that rolls later is not remembered"
    assert await scored_anew() == [], "nor does it end what is"
    replicas.revision, replicas.load = "r3", "fourth"
    await ask(service, 4)
    assert await scored_anew() == [1, 2], "new weights whose announcement was lost"


async def test_the_same_chat_for_two_adapters_is_two_questions_whose_answers_are_kept_apart(
    replicas,
):
    service = batcher(replicas)

    async def rewards():
        """Of all three at once."""
        batches = [question(1, 2, adapter=name) for name in ("", "a", "bb")]
        found = await asyncio.gather(*map(service.score_batch, batches))
        return [reward for result in found for reward in shown(result)]

    expected = [1, 2, 101, 102, 201, 202]
    assert await rewards() == expected
    assert len(replicas.batches) == 3, "each of one adapter"
    assert await rewards() == expected
    assert len(replicas.batches) == 3, "kept for a retry"
    new = {name: Source(f"m{name}", "r2", "invariant") for name in ("a", "bb")}
    await service.weights_loaded(["r1", "r2"], Source("m", "r1", "invariant"), new)
    assert await rewards() == expected
    assert len(replicas.batches) == 6, "the adapters changed"


async def test_the_calls_of_a_finished_job_end_and_those_of_others_go_on(replicas, monkeypatch):
    looks = [{"gone"}, ConnectionError("no head node now")]

    def finished_jobs():
        if len(looks) > 1:
            raise looks.pop()
        return looks[0]

    monkeypatch.setattr(module, "finished_jobs", finished_jobs)
    service = batcher(replicas, dedupe_s=3600)
    await ask(service, 1)
    for i in (10, 20):  # the watch ends with the last call of a job, and begins anew
        replicas.opened.clear()
        gone = [ask(service, 1, i, job="gone"), ask(service, i + 1, job="gone")]
        others = [start(ask(service, i + 2, job=job)) for job in ("alive", None)]
        assert await asyncio.gather(*gone) == [[1, "cancelled"], ["cancelled"]]
        assert not any(other.done() for other in others)
        replicas.opened.set()
        assert await asyncio.gather(*others) == [[i + 2]] * 2
        await asyncio.sleep(60)


async def test_a_retry_is_counted_and_running_tokens_return_to_zero(replicas):
    replicas.behave = after(ConnectionError("lost"))
    service = batcher(replicas)
    await ask(service, 1, 2)
    totals = await service.totals()
    assert (totals.retries, totals.items, totals.batches) == (1, 2, 1)
    assert (await service.state()).running_tokens == 0


async def healthy(service, seconds):
    """Asked all the time, as Serve does."""
    for _ in range(int(seconds)):
        await service.check_health()
        await asyncio.sleep(1)


def lose_sight_of(replicas):
    """Serve's router knows no replica any more, whether they are well or not."""
    replicas.served, replicas.ids = asyncio.Event().wait, []


async def test_work_beside_an_idle_replica_that_does_not_move_fails_the_health_check(replicas):
    service = batcher(replicas)
    await ask(service, 1)
    await healthy(service, 60)
    lose_sight_of(replicas)
    waiting = start(ask(service, 2))
    with pytest.raises(RuntimeError, match="wait beside an idle replica"):
        await healthy(service, 60)
    state = await service.state()
    assert min(state.oldest_s, state.since_dispatch_s) > 0
    replicas.ids = ["a"]
    assert await waiting == [2]
    await healthy(service, 60)
    assert (await service.state()).oldest_s == 0


async def test_work_that_waits_for_busy_or_silent_replicas_is_no_fault_of_the_batcher(replicas):
    service, full = await filled(replicas)
    queued = start(ask(service, 50))
    await healthy(service, 60)
    replicas.opened.set()
    await asyncio.gather(full, queued)
    replicas.frozen.add("a")
    lose_sight_of(replicas)
    waiting = start(ask(service, 51))
    await healthy(service, 60)
    replicas.frozen.clear()
    replicas.ids = ["a"]
    assert await waiting == [51]
