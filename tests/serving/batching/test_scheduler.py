"""The scheduler: admission, queue order, batch contents and prefix affinity."""

import weakref
from dataclasses import dataclass
from itertools import count

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule
from support.image_encodings import make_chat, make_image

from cluster import Encoding
from cluster.config import SchedulerConfig
from cluster.engine.batch.packing import pack
from cluster.errors import MAX_RETRY_AFTER_S, Overloaded
from cluster.serving.batching.affinity import PREFIXES_PER_REPLICA, PrefixAffinity
from cluster.serving.batching.prefixes import BLOCK_TOKENS, compute_anchors, count_unique_tokens
from cluster.serving.batching.scheduler import (
    GROUP_BUDGETS,
    IMAGE_BYTES_PER_TOKEN,
    IMAGE_WAITING_LIMIT_FACTOR,
    MAX_SKIPPED,
    Scheduler,
)

BUDGET = 100
LIMIT = 300
AGEING_S = 10.0


@dataclass(eq=False)
class Request:
    encoding: Encoding
    priority: int = 0
    deadline: float | None = None
    entered: float = 0.0


def request(prompt, n_prompt, n_response, serial=0, adapter="", **options):
    """Return a request with the prompt numbered `prompt` and the response numbered `serial`."""
    ids = np.full(n_prompt + n_response, 1000 + serial, np.int32)
    ids[:n_prompt] = prompt
    return Request(Encoding(ids, n_prompt, adapter=adapter), **options)


def scheduler(**options):
    return Scheduler(SchedulerConfig(ageing_s=AGEING_S, **options), BUDGET)


def unique_tokens(batch):
    return pack([r.encoding for r in batch], "invariant", 1).n_unique_tokens if batch else 0


def count_queued(requests):
    """Return the tokens of a queue that has only these requests."""
    alone = scheduler()
    alone.add(requests, 0.0)
    return alone.queued_tokens


def drain(s):
    return list(iter(s.take, []))


def prompts_of(*requests):
    return [key for r in requests for key in compute_anchors(r.encoding)]


def place(r):
    return r.entered - r.priority * AGEING_S


requests = st.builds(
    request,
    prompt=st.integers(0, 2),
    n_prompt=st.integers(0, 60) | st.just(BLOCK_TOKENS),
    n_response=st.integers(1, 80),
    serial=st.integers(0, 10**6),
    priority=st.integers(-2, 2),
    deadline=st.none() | st.floats(0, 60),
    adapter=st.sampled_from(["", "a"]),
)


class SchedulerMachine(RuleBasedStateMachine):
    """Any history of adds, takes, cancellations and expiries."""

    def __init__(self):
        super().__init__()
        self.now = 0.0
        self.scheduler = scheduler(max_queued_tokens=LIMIT)
        self.waiting = []
        self.added = []
        self.plain = set()  # the ids of the requests whose callers cannot wait

    @rule(new=st.lists(requests, min_size=1, max_size=6), later=st.floats(0, 5), wait=st.booleans())
    def add(self, new, later, wait):
        self.now += later
        for r in new:
            r.entered = self.now
        before = self.scheduler.queued_tokens
        plain_before = count_queued([r for r in self.waiting if id(r) in self.plain])
        ahead = self.waiting and min(map(place, new)) < min(map(place, self.waiting))
        try:
            self.scheduler.add(new, self.now, wait=wait)
        except Overloaded:
            assert self.waiting, "an empty queue takes any call"
            assert not wait
            assert not ahead
            assert plain_before > LIMIT - LIMIT // 4
            assert self.scheduler.queued_tokens == before
        else:
            assert wait or ahead or plain_before <= LIMIT
            self.plain.update(() if wait else map(id, new))
            self.waiting += new
            self.added += new

    @rule(data=st.data(), cached=st.booleans())
    def take(self, data=None, cached=False):
        expired = self.scheduler.expire(self.now)
        assert all(r.deadline is not None and r.deadline <= self.now for r in expired)
        self._leave(expired)
        held = ()
        if cached and (prompts := prompts_of(*self.waiting)):
            held = data.draw(st.lists(st.sampled_from(prompts), max_size=3))
        first = min(self.waiting, key=place, default=None)
        following = next((entry.request for entry in self.scheduler.iter_waiting()), None)
        batch = self.scheduler.take(held)
        assert following is (batch[0] if batch else None)
        assert first is None or place(batch[0]) == place(first)
        oversized = unique_tokens(batch[:1]) if unique_tokens(batch[:1]) > BUDGET else 0
        is_long = any(r.encoding.prompt_len >= BLOCK_TOKENS for r in batch)
        assert unique_tokens(batch) <= BUDGET * (GROUP_BUDGETS if is_long else 1) + oversized
        assert len({r.encoding.adapter for r in batch}) <= 1
        assert not any(r.deadline is not None and r.deadline <= self.now for r in batch)
        assert bool(batch) == bool(self.waiting)
        self._leave(batch)

    @rule(data=st.data())
    def cancel(self, data):
        if self.added:
            victim = data.draw(st.sampled_from(self.added))
            waits = victim in self.waiting
            assert self.scheduler.cancel(victim) == waits
            self._leave([victim] if waits else [])

    def _leave(self, leaving):
        for r in leaving:
            assert r in self.waiting, "left twice"
            self.waiting.remove(r)

    @invariant()
    def counters_match_the_queued_requests(self):
        assert len(self.scheduler) == len(self.waiting)
        assert [e.request for e in self.scheduler.iter_waiting()] == sorted(self.waiting, key=place)
        encodings = [r.encoding for r in self.waiting]
        assert self.scheduler.queued_tokens == count_unique_tokens(encodings)
        prefixes = {
            (e.adapter, e.input_ids[: n + 1].tobytes())
            for e in encodings
            for n in range(e.n_tokens)
        }
        assert len(prefixes) <= self.scheduler.queued_tokens <= sum(e.n_tokens for e in encodings)

    def teardown(self):
        for _ in range(len(self.waiting)):
            self.take()
        assert self.scheduler.queued_tokens == len(self.scheduler) == 0


