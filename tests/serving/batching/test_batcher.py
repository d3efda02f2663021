"""The batcher with scripted replicas. Time is virtual."""

import asyncio
import weakref
from asyncio import create_task, gather, sleep
from collections import defaultdict
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import partial
from itertools import count
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from ray.exceptions import ActorDiedError
from ray.serve.exceptions import DeploymentUnavailableError
from support.image_encodings import make_chat
from support.model_info import model_info

from cluster import ClusterConfig, Encoding, EngineConfig, RewardError
from cluster.calls.deadline import Deadline
from cluster.config import ReplicaConfig, SchedulerConfig
from cluster.engine.device.memory_errors import make_memory_error
from cluster.errors import InvalidInput, NotFinite, NotReady, Overloaded
from cluster.runtime.names import routers
from cluster.serving.batching import batcher, job_calls, rounding_monitor
from cluster.serving.protocol import (
    Asleep,
    BatchResult,
    ItemResult,
    Loading,
    NotBegun,
    ScoreRequest,
    Source,
    Suspect,
)
from cluster.serving.replica.lock import ExclusiveAccess
from cluster.serving.stamp import from_bytes, to_bytes
from cluster.serving.state.probes import ModelProbe
from cluster.types import EncodedBatch

pytestmark = pytest.mark.usefixtures("virtual_time")

LATE = "deadline_exceeded"
FAILED = "scoring_failed"
SERIALS = count(1000)


class Response:
    """A call's response. Unlike a coroutine, and as in Serve, it need not be awaited."""

    def __init__(self, method, *args, **kwargs):
        self._call = partial(method, *args, **kwargs)

    def __await__(self):
        return self._call().__await__()


class Service:
    """A batcher with a fake Serve handle, whose replicas are each named by a letter.

    An item's reward is its token id plus 100 for each letter of its adapter's name.
    """

    def __init__(self, replicas="a", budget=8, takes_s=10, stuck_after_s=300, **scheduler):
        self.takes_s = dict.fromkeys(replicas, takes_s)  # seconds per batch, by running replica
        self.frozen = set()  # replicas that do not respond, even to a ping
        self.poison = set()  # ids that kill a replica, with all batches that it holds
        self.raises = {}  # the exception that every batch raises, by replica or token id
        self.next_errors = []  # exceptions that the next batches raise
        self.errors = {}  # of single items, by id
        self.errors_on = {}  # the error of every item, by replica
        self.n_holds = 0
        self.starved = set()  # replicas whose known-answer check lacks memory
        self.revision = "r1"
        self.numerics = "invariant"
        self.arithmetic = "tree attention"
        self.load = "first"
        self.computed_tokens = 0
        # the ids and the replica of each batch
        self.batches = []
        self.targets = []
        self._access = defaultdict(ExclusiveAccess)
        self._deaths = defaultdict(asyncio.Event)
        self.app_name = "app"
        self.deployment_name = "scripted"
        routers["app", "scripted"] = self
        self.config = ClusterConfig(
            engine=EngineConfig(token_budget=budget),
            scheduler=SchedulerConfig(**scheduler),
            replica=ReplicaConfig(stuck_after_s=stuck_after_s),
        )
        self.batcher = batcher.Batcher(self, self.config)

    async def result(self, *ids, at=0, deadline_s=None, priority=0, wait=False, job=None, **form):
        await sleep(at)
        batch = make_batch(*ids, **form)
        deadline = Deadline.after(deadline_s)
        return await self.batcher.score_batch(ScoreRequest(batch, priority, deadline, wait, job))

    async def rewards(self, *ids, cancel_at=3600, **options):
        """Return each item's reward or error code, or None if the call is cancelled first."""
        with suppress(TimeoutError):
            return summarize(await asyncio.wait_for(self.result(*ids, **options), cancel_at))

    async def stream(self, *ids):
        async for part in self.batcher.score_stream(to_bytes(ScoreRequest(make_batch(*ids)))):
            yield from_bytes(part)

    async def fill(self):
        """Keep the replica at capacity for the next nine seconds."""
        self.filling = create_task(self.rewards(100, 101, n_tokens=8))
        await sleep(1)
        self.batches.clear()

    @property
    def curr_replicas(self):
        return {
            name: SimpleNamespace(
                replica_id=SimpleNamespace(unique_id=name),
                ping=partial(self._wait_while_frozen, name),
            )
            for name in self.takes_s
        }

    def options(self, method_name):
        return SimpleNamespace(remote=partial(Response, getattr(self, method_name)))

    async def served(self):
        if self.next_errors:
            raise self.next_errors.pop()
        await self._wait_while_frozen("a")

    async def hold(self, only):
        self.n_holds += 1
        return await self._access[only].hold()

    async def score_bytes(self, batch, hold=None, *, only):
        encodings = from_bytes(batch).encodings()
        access = self._access[only]
        ids = [int(e.input_ids[0]) for e in encodings]
        adapter = encodings[0].adapter
        self.batches.append(ids)
        self.targets.append(only)
        await self._wait_while_frozen(only)
        async with access.acquire_shared() if hold is None else access.use_hold(hold):
            await self._forward(only, ids)
        source = Source(f"m{adapter}", self.revision, self.numerics, self.arithmetic)
        items = [self.errors.get(i, ItemResult(i + 100 * len(adapter), 0, 1, source)) for i in ids]
        items = [self.errors_on.get(only, item) for item in items]
        result = BatchResult.from_items(items, self.load)
        result = replace(result, lacks_memory=only in self.starved)
        return to_bytes(replace(result, wall_s=1, computed_tokens=self.computed_tokens))

    async def _forward(self, replica, ids):
        if self.next_errors:
            raise self.next_errors.pop()
        if causes := self.raises.keys() & {replica, *ids}:
            raise self.raises[causes.pop()]
        death = self._deaths[replica]
        if self.poison & set(ids):
            asyncio.get_running_loop().call_later(0.7 * self.takes_s[replica], death.set)
        with suppress(TimeoutError):
            await asyncio.wait_for(death.wait(), self.takes_s[replica])
            self._deaths.pop(replica, None)
            raise ActorDiedError()

    async def _wait_while_frozen(self, replica):
        while replica in self.frozen:
            await sleep(0.1)


def make_batch(*ids, n_tokens=2, **form):
    encodings = [Encoding(np.full(n_tokens, i, np.int32), **form) for i in ids]
    return EncodedBatch.from_encodings(encodings)


def summarize(result):
    return [i.code if isinstance(i, RewardError) else i.reward for i in result.to_items()]


@pytest.fixture
def service():
    return Service()


CALL = {
    "n_tokens": st.integers(1, 60),
    "priority": st.integers(-2, 2),
    "wait": st.booleans(),
    "at": st.floats(0, 5),
    "deadline_s": st.none() | st.floats(0, 5),
    "cancel_at": st.just(3600) | st.floats(0, 10),
}
IDS = st.lists(st.integers(0, 30), min_size=1, max_size=8)


@given(st.lists(st.tuples(IDS, st.fixed_dictionaries(CALL)), max_size=30))
@settings(max_examples=60)
def test_every_item_gets_a_reward_or_error_and_the_queue_ends_empty(calls):
    async def main():
        service = Service("ab", budget=100, takes_s=1, max_queued_tokens=400)
        found = await gather(
            *(service.rewards(*i, **call) for i, call in calls), return_exceptions=True
        )

        for (ids, call), answer in zip(calls, found, strict=True):
            if answer is None:
                assert call["cancel_at"] <= 10
            elif isinstance(answer, Overloaded):
                assert not call["wait"]
            else:
                late = None if call["deadline_s"] is None else LATE
                assert all(item in (i, late) for i, item in zip(ids, answer, strict=True))

        await sleep(10)
        left = await service.batcher.state()
        assert left.queued_items == left.queued_tokens == left.running_tokens == left.oldest_s == 0

    asyncio.run(main())


async def test_a_stream_names_every_item_once(service):
    found = []
    async for index, part in service.stream(*range(10)):
        found += zip(index, summarize(part), strict=True)
    assert sorted(found) == [(i, i) for i in range(10)]


@pytest.mark.parametrize(
    ("takes_s", "n_streams", "n_parts"), [(0.1, 1, 5), (0.1, 50, 1), (9, 50, 5)]
)
async def test_many_streams_get_few_parts_unless_batches_are_slow(takes_s, n_streams, n_parts):
    async def read():
        return [index async for index, _ in service.stream(*range(40))]

    service = Service(takes_s=takes_s)
    for parts in await gather(*(read() for _ in range(n_streams))):
        assert len(parts) == n_parts
        assert sorted(i for part in parts for i in part) == [*range(40)]


async def test_an_error_affects_one_item_and_is_not_cached(service):
    service.errors = {1: NotFinite("NaN")}
    assert await service.rewards(1, 2) == ["not_finite", 2]
    service.errors = {}
    assert await service.rewards(1, 2) == [1, 2]
    assert await service.rewards(3, n_tokens=0) == ["invalid_input"]


async def test_a_call_gets_partial_results_at_its_deadline(service):
    await service.rewards(1)
    assert await service.rewards(1, 2, deadline_s=1) == [1, LATE]


async def test_queue_time_is_per_caller_and_zero_for_a_cached_result(service):
    results = await gather(*(service.result(1, at=at) for at in (0, 8, 11)))
    times = [(r.queue_s_N[0], r.forward_s_N[0]) for r in results]
    assert times == [pytest.approx(each, abs=0.01) for each in ((9, 1), (1, 1), (0, 0))]