TestSchedulerMachine = SchedulerMachine.TestCase
TestSchedulerMachine.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)


def test_removed_requests_are_freed():
    s = scheduler()
    s.add([request(prompt=1, n_prompt=0, n_response=60)], 0.0)
    gone = []
    for i in range(500):
        one = request(prompt=2, n_prompt=0, n_response=60, serial=i, deadline=1000.0, priority=-1)
        gone.append(weakref.ref(one.encoding.input_ids))
        s.add([one], 1.0)
        s.cancel(one)
    del one
    assert sum(ids() is not None for ids in gone) < 100


def test_one_priority_level_equals_ageing_s_of_waiting():
    s = scheduler()
    old = request(prompt=1, n_prompt=0, n_response=90)
    in_time = request(prompt=2, n_prompt=0, n_response=90, priority=1)
    too_late = request(prompt=3, n_prompt=0, n_response=90, priority=1)
    for one, entered in ((old, 0.0), (in_time, AGEING_S - 1), (too_late, AGEING_S + 1)):
        s.add([one], entered)
    assert drain(s) == [[in_time], [old], [too_late]]


@pytest.mark.parametrize(
    ("waiting", "tokens_per_s", "wait_s"),
    [(500, 100.0, 4.52), (5000, 0.0, 1.0), (5000, 0.001, MAX_RETRY_AFTER_S)],
)
def test_overloaded_admits_nothing_and_sets_retry_after(waiting, tokens_per_s, wait_s):
    s = scheduler(max_queued_tokens=50)
    s.add([request(prompt=1, n_prompt=0, n_response=waiting)], 0.0)

    small = [request(prompt, n_prompt=0, n_response=1) for prompt in (2, 3)]
    with pytest.raises(Overloaded, match=r"retry in \d+\.\d s") as raised:
        s.add(small, 0.0, tokens_per_s)
    assert raised.value.retry_after_s == pytest.approx(wait_s)
    assert len(s) == 1


@pytest.mark.parametrize(
    ("calls", "wait"),
    [
        pytest.param([[75], [50] * 40], False, id="any call while a quarter is free"),
        pytest.param([[100]] * 64, True, id="64 times its size of calls that wait"),
    ],
)
def test_admission_limits(calls, wait):
    s = scheduler(max_queued_tokens=100)
    serials = count()
    for lengths in calls:
        call = [request(prompt=1, n_prompt=0, n_response=n, serial=next(serials)) for n in lengths]
        s.add(call, 0.0, wait=wait)

    with pytest.raises(Overloaded, match="send fewer tokens at once"):
        s.add([request(prompt=1, n_prompt=0, n_response=1)], 0.0, wait=wait)


def test_calls_that_wait_leave_room_for_a_limited_number_of_others():
    s = scheduler(max_queued_tokens=100)
    s.add([request(prompt=0, n_prompt=0, n_response=1000)], 0.0, wait=True)
    posts = [request(prompt, n_prompt=0, n_response=10) for prompt in range(1, 12)]

    for post in posts[:10]:
        s.add([post], 0.0)
    with pytest.raises(Overloaded):
        s.add(posts[10:], 0.0)

    s.cancel(posts[0])
    s.add(posts[10:], 0.0)