# The options of calls for the same item, their results, and how often it is scored.
REPEATED = {
    "own deadlines": ([{"deadline_s": s} for s in (5, 25, 30)], [[LATE], [1], [1]], 1),
    "all deadlines pass": ([{"deadline_s": 5}, {"deadline_s": 8}], [[LATE], [LATE]], 0),
    "the only caller leaves": ([{"cancel_at": 1}], [None], 0),
    "one of two leaves": ([{"cancel_at": 1}, {}], [None, [1]], 1),
    "an urgent one stays": ([{"cancel_at": 1}, {"priority": 1}, {"at": 2}], [None, [1], [1]], 1),
    "on a device": ([{"deadline_s": 25}, {"at": 12, "priority": 1}], [[1], [1]], 1),
    "left on a device": ([{"cancel_at": 11}, {"at": 12, "priority": 1}], [None, [1]], 1),
    "cached": ([{}, {"at": 19 + 59}], [[1], [1]], 1),
    "cache entry expired": ([{}, {"at": 19 + 61}], [[1], [1]], 2),
    "another prompt length": ([{}, {"prompt_len": 1}], [[1], [1]], 2),
    "other tokenizers": ([{}, {"fingerprint": "a"}, {"fingerprint": "b"}], [[1]] * 3, 3),
}


@pytest.mark.parametrize(("calls", "expected", "n_scored"), REPEATED.values(), ids=REPEATED)
async def test_equal_sequences_are_deduplicated_across_calls(calls, expected, n_scored):
    """The item is in the queue until second 9, and on the device until second 19."""
    service = Service(dedupe_s=60)
    await service.fill()
    assert await gather(*(service.rewards(1, **call) for call in calls)) == expected
    await sleep(30)
    assert sum(map(len, service.batches)) == n_scored


@pytest.mark.parametrize(("at", "n_sent"), [(299, 1), (301, 2)])
async def test_new_calls_share_a_sequence_in_flight_for_five_minutes(at, n_sent):
    service = Service(takes_s=310, stuck_after_s=3000)
    assert await gather(service.rewards(1, 1), service.rewards(1, at=at)) == [[1, 1], [1]]
    assert service.batches == [[1]] * n_sent


async def test_results_are_cached_only_while_their_weights_are_served():
    service = Service(takes_s=0.1)

    async def is_scored_again(*ids):
        service.batches.clear()
        assert [await service.rewards(i) for i in ids] == [[i] for i in ids]
        return service.batches == [[i] for i in ids]

    await service.rewards(1)

    for revision, load in (("r2", "new"), ("r1", "rolled back"), ("r1", "other files")):
        source = Source("m", revision, "invariant", service.arithmetic)
        await service.batcher.weights_loaded([service.load, load], source)
        service.revision = revision
        service.load = load
        assert await is_scored_again(1), load
        assert not await is_scored_again(1)

    service.revision = "r2"
    service.load = "new"
    assert await is_scored_again(2, 2), "results of old weights are not cached"
    assert not await is_scored_again(1), "and they do not clear the cache"

    service.revision = "r3"
    service.load = "never announced"
    assert await is_scored_again(3, 1)


async def test_a_replica_with_another_arithmetic_ends_the_reuse_of_results(service):
    await service.rewards(1)
    service.arithmetic = "varlen attention"
    service.load = "second"
    source = Source("m", "r1", "invariant", service.arithmetic)
    await service.batcher.weights_loaded(["second"], source)

    result = await service.result(1)
    assert result.sources == (source,)


# The revision, numerics and arithmetic of successive results, and the number of warnings.
ROUNDINGS = {
    "alternating": (["r1 invariant tree", "r1 invariant varlen", "r1 invariant tree"], 1),
    "again after an update": (
        ["r1 invariant tree", "r1 invariant varlen", "r2 invariant tree", "r2 invariant varlen"],
        1,
    ),
    "a third arithmetic": (["r1 invariant tree", "r1 invariant varlen", "r1 invariant eager"], 2),
    "a rolling update": (["r1 invariant tree", "r2 invariant varlen", "r1 invariant tree"], 0),
    "other numerics": (["r1 invariant tree", "r1 reference sdpa"], 0),
    "fast numerics": (["r1 fast tree", "r1 fast varlen"], 0),
}


@pytest.mark.parametrize(("sources", "n_warnings"), ROUNDINGS.values(), ids=ROUNDINGS)
async def test_two_arithmetics_of_the_same_weights_are_logged_once(
    service, monkeypatch, sources, n_warnings
):
    logger = Mock()
    monkeypatch.setattr(rounding_monitor, "logger", logger)
    for i, source in enumerate(sources):
        service.revision, service.numerics, service.arithmetic = source.split()
        assert await service.rewards(i) == [i]
    assert logger.warning.call_count == n_warnings


async def test_each_adapter_has_separate_batches_and_cached_results(service):
    async def score_all():
        return await gather(*(service.rewards(1, adapter=name) for name in ("", "a", "bb")))

    assert await score_all() == await score_all() == [[1], [101], [201]]
    assert len(service.batches) == 3
    new = {name: Source(f"m{name}", "r2", "invariant") for name in ("a", "bb")}
    await service.batcher.weights_loaded(["first", "next"], Source("m", "r1", "invariant"), new)
    await score_all()
    assert len(service.batches) == 6


async def test_a_higher_priority_overtakes_the_queue_including_equal_sequences(service):
    await service.fill()
    calls = (1, 0), (2, 1), (3, 0), (3, 2)
    await gather(*(service.rewards(i, n_tokens=8, priority=priority) for i, priority in calls))
    assert service.batches == [[3], [2], [1], [3]]


async def test_a_full_queue_admits_only_retries_and_waiting_calls():
    service = Service(max_queued_tokens=4)
    await service.fill()
    taken = gather(service.rewards(1, 2), service.rewards(1, 2), service.rewards(3, wait=True))
    with pytest.raises(Overloaded):
        await service.rewards(77, 1, at=1)
    with pytest.raises(InvalidInput):
        await service.rewards(77, priority=10**400)
    state = await service.batcher.state()
    assert state.queued_tokens == 4
    assert state.waiting_tokens == 2
    assert state.running_tokens == 16
    assert await taken == [[1, 2], [1, 2], [3]]
    assert await service.rewards(77) == [77]
    assert service.batches == [[1, 2, 3], [77]]


async def test_retry_after_follows_replica_capacity_even_after_an_idle_period():
    service = Service(max_queued_tokens=8)
    await service.rewards(1, n_tokens=80)
    with pytest.raises(Overloaded) as refused:
        await gather(service.rewards(2, 3, 4, 5, n_tokens=80, at=1000), service.rewards(6, at=1001))
    assert refused.value.retry_after_s == pytest.approx((160 + 2 - 8) / 80)


async def test_only_the_calls_of_a_finished_job_are_cancelled(service, monkeypatch):
    looks = [ConnectionError("no head node now"), *[{"gone"}] * 100]
    monkeypatch.setattr(job_calls, "list_finished_jobs", Mock(side_effect=looks))
    for i in (1, 2):  # polling stops after the last call, and must start again
        calls = [service.rewards(i, job=job, at=60) for job in ("gone", "gone", "alive", None)]
        assert await gather(*calls) == [["cancelled"], ["cancelled"], [i], [i]]


# Which replica gets a batch.


async def test_a_batch_is_formed_within_the_budget_once_a_replica_has_capacity():
    service = Service("ab")
    await gather(*(service.rewards(i, at=i) for i in range(9)))
    assert service.batches == [[0], [1], [2], [3], [4, 5, 6, 7], [8]]


async def test_a_new_replica_is_found_while_the_others_are_full(service):
    await service.fill()
    asyncio.get_running_loop().call_later(1, service.takes_s.update, {"b": 1})
    assert await service.rewards(1, cancel_at=5) == [1]


async def test_a_slow_replica_gets_less_work_and_holds_nothing_back():
    service = Service(budget=2)
    service.takes_s = {"slow": 9, "fast": 1}
    assert await service.rewards(*range(50), cancel_at=60) == [*range(50)]
    assert 2 <= service.targets.count("slow") < 10


async def test_responses_go_to_the_replica_that_has_their_prompt_unless_it_is_busy_or_gone():
    service = Service("abc", budget=50)
    respond = partial(service.rewards, 1, prompt_len=5)
    for n_tokens in range(6, 18):
        await respond(n_tokens=n_tokens)
    await gather(*(respond(n_tokens=20 + at, at=at) for at in range(3)))
    (home,) = set(service.targets[:13])
    assert sorted(service.targets[12:]) == ["a", "b", "c"]
    del service.takes_s[home]
    assert await respond(n_tokens=30) == [1]


async def respond(service, *prompts, at=0, priority=0, deadline_s=None):
    """Score a new response of 20 tokens to each of these prompts of 100 tokens."""
    await sleep(at)
    ids = [np.repeat([prompt, next(SERIALS)], [100, 20]).astype(np.int32) for prompt in prompts]
    batch = EncodedBatch.from_encodings([Encoding(each, 100) for each in ids])
    result = await service.batcher.score_batch(
        ScoreRequest(batch, priority, Deadline.after(deadline_s))
    )
    assert summarize(result) == list(prompts)


def find_targets(service, prompt):
    return {to for ids, to in zip(service.batches, service.targets, strict=True) if prompt in ids}


async def test_a_backlog_of_long_prompts_leaves_in_whole_groups():
    service = Service("abc", budget=128)
    await respond(service, *[*range(12)] * 8)
    assert service.batches == [[prompt] * 8 for prompt in range(12)]


async def test_a_group_is_spread_over_replicas_that_would_idle():
    service = Service("abc", budget=128)
    await asyncio.wait_for(respond(service, 1, 1, 1), 11)
    assert sorted(service.targets) == ["a", "b", "c"]


async def test_a_group_exceeds_the_budget_within_bounds_and_not_for_a_lower_priority():
    service = Service(budget=128)
    await gather(respond(service, *[1] * 15), respond(service, 1, priority=1))
    assert list(map(len, service.batches)) == [1, 14, 1]