def test_the_hard_limit_also_holds_for_a_call_that_cannot_wait():
    s = scheduler(max_queued_tokens=100)
    s.add([request(prompt=0, n_prompt=0, n_response=6300)], 0.0, wait=True)

    with pytest.raises(Overloaded, match="limit of 6400"):
        s.add([request(prompt=1, n_prompt=0, n_response=101, serial=1)], 0.0)


# Batches: (prompt, tokens of the prompt, tokens of the response), by their place in line.
BATCHES = {
    "responses to one prompt, which is counted once": (
        [(1, 40, 10), (2, 40, 30), (1, 40, 10), (1, 40, 10), (1, 40, 10)],
        [[0, 2, 3, 4], [1]],
    ),
    "a whole batch under the prompt that is first": ([(1, 40, 2)] * 30, [list(range(30))]),
    "a request over the budget runs alone": (
        [(1, 0, 60), (2, 0, 500), (3, 0, 50)],
        [[0], [1], [2]],
    ),
    "responses to a prompt over the budget": (
        [(1, 500, 40), (2, 0, 20), *[(1, 500, 40)] * 8],
        [[0, *range(2, 9)], [1], [9]],
    ),
    "a request that does not fit is skipped and leads the next batch": (
        [(1, 0, 60), (2, 0, 50), (3, 0, 40), (4, 0, 30)],
        [[0, 2], [1, 3]],
    ),
    "a batch is closed after too many skipped requests": (
        [(1, 0, 90)] * (MAX_SKIPPED + 1) + [(2, 0, 10)],
        [[0], [1, MAX_SKIPPED + 1], *([i] for i in range(2, MAX_SKIPPED + 1))],
    ),
}


@pytest.mark.parametrize(("line", "batches"), BATCHES.values(), ids=BATCHES)
def test_batch_contents(line, batches):
    s = scheduler()
    waiting = [request(*lengths, serial) for serial, lengths in enumerate(line)]
    for entered, one in enumerate(waiting):
        s.add([one], 0.1 * entered)
    assert drain(s) == [[waiting[i] for i in batch] for batch in batches]


def test_a_batch_has_only_the_adapter_of_the_first_request():
    s = scheduler()
    mixed = [
        request(prompt=1, n_prompt=10, n_response=10, serial=i, adapter="ab"[i % 2])
        for i in range(2 * MAX_SKIPPED)
    ]
    s.add(mixed, 0.0)
    held = prompts_of(*mixed)
    assert [s.take(held) for _ in range(2)] == [mixed[0:18:2], mixed[1:18:2]]


def test_a_cached_prompt_jumps_the_queue_but_not_the_first_request():
    s = scheduler()
    first = request(prompt=1, n_prompt=10, n_response=60, serial=0)
    second = request(prompt=2, n_prompt=10, n_response=30, serial=1)
    known = request(prompt=3, n_prompt=10, n_response=30, serial=2)

    s.add([first, second, known], 0.0)
    assert s.take(prompts_of(known)) == [first]

    small = request(prompt=4, n_prompt=10, n_response=10, serial=3)
    s.add([small], 0.0)
    assert s.take(prompts_of(known)) == [second, known, small]


@given(flood=st.integers(20, 60), n_prompts=st.integers(1, 5), held=st.booleans())
def test_half_of_each_batch_is_filled_in_queue_order(flood, n_prompts, held):
    """This holds even if many later requests share a prompt with the batch or the cache."""
    s = scheduler()
    line = [request(prompt=i, n_prompt=10, n_response=5) for i in range(n_prompts)]
    line += [request(prompt=100 + i, n_prompt=0, n_response=10) for i in range(20)]
    sharers = [
        request(prompt=200 + i if held else i % n_prompts, n_prompt=10, n_response=5, serial=i)
        for i in range(flood)
    ]
    s.add(line, 0.0)
    s.add(sharers, 0.1)
    batch = s.take(prompts_of(*sharers) if held else ())
    assert sum(r.encoding.n_tokens for r in batch if r in line) >= BUDGET // 2 - 10
    assert any(r in sharers for r in batch)
    assert unique_tokens(batch) <= BUDGET


def test_without_sharing_every_prompt_is_counted():
    s = Scheduler(SchedulerConfig(), BUDGET, share_prompts=False)
    s.add([request(prompt=1, n_prompt=40, n_response=10, serial=i) for i in range(4)], 0.0)
    assert s.queued_tokens == 200
    assert [len(batch) for batch in drain(s)] == [2, 2]