@pytest.mark.parametrize("is_measured", [False, True])
@pytest.mark.parametrize(("deadline_s", "is_whole"), [(11, False), (3600, True)])
async def test_a_group_does_not_grow_before_a_near_deadline(is_measured, deadline_s, is_whole):
    service = Service(budget=128)
    for _ in range(3 * is_measured):
        await respond(service, 9)
    await gather(
        respond(service, 1), respond(service, 2, deadline_s=deadline_s), respond(service, *[1] * 7)
    )
    assert ([1] * 8 in service.batches) == is_whole


async def fill_home():
    """Return a service in which prompt 1 has a full replica, and prompt 2 a half full one."""
    service = Service("ab", budget=128)
    service.filling = gather(respond(service, 1, 2), respond(service, 1, at=1))
    await sleep(2)
    return service


async def test_a_late_response_waits_for_the_replica_with_its_prompt_and_holds_nothing_back():
    service = await fill_home()
    await gather(respond(service, 1), respond(service, 3, at=1))
    assert service.batches[3:] == [[3], [1]]
    assert len(find_targets(service, 1)) == 1


@pytest.mark.parametrize("order", [1, -1])
async def test_a_cached_prompt_lets_no_lower_priority_pass_a_waiting_response(order):
    service = await fill_home()
    short = EncodedBatch.from_encodings([Encoding(np.full(2, 7, np.int32), 0)])

    async def score_short():
        await sleep(0)
        await service.batcher.score_batch(ScoreRequest(short, 1, None))

    await gather(*[respond(service, 1, priority=1), score_short()][::order], respond(service, 2, 2))
    assert service.batches[3] == [7]


@pytest.mark.parametrize("reason", ["priority", "deadline", "backlog", "frozen"])
async def test_a_response_goes_to_another_replica_if_it_must_not_wait(reason):
    service = await fill_home()
    if reason == "frozen":
        service.frozen = find_targets(service, 1)
        await sleep(2)
    options = {"priority": {"priority": 1}, "deadline": {"deadline_s": 60}}.get(reason, {})
    responses = [1] * (40 if reason == "backlog" else 1)
    await gather(respond(service, *responses, **options), respond(service, 3))
    assert service.batches[3][0] == 1
    assert service.targets[3] in find_targets(service, 2)


# Replicas that fail. Real ones: test_failures.


@pytest.mark.parametrize(
    ("next_errors", "retries"),
    [
        pytest.param([ActorDiedError()], 1, id="died"),
        pytest.param([asyncio.CancelledError()], 1, id="cancelled"),
        pytest.param([NotBegun()] * 5, 5, id="never began"),
        pytest.param([Asleep()] * 5, 0, id="asleep"),
    ],
)
async def test_a_batch_that_did_not_cause_its_failure_is_retried(next_errors, retries):
    service = Service("ab", max_attempts=1)
    service.next_errors += next_errors
    assert await service.rewards(1) == [1]
    totals = await service.batcher.totals()
    assert totals.retries == retries
    assert totals.items == 1
    assert totals.batches == 1
    assert (await service.batcher.state()).running_tokens == 0


@pytest.mark.parametrize("max_attempts", [1, 2, 3])
@pytest.mark.parametrize(("budget", "poison"), [(2, {1}), (8, {2}), (8, {0, 3}), (8, {0, 1, 2, 3})])
async def test_only_poison_requests_fail_and_they_are_not_tried_again(max_attempts, budget, poison):
    service = Service(budget=budget, takes_s=1, max_attempts=max_attempts)
    service.poison = poison
    assert await service.rewards(*range(6)) == [FAILED if i in poison else i for i in range(6)]
    service.batches.clear()
    assert await service.rewards(6, *poison) == [6, *[FAILED] * len(poison)]
    assert service.batches == [[6]]


async def test_nothing_is_sent_to_a_replica_while_it_runs_a_suspect(service):
    service.next_errors = [ActorDiedError()]
    assert await gather(service.rewards(1), service.rewards(2, at=1, cancel_at=9)) == [[1], None]
    assert service.batches == [[1], [1]]


@pytest.mark.parametrize("max_attempts", [1, 2])
async def test_two_batchers_on_the_same_replicas_never_blame_a_bystander(max_attempts):
    first = Service("ab", budget=2, takes_s=1, max_attempts=max_attempts)
    second = copy(first)
    first.poison = set(range(5))
    second.batcher = batcher.Batcher(first, first.config)

    found = await gather(first.rewards(*range(15)), second.rewards(*range(20, 60)))
    assert found == [[*[FAILED] * 5, *range(5, 15)], [*range(20, 60)]]


async def test_an_exception_fails_only_its_item_and_reveals_only_its_class(service):
    service.raises = {1: RuntimeError("a secret")}
    result = await service.result(0, 1, 2, 3)
    assert summarize(result) == [0, FAILED, 2, 3]
    assert "RuntimeError" in str(result.errors[1])
    assert "secret" not in str(result.errors[1])
    assert not result.errors[1].sample_fault