def test_the_turns_of_an_episode_are_one_batch():
    ids = np.arange(4000, dtype=np.int32)
    lengths = range(200, 4001, 200)
    turns = [Request(Encoding(ids[:n], n - 100)) for n in lengths]
    s = Scheduler(SchedulerConfig(), 8192)
    s.add(turns, 0.0)
    assert 4000 <= s.queued_tokens < 4000 + 2 * BLOCK_TOKENS * len(turns)
    assert [set(batch) for batch in drain(s)] == [set(turns)]


def test_a_shared_system_prompt_is_counted_once():
    system = np.arange(10 * BLOCK_TOKENS, dtype=np.int32)
    chats = [np.append(system, np.full(40, i, np.int32)) for i in range(8)]
    s = Scheduler(SchedulerConfig(), 1024)
    s.add([Request(Encoding(ids, len(ids) - 20)) for ids in chats], 0.0)
    assert s.queued_tokens == len(system) + 8 * 40
    assert len(s.take()) == 8


def test_a_later_turn_goes_to_the_replica_with_its_longest_prefix():
    affinity = PrefixAffinity()
    ids = np.arange(900, dtype=np.int32)
    affinity.record("system prompt", [Encoding(np.append(ids[:200], ids[:99]), 250)])
    affinity.record("earlier turn", [Encoding(ids[:600], 550)])
    assert affinity.find_replicas(Encoding(ids, 800)) == {"earlier turn"}
    assert len(affinity.find_replicas(Encoding(ids[:200], 150))) == 2
    assert not affinity.find_replicas(Encoding(ids, 800, adapter="other"))


def test_affinity_remembers_the_latest_prefixes_of_the_latest_256_replicas():
    affinity = PrefixAffinity()
    responses = [
        request(prompt=i, n_prompt=5, n_response=1).encoding
        for i in range(PREFIXES_PER_REPLICA + 1)
    ]
    without_prompt = request(prompt=9, n_prompt=0, n_response=6).encoding

    affinity.record("a", [*responses[:-1], responses[0], responses[-1], without_prompt])
    assert [affinity.find_replicas(response) for response in responses[:3]] == [{"a"}, set(), {"a"}]
    assert list(affinity.get_prefixes("a"))[-1:] == list(compute_anchors(responses[-1]))

    for replica in ("b", "a", *range(255)):
        affinity.record(replica, responses[:1])
    assert affinity.find_replicas(responses[0]) == {"a", *range(255)}


@pytest.mark.parametrize("share_prompts", [True, False])
@pytest.mark.parametrize(
    ("wait", "n_fitting"), [(False, 8), (True, 8 * IMAGE_WAITING_LIMIT_FACTOR)]
)
def test_queued_images_count_by_their_bytes(share_prompts, wait, n_fitting):
    def add(*shades, response=1):
        chat = make_chat(*shades, response=response, n_bytes=IMAGE_BYTES_PER_TOKEN * 1000 // 8)
        queue.add([Request(chat)], 0.0, wait=wait)

    queue = Scheduler(SchedulerConfig(max_queued_tokens=1000), 100, share_prompts)
    for _ in range(2):  # A drained queue has all its room again.
        for shade in range(n_fitting):
            add(shade)
        with pytest.raises(Overloaded, match="bytes of images"):
            add(n_fitting)
        add(0, response=2)  # This image is already queued.
        add()
        assert sum(map(len, drain(queue))) == n_fitting + 2


def test_images_of_waiting_calls_leave_room_for_other_calls():
    limit = IMAGE_BYTES_PER_TOKEN * 1000
    queue = Scheduler(SchedulerConfig(max_queued_tokens=1000), 100)
    queue.add([Request(make_chat(1, n_bytes=2 * limit))], 0.0, wait=True)
    queue.add([Request(make_chat(2, n_bytes=limit // 2))], 0.0)
    assert len(queue) == 2


@given(
    chats=st.lists(st.lists(st.integers(1, 9), max_size=5), min_size=1, max_size=20),
    n_prompt=st.sampled_from([2, 70]),
)
def test_a_batch_has_a_bounded_size_in_bytes(chats, n_prompt):
    def list_images(requests):
        return {image for request in requests for image in request.encoding.images}

    queue = Scheduler(SchedulerConfig(), 100)
    queue.add([Request(make_chat(*shades, n_prompt=n_prompt)) for shades in chats], 0.0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(f"{Scheduler.__module__}.MAX_BATCH_IMAGE_BYTES", 3 * len(make_image(1).file))
        batches = drain(queue)

    assert sum(map(len, batches)) == len(chats)
    for batch in batches:
        assert len(list_images(batch)) <= 3 or list_images(batch) == list_images(batch[:1])