async def test_a_replica_without_weights_fails_no_item_while_another_scores():
    service = Service("ab", budget=2, takes_s=0.01)
    service.raises = {"a": NotReady("the weights are lost")}
    assert await service.rewards(*range(40)) == [*range(40)]
    assert service.targets.count("a") < 4, "although it rejects at once and so looks idle"
    del service.takes_s["b"]
    assert await service.rewards(50, 51, n_tokens=1) == ["not_ready"] * 2


async def test_all_queued_items_fail_if_no_replica_can_start():
    service = Service(replicas="", budget=2)
    service.next_errors = [DeploymentUnavailableError("Replica")]
    assert await service.rewards(0, 1) == ["not_ready"] * 2


async def list_unresponsive(service, at=0):
    await sleep(at)
    return (await service.batcher.state()).struck


async def test_a_frozen_replicas_batches_are_hedged_or_finish_when_it_recovers():
    service = Service("ab", budget=2, takes_s=0.1)
    service.frozen = {"a"}
    assert await service.rewards(*range(12), cancel_at=5) == [*range(12)], "long before it is late"
    assert service.targets.count("a") == 2
    assert await list_unresponsive(service) == ("a",)

    service.frozen = {"a", "b"}
    waiting = create_task(service.rewards(20, 21, 22))
    assert await list_unresponsive(service, at=100) == ("a", "b")

    service.frozen = {"b"}
    assert await waiting == [20, 21, 22]
    assert await list_unresponsive(service) == ("b",)


@pytest.mark.parametrize(("raises", "by"), [({}, 70), ({"b": RuntimeError()}, 110)])
async def test_an_overdue_batch_is_hedged_and_the_first_reward_wins(raises, by):
    service = Service(takes_s=100, stuck_after_s=60, max_attempts=1)
    waiting = create_task(service.rewards(1, cancel_at=by))
    assert await list_unresponsive(service, at=61) == ("a",)
    service.takes_s["b"] = 1
    service.raises = raises
    assert await waiting == [1]
    assert service.targets == ["a", "b"]
    assert await list_unresponsive(service, at=50) == ()
    assert (await service.batcher.totals()).items == 1


@pytest.mark.parametrize(("computed_tokens", "late"), [(100, ("a",)), (1, ()), (0, ("a",))])
async def test_the_hedging_delay_follows_the_compute_rate(computed_tokens, late):
    """The drain rate would be wrong here, because it includes prefix cache hits."""
    service = Service(takes_s=30)
    service.computed_tokens = computed_tokens
    await service.rewards(1, n_tokens=100)
    assert (await service.batcher.state()).replica_tokens_per_s == 100
    assert await gather(service.rewards(2, n_tokens=100), list_unresponsive(service, at=20)) == [
        [2],
        late,
    ]


async def stays_healthy(service):
    for _ in range(60):
        await service.batcher.check_health()
        await sleep(1)


async def test_a_batcher_is_unhealthy_only_if_work_waits_for_a_responsive_idle_replica():
    service = Service(budget=2, takes_s=50)
    await gather(service.rewards(1, 2, 3), stays_healthy(service))
    await stays_healthy(service)

    # Serve's router has lost sight of it
    service.takes_s = {}
    service.frozen = {"a"}
    waiting = create_task(service.rewards(4))
    await stays_healthy(service)

    service.frozen = set()
    with pytest.raises(RuntimeError, match="queued for an idle replica"):
        await stays_healthy(service)
    state = await service.batcher.state()
    assert state.since_dispatch_s > state.oldest_s > 60

    service.takes_s = {"a": 1}
    assert await waiting == [4]
    await stays_healthy(service)


async def test_the_load_report_has_each_jobs_burst_and_the_time_that_it_queued():
    service = Service()
    # The replica takes two batches at a time, so the other two are queued for 10 s.
    await service.batcher.score_batch(
        ScoreRequest(make_batch(1, 2, 3, 4, 4, n_tokens=8), job_name="ppo")
    )
    await sleep(5)
    stats = await service.batcher.record_autoscaling_stats()
    names = "age_s", "duration_s", "waited_s", "streamed_s", "tokens", "pending_tokens"
    assert [stats[f"burst/{name}/ppo"] for name in names] == pytest.approx([25, 20, 10, 0, 32, 0])


@pytest.mark.parametrize(("device", "on_cpu"), [("cpu", 1), ("cuda:0", 0)])
async def test_the_load_report_says_where_the_default_device_has_put_the_model(
    monkeypatch, device, on_cpu
):
    monkeypatch.setattr(ModelProbe, "fetch_info", AsyncMock(return_value=model_info(device=device)))
    service = Service()

    await service.batcher.record_autoscaling_stats()
    await sleep(1)

    assert (await service.batcher.record_autoscaling_stats())["on_cpu"] == on_cpu


NO_MEMORY = make_memory_error(n_tokens=2, longest_scored=0)
STEP = list(range(40))


@pytest.mark.parametrize("error", [NotFinite("NaN"), NO_MEMORY])
async def test_an_item_that_fails_on_one_replica_is_scored_on_another(error):
    service = Service("abc")
    service.takes_s["a"] = 0.01
    service.errors_on = {"a": error}

    assert await service.rewards(*STEP) == STEP

    totals = await service.batcher.totals()
    assert totals.items == len(STEP)
    assert not any(totals.errors.values())


async def test_items_find_the_only_replica_that_has_memory_even_if_it_is_slow():
    service = Service("abcd")
    service.starved = set("abc")
    service.errors_on = dict.fromkeys("abc", NO_MEMORY)

    assert await service.rewards(*STEP) == STEP


@pytest.mark.parametrize("max_attempts", [1, 3])
async def test_a_batch_does_not_return_to_a_replica_that_fails_fast(max_attempts):
    service = Service("ab", budget=2, max_attempts=max_attempts)
    service.raises = {"a": RuntimeError("cuDNN error")}

    assert await service.rewards(*STEP) == STEP


async def make_overdue(service, replica, takes_s):
    """Give the only replica a batch that takes this long, and return its call once it is late."""
    await service.rewards(100)
    service.takes_s[replica] = takes_s
    call = create_task(service.rewards(101))
    assert await list_unresponsive(service, at=20) == (replica,)
    return call


@pytest.mark.parametrize("max_attempts", [1, 3])
@pytest.mark.parametrize("budget", [2, 8])
async def test_a_replica_that_fails_fast_fails_no_item_while_another_is_late(budget, max_attempts):
    service = Service("b", budget=budget, takes_s=1, max_attempts=max_attempts)
    late_call = await make_overdue(service, "b", takes_s=30)

    service.takes_s["a"] = 1
    service.raises = {"a": RuntimeError("cuDNN error")}

    assert await service.rewards(1, 2, 3, 4) == [1, 2, 3, 4]
    assert await late_call == [101]


async def test_a_bad_item_and_a_broken_replica_together_fail_no_other_item():
    service = Service("ab", takes_s=1)
    service.raises = {"a": RuntimeError("cuDNN error"), 1: RuntimeError("bad input")}

    assert await service.rewards(1, 2, 3, 4) == [FAILED, 2, 3, 4]


@pytest.mark.parametrize("ending", ["recovers", "freezes", "is removed"])
async def test_only_an_item_that_raises_waits_for_a_late_replica(ending):
    service = Service("b", takes_s=1)
    await make_overdue(service, "b", takes_s=100 if ending == "recovers" else 3000)
    service.takes_s["a"] = 1
    service.raises = {1: RuntimeError("bad input")}

    bad_call = create_task(service.rewards(1, cancel_at=200))
    assert await service.rewards(2, 3, 4, cancel_at=10) == [2, 3, 4]

    if ending == "freezes":
        service.frozen = {"b"}
    if ending == "is removed":
        del service.takes_s["b"]
    assert await bad_call == [FAILED]


@pytest.mark.parametrize("error", [NotFinite("NaN"), NO_MEMORY])
@pytest.mark.parametrize(("replicas", "n_attempts"), [("a", 1), ("abcd", 2)])
async def test_an_item_that_fails_everywhere_keeps_its_error(error, replicas, n_attempts):
    service = Service(replicas, takes_s=1)
    service.errors = {1: error}

    [found] = (await service.result(1)).to_items()

    assert found.message == error.message
    assert found.sample_fault == error.sample_fault
    assert len(service.targets) == len(set(service.targets)) == n_attempts


@pytest.mark.parametrize(
    ("n_fitted", "starved", "is_blamed"),
    [(1, "", True), (1, "a", True), (1, "ab", False), (2, "", False)],
)
async def test_a_lack_of_memory_is_blamed_only_on_evidence(n_fitted, starved, is_blamed):
    service = Service("ab")
    await service.rewards(0, n_tokens=n_fitted)
    service.errors = {1: NO_MEMORY}
    service.starved = set(starved)

    [found] = (await service.result(1, n_tokens=2)).to_items()

    assert found.sample_fault == is_blamed


async def test_a_failed_item_does_not_wait_for_a_replica_that_is_loading():
    service = Service("ab")
    service.errors = {1: NotFinite("NaN")}
    service.raises = {"b": Loading()}

    assert await service.rewards(1) == ["not_finite"]


async def test_a_retry_does_not_wait_for_a_replica_that_hangs():
    service = Service("ab", takes_s=1)
    await service.rewards(100)
    service.takes_s["b"] = 300
    await service.rewards(*STEP)
    service.next_errors = [RuntimeError("transient")]
    service.errors = {102: NotFinite("NaN")}

    assert await service.rewards(101, deadline_s=30) == [101]
    assert await service.rewards(102, deadline_s=30) == ["not_finite"]


async def test_no_cached_or_late_result_of_a_faulty_replica_is_served(service):
    await service.rewards(1)
    in_flight = create_task(service.rewards(2))
    await sleep(1)

    await service.batcher.exclude_replica("a")
    repeated = create_task(service.rewards(1))
    await sleep(100)
    assert not in_flight.done()
    assert not repeated.done()

    service.takes_s["b"] = 1
    assert await gather(repeated, in_flight) == [[1], [2]]
    assert service.targets == ["a", "a", "b", "b"]


async def test_a_batch_after_which_a_replica_is_faulty_runs_alone_and_loses_no_attempt():
    service = Service(max_attempts=1)
    n_faulty = 5
    service.next_errors = [Suspect()] * n_faulty

    assert await service.rewards(1) == [1]
    assert service.n_holds == n_faulty


UNDECODABLE = 0
CRASHES = 13


class SeeingService(Service):
    """A chat's reward has the shades of its images as digits."""

    def __init__(self, *args, **options):
        super().__init__(*args, **{"budget": 100} | options)
        self.payloads = []

    async def show(self, *chats, wait=False):
        request = bytearray(to_bytes(ScoreRequest(EncodedBatch.from_encodings(chats), wait=wait)))
        return summarize(from_bytes(await self.batcher.score_bytes(request)))

    async def score_bytes(self, batch, hold=None, *, only):
        self.payloads.append(batch)
        result = from_bytes(await super().score_bytes(batch, hold, only=only))
        items = [*map(self._look_at, from_bytes(batch).encodings())]
        return to_bytes(replace(BatchResult.from_items(items, self.load), wall_s=result.wall_s))

    def _look_at(self, chat):
        shades = [image.file[0] for image in chat.images]
        if CRASHES in shades:
            raise ActorDiedError()
        if UNDECODABLE in shades:
            return InvalidInput("the file is truncated")
        return ItemResult(int("".join(map(str, shades))), 0, 1, Source("m", "r1", "invariant"))


async def test_chats_with_equal_ids_share_a_result_only_if_their_images_are_equal():
    service = SeeingService()
    in_one_call = service.show(make_chat(1), make_chat(2), make_chat(1))
    in_flight = service.show(make_chat(3), make_chat(1, 2), make_chat(2, 1))
    assert await gather(in_one_call, in_flight) == [[1, 2, 1], [3, 12, 21]]

    assert await service.show(make_chat(2), make_chat(4)) == [2, 4]
    assert sum(map(len, service.batches)) == 6


async def test_a_retry_and_a_hedge_carry_their_images():
    service = SeeingService("ab", stuck_after_s=20)
    service.next_errors = [ActorDiedError()]
    assert await service.show(make_chat(1), make_chat(2)) == [1, 2]

    service = SeeingService("a", stuck_after_s=20)
    service.frozen.add("a")
    call = create_task(service.show(make_chat(1), make_chat(2)))
    await sleep(1)
    service.takes_s["b"] = 10
    assert await call == [1, 2]
    assert service.targets == ["a", "b"]


async def test_an_image_that_crashes_replicas_is_not_held_against_another():
    service = SeeingService()
    assert await service.show(make_chat(CRASHES), make_chat(1)) == ["scoring_failed", 1]
    assert await service.show(make_chat(2)) == [2]


async def test_an_undecodable_file_is_tried_once_and_says_nothing_about_its_replica():
    service = SeeingService("ab")
    assert await service.show(make_chat(UNDECODABLE)) == ["invalid_input"]
    state = await service.batcher.state()
    assert len(service.batches) == 1
    assert not state.struck
    assert state.replica_tokens_per_s == 0

    assert await service.show(make_chat(UNDECODABLE), make_chat(1)) == ["invalid_input", 1]


async def test_an_image_from_many_calls_is_kept_and_sent_once_and_then_freed():
    service = SeeingService()
    service.frozen.add("a")
    chats = [make_chat(1, response=i, n_bytes=100_000) for i in range(8)]
    batches = [EncodedBatch.from_encodings([chats.pop()]) for _ in range(8)]
    copies = [weakref.ref(batch.images[0][0]) for batch in batches]
    calls = gather(*map(service.batcher.score_batch, map(ScoreRequest, batches)))
    await sleep(1)
    assert sum(copy() is not None for copy in copies) == 1

    service.frozen.clear()
    assert [*map(summarize, await calls)] == [[1]] * 8
    (payload,) = service.payloads
    assert len(payload) < 110_000

    del batches
    await sleep(1)
    assert not any(copy() for copy in copies)


async def test_a_waiting_call_does_not_keep_its_serialized_request():
    service = SeeingService()
    request = bytearray(to_bytes(ScoreRequest(EncodedBatch.from_encodings([make_chat(1)]))))
    call = create_task(service.batcher.score_bytes(request))
    await sleep(1)
    assert not request
    assert summarize(from_bytes(await call)) == [1]
