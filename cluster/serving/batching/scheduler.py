"""Request scheduler: token budget, priority ageing, deadlines, shared prefixes and backpressure.

The scheduler has no clock, I/O or asyncio; times are passed in, in seconds. Each of these
invariants is a property test:

- A request leaves exactly once, by being taken, expiring or being cancelled.
- A batch stays within the token budget, with shared prefixes counted once. If its first request
  alone exceeds the budget, requests that share most of their tokens with that request may still
  join, and add at most one budget's worth of tokens.
- The responses to a long prompt leave together, and may add `GROUP_BUDGETS - 1` further budgets.
  The engine divides such a batch into forward passes.
- A batch holds requests for one adapter.
- A batch's distinct images take at most `MAX_BATCH_IMAGE_BYTES`, or are those of its first request.
- The first request in the queue is in the next batch, unless `placement` names another. Long
  prompts aside, at least half of the budget is filled in queue order; the rest may go to later
  requests that share a prefix with the batch or with the replica's prefix cache. A request that
  does not fit keeps its place.
- An empty queue admits any call. Only calls without `wait=True` count towards `max_queued_tokens`.
  Beyond it, the queue admits only calls that pass `wait=True` or whose priority puts them first.
  All calls count towards the hard limit, which is `WAITING_LIMIT_FACTOR` times as high.
- The bytes of the distinct images in the queue have two such limits of their own. A queue without
  images admits those of any call.

A request gains one priority level per `ageing_s` of waiting, so the queue is sorted by arrival time
minus `priority * ageing_s`. All requests age alike, so a plain heap keeps their order.
"""

from __future__ import annotations

import heapq
import sys
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import count, filterfalse
from typing import Generic, Protocol, TypeVar

from cluster.config import SchedulerConfig
from cluster.errors import MAX_RETRY_AFTER_S, Overloaded
from cluster.serving.batching.prefixes import (
    PrefixKey,
    compute_anchors,
    find_shareable_blocks,
    has_long_prompt,
)
from cluster.types import Encoding


class Request(Protocol):
    """A request to schedule. A higher priority runs sooner, and the deadline is optional."""

    @property
    def encoding(self) -> Encoding: ...
    @property
    def priority(self) -> int: ...
    @property
    def deadline(self) -> float | None: ...


R = TypeVar("R", bound=Request)
WAITING_LIMIT_FACTOR = 64
"""The hard limit on queued tokens, as a multiple of `max_queued_tokens`.

A call may exceed `max_queued_tokens` up to this limit if it passes `wait=True`, or if its priority
puts it first in the queue. By default, the limit amounts to 1 GB of token ids.
"""
IMAGE_BYTES_PER_TOKEN = 64
IMAGE_WAITING_LIMIT_FACTOR = 4
"""The limit on queued images is `IMAGE_BYTES_PER_TOKEN` times `max_queued_tokens`, and their hard
limit is this many times as high. By default, these are 256 MB and 1 GB."""
MAX_BATCH_IMAGE_BYTES = 32 * 2**20
"""Tokens do not bound a batch's size, because a file of several megabytes may have only four."""
MAX_SKIPPED = 16
"""A batch is closed after skipping this many requests that do not fit. On long-tailed lengths (mean
1.5k tokens, budget 16k), batches are then 99% full, against 92% without skipping."""
MAX_PASSED = 256
"""The most requests that one batch overtakes because another replica has their prompt."""
GROUP_BUDGETS = 3
"""The size, in token budgets, to which the responses to a long prompt may extend a batch. It bounds
the wait of a higher priority, which cannot overtake a batch that has been sent."""
MIN_SHARED_FRACTION = 0.25
"""A request may jump the queue to join a batch with which it shares a prefix. That prefix must
cover the request's whole prompt, or at least this fraction of the request's tokens."""


@dataclass(eq=False, slots=True)
class Entry(Generic[R]):
    """A waiting request.

    Attributes:
        serial: The order of arrival.
        own_tokens: The number of tokens that cannot be shared with another request.
        blocks: The length of each block of tokens that can be shared, by its hash.
        anchors: Hashes of its prefixes, longest first, for finding requests to batch with it.
        groups: The hashes in `anchors` whose prefix is long enough that this request may jump the
            queue to join a batch with the same prefix.
        prompt: The hash of its prompt, if that is long.
        can_wait: Whether its call passed `wait=True`.
        images: The size of each of its images in bytes, by digest, or None without images.
    """

    request: R
    serial: int
    own_tokens: int
    blocks: dict[PrefixKey, int] = field(default_factory=dict)
    anchors: Sequence[PrefixKey] = ()
    groups: Sequence[PrefixKey] = ()
    prompt: PrefixKey | None = None
    waiting: bool = True
    can_wait: bool = False
    images: dict[bytes, int] | None = None

    @property
    def adapter(self) -> str:
        return self.request.encoding.adapter

    def count_new_tokens(self, known: Container[PrefixKey]) -> int:
        new = filterfalse(known.__contains__, self.blocks)
        return self.own_tokens + sum(map(self.blocks.__getitem__, new))


HeapItem = tuple[float, int, Entry[R]]


class _TokenCount(Generic[R]):
    """The tokens of some waiting requests, with shared prefixes counted once."""

    def __init__(self) -> None:
        self.total = 0
        self._block_counts: dict[PrefixKey, int] = {}

    def count_new(self, entries: Sequence[Entry[R]]) -> int:
        """Return the tokens that `entries` would add."""
        blocks = {key: n for entry in entries for key, n in entry.blocks.items()}
        in_blocks = sum(n for key, n in blocks.items() if key not in self._block_counts)
        return in_blocks + sum(entry.own_tokens for entry in entries)

    def add(self, entry: Entry[R]) -> None:
        counts = self._block_counts
        self.total += entry.count_new_tokens(counts)
        for key in entry.blocks:
            counts[key] = counts.get(key, 0) + 1

    def remove(self, entry: Entry[R]) -> None:
        counts = self._block_counts
        for key in entry.blocks:
            remaining = counts.pop(key) - 1
            if remaining:
                counts[key] = remaining
        self.total -= entry.count_new_tokens(counts)


class _ImageBytes(Generic[R]):
    """The bytes of the images of some requests, with each image counted once."""

    def __init__(self) -> None:
        self.total = 0
        self._counts: dict[bytes, int] = {}

    def count_new(self, entries: Sequence[Entry[R]]) -> int:
        """Return the bytes that `entries` would add."""
        sizes = {key: n for entry in entries if entry.images for key, n in entry.images.items()}
        return sum(n for digest, n in sizes.items() if digest not in self._counts)

    def add(self, images: Mapping[bytes, int]) -> None:
        for digest, n_bytes in images.items():
            if digest not in self._counts:
                self.total += n_bytes
            self._counts[digest] = self._counts.get(digest, 0) + 1

    def remove(self, images: Mapping[bytes, int]) -> None:
        for digest, n_bytes in images.items():
            self._counts[digest] -= 1
            if not self._counts[digest]:
                del self._counts[digest]
                self.total -= n_bytes


@dataclass(eq=False, slots=True)
class _FormingBatch(Generic[R]):
    """A batch that is being filled.

    Attributes:
        capacity: The tokens that remain in its budget.
        out_of_turn: How many of those tokens may still go to requests that are taken ahead of their
            turn because they share a prefix.
        share: The size beyond which it must not exceed its budget.
        excludes: Whether a request is to be left for another replica.
        oversized: Whether its first request alone exceeds the token budget.
    """

    capacity: int
    out_of_turn: int
    share: int | None
    excludes: Callable[[Entry[R]], bool]
    oversized: bool = False
    n_tokens: int = 0
    requests: list[R] = field(default_factory=list)
    blocks: set[PrefixKey] = field(default_factory=set)
    image_bytes: _ImageBytes[R] = field(default_factory=_ImageBytes)

    def has_room_for_images(self, entry: Entry[R]) -> bool:
        added = self.image_bytes.count_new([entry]) if entry.images else 0
        return not added or self.image_bytes.total + added <= MAX_BATCH_IMAGE_BYTES

    def accepts(self, entry: Entry[R], cost: int) -> bool:
        if cost > self.capacity or not self.has_room_for_images(entry):
            return False
        shares_most = 2 * cost < entry.request.encoding.n_tokens
        return shares_most or not self.oversized

    def add(self, entry: Entry[R], cost: int) -> None:
        self.n_tokens += cost
        if cost > self.capacity and not self.requests:
            self.oversized = True
        else:
            self.capacity -= cost
        self.blocks.update(entry.blocks)
        self.requests.append(entry.request)
        if entry.images:
            self.image_bytes.add(entry.images)


class Scheduler(Generic[R]):
    """Orders requests and forms batches.

    Attributes:
        max_group_tokens: `GROUP_BUDGETS` in tokens.
    """

    def __init__(
        self, config: SchedulerConfig, token_budget: int, share_prompts: bool = True
    ) -> None:
        self.max_group_tokens = GROUP_BUDGETS * token_budget
        self._config = config
        self._budget = token_budget
        self._share_prefixes = share_prompts
        self._entries: dict[int, Entry[R]] = {}
        self._tokens: _TokenCount[R] = _TokenCount()
        self._plain_tokens: _TokenCount[R] = _TokenCount()  # of the calls that cannot wait
        self._image_bytes: _ImageBytes[R] = _ImageBytes()
        self._plain_image_bytes: _ImageBytes[R] = _ImageBytes()
        self._groups: dict[PrefixKey, dict[int, Entry[R]]] = {}
        self._queues: dict[str, list[HeapItem[R]]] = {}  # by adapter
        self._deadlines: list[HeapItem[R]] = []
        self._serial = count()

    def __len__(self) -> int:
        return len(self._entries)

    @property
    def queued_tokens(self) -> int:
        """The waiting tokens, with shared prefixes counted once."""
        return self._tokens.total

    def add(
        self,
        requests: Sequence[R],
        entered: float,
        tokens_per_s: float = 0.0,
        *,
        wait: bool = False,
    ) -> None:
        """Queue all of `requests`, or none.

        Args:
            requests: The requests of one call.
            entered: The time at which the call arrived.
            tokens_per_s: How fast the replicas drain the queue, or 0 if that is unknown.
            wait: Whether to accept the requests beyond `max_queued_tokens`, up to a much higher
                hard limit. Otherwise the requests are accepted if their tokens fit within
                `max_queued_tokens`, or if at least a quarter of that limit is free. Calls that
                wait do not use up that limit.

        Raises:
            Overloaded: The queue is too full. The error says when to retry.
        """
        entries = [self._build_entry(request) for request in requests]
        if self._entries:
            is_limited = not wait and not self._would_be_first(requests, entered)
            self._require_room(entries, is_limited, tokens_per_s)
            if self._image_bytes.total:
                self._require_room_for_images(entries, is_limited, tokens_per_s)
        for entry in entries:
            entry.can_wait = wait
            self._insert(entry, entered)

    def cancel(self, request: R) -> bool:
        """Drop a request, and return whether it was still waiting."""
        entry = self._entries.get(id(request))
        if entry is None:
            return False
        self._remove(entry)
        return True

    def expire(self, now: float) -> list[R]:
        """Remove and return the requests whose current deadline has passed."""
        expired = []
        while self._deadlines and self._deadlines[0][0] <= now:
            _, serial, entry = heapq.heappop(self._deadlines)
            deadline = entry.request.deadline
            if not entry.waiting or deadline is None:
                continue
            if deadline > now:
                heapq.heappush(self._deadlines, (deadline, serial, entry))
                continue
            self._remove(entry)
            expired.append(entry.request)
        return expired

    def find_next_deadline(self) -> float | None:
        """Return the earliest deadline with which a waiting request was queued."""
        while self._deadlines and not self._deadlines[0][2].waiting:
            heapq.heappop(self._deadlines)
        return self._deadlines[0][0] if self._deadlines else None

    def iter_waiting(self) -> Iterator[Entry[R]]:
        """Yield the waiting requests in queue order. The queue must not change meanwhile."""
        self._peek()
        frontier = sorted((queue[0], 0, queue) for queue in self._queues.values())
        while frontier:
            (_, _, entry), index, queue = heapq.heappop(frontier)
            if entry.waiting:
                yield entry
            for child in range(2 * index + 1, min(2 * index + 3, len(queue))):
                heapq.heappush(frontier, (queue[child], child, queue))

    def take(
        self,
        cached: Collection[PrefixKey] = (),
        first: Entry[R] | None = None,
        excludes: Callable[[Entry[R]], bool] = lambda _: False,
        share: int | None = sys.maxsize,
    ) -> list[R]:
        """Remove and return the next batch, which is empty if nothing waits. Call `expire` first.

        Args:
            cached: Hashes of the prefixes that the replica has cached; see `compute_anchors`.
            first: The request to begin with, instead of the first in the queue.
            excludes: Whether a request is to be left for another replica.
            share: The size up to which the responses to a long prompt may exceed the budget. With
                None, they get no more room than other requests that share a prefix.
        """
        first = first or next(self.iter_waiting(), None)
        if first is None:
            return []
        batch = _FormingBatch(self._budget, self._budget // 2, share, excludes)
        self._take_with_sharers(first, batch, cached)
        skipped: list[HeapItem[R]] = []
        passed: list[HeapItem[R]] = []
        while batch.capacity >= 0 and len(skipped) < MAX_SKIPPED and len(passed) < MAX_PASSED:
            front = self._peek(first.adapter)
            if front is None:
                break
            entry = front[2]
            queue = self._queues[first.adapter]
            if passed and entry.request.priority < passed[-1][2].request.priority:
                break
            if excludes(entry):
                passed.append(heapq.heappop(queue))
            elif batch.accepts(entry, entry.count_new_tokens(batch.blocks)):
                self._take_with_sharers(entry, batch)
            else:
                skipped.append(heapq.heappop(queue))
        for item in skipped + passed:
            heapq.heappush(self._queues.setdefault(first.adapter, []), item)
        return batch.requests

    def _take_with_sharers(
        self, entry: Entry[R], batch: _FormingBatch[R], cached: Collection[PrefixKey] = ()
    ) -> None:
        self._remove(entry)
        batch.add(entry, entry.count_new_tokens(batch.blocks))
        if entry.prompt is not None:
            self._take_responses(self._groups.get(entry.prompt, {}), batch)
        for key in filter(self._groups.__contains__, (*entry.anchors, *cached)):
            self._take_group(self._groups[key], batch, entry.adapter)

    def _take_responses(self, group: dict[int, Entry[R]], batch: _FormingBatch[R]) -> None:
        """Add the other responses to a long prompt, oldest first, even beyond the budget."""
        while group and batch.share is not None:
            entry = next(iter(group.values()))
            cost = entry.count_new_tokens(batch.blocks)
            extended = batch.capacity + self.max_group_tokens - self._budget
            fits = batch.accepts(entry, cost) or cost <= min(extended, batch.share - batch.n_tokens)
            is_outranked = entry.request.priority < batch.requests[0].priority
            if not fits or is_outranked or not batch.has_room_for_images(entry):
                return
            self._remove(entry)
            batch.add(entry, cost)

    def _take_group(
        self, group: dict[int, Entry[R]], batch: _FormingBatch[R], adapter: str
    ) -> None:
        """Add requests that share a prefix to the batch, oldest first, ahead of the queue order."""
        while group:
            entry = next(iter(group.values()))
            cost = entry.count_new_tokens(batch.blocks)
            if (
                entry.adapter != adapter
                or cost > batch.out_of_turn
                or not batch.accepts(entry, cost)
                or batch.excludes(entry)
            ):
                return
            batch.out_of_turn -= cost
            self._remove(entry)
            batch.add(entry, cost)

    def _require_room(
        self, entries: Sequence[Entry[R]], is_limited: bool, tokens_per_s: float
    ) -> None:
        """Raise Overloaded beyond the hard limit, or if `is_limited`, `max_queued_tokens`."""
        added = self._tokens.count_new(entries)
        limit, excess = _find_excess(
            added,
            total=self.queued_tokens,
            plain_total=self._plain_tokens.total if is_limited else None,
            plain_limit=self._config.max_queued_tokens,
            waiting_factor=WAITING_LIMIT_FACTOR,
        )
        if excess > 0:
            wait_s = _estimate_wait_s(excess, tokens_per_s)
            raise Overloaded(
                f"{self.queued_tokens} tokens are queued, and {added} more would exceed the "
                f"queue's limit of {limit}; retry in {wait_s:.1f} s, or send fewer tokens at once",
                retry_after_s=wait_s,
            )

    def _require_room_for_images(
        self, entries: Sequence[Entry[R]], is_limited: bool, tokens_per_s: float
    ) -> None:
        """Raise Overloaded like `_require_room`, but for the bytes of images."""
        queued = self._image_bytes.total
        added = self._image_bytes.count_new(entries)
        limit, excess = _find_excess(
            added,
            total=queued,
            plain_total=self._plain_image_bytes.total if is_limited else None,
            plain_limit=IMAGE_BYTES_PER_TOKEN * self._config.max_queued_tokens,
            waiting_factor=IMAGE_WAITING_LIMIT_FACTOR,
        )
        if excess > 0:
            wait_s = _estimate_wait_s(excess * self.queued_tokens / queued, tokens_per_s)
            raise Overloaded(
                f"{queued} bytes of images are queued, and {added} more would exceed the queue's "
                f"limit of {limit}; retry in {wait_s:.1f} s, or send fewer images at once",
                retry_after_s=wait_s,
            )

    def _would_be_first(self, requests: Sequence[R], entered: float) -> bool:
        front = self._peek()
        place = min((self._compute_place(r.priority, entered) for r in requests), default=0.0)
        return front is not None and place < front[0]

    def _compute_place(self, priority: int, entered: float) -> float:
        return entered - priority * self._config.ageing_s

    def _build_entry(self, request: R) -> Entry[R]:
        encoding = request.encoding
        serial = next(self._serial)
        images = None
        if encoding.images:
            images = {image.digest: len(image.file) for image in encoding.images}
        if not self._share_prefixes:
            return Entry(request, serial, encoding.n_tokens, images=images)
        blocks = find_shareable_blocks(encoding)
        lengths = compute_anchors(encoding)
        needed = min(
            encoding.prompt_len or encoding.n_tokens, MIN_SHARED_FRACTION * encoding.n_tokens
        )
        groups = [key for key, length in lengths.items() if length >= needed]
        own_tokens = encoding.n_tokens - sum(blocks.values())
        prompt = None
        if has_long_prompt(encoding, self._budget):
            prompt = next(key for key, length in lengths.items() if length == encoding.prompt_len)
        return Entry(
            request, serial, own_tokens, blocks, list(lengths), groups, prompt, images=images
        )

    def _insert(self, entry: Entry[R], entered: float) -> None:
        request = entry.request
        serial = entry.serial
        self._entries[id(request)] = entry
        self._tokens.add(entry)
        if not entry.can_wait:
            self._plain_tokens.add(entry)
        if entry.images:
            self._image_bytes.add(entry.images)
            if not entry.can_wait:
                self._plain_image_bytes.add(entry.images)
        for key in entry.groups:
            self._groups.setdefault(key, {})[serial] = entry
        place = self._compute_place(request.priority, entered)
        heapq.heappush(self._queues.setdefault(entry.adapter, []), (place, serial, entry))
        if request.deadline is not None:
            heapq.heappush(self._deadlines, (request.deadline, serial, entry))

    def _remove(self, entry: Entry[R]) -> None:
        entry.waiting = False
        del self._entries[id(entry.request)]
        self._tokens.remove(entry)
        if not entry.can_wait:
            self._plain_tokens.remove(entry)
        if entry.images:
            self._image_bytes.remove(entry.images)
            if not entry.can_wait:
                self._plain_image_bytes.remove(entry.images)
        for key in entry.groups:
            del self._groups[key][entry.serial]
            if not self._groups[key]:
                del self._groups[key]
        limit = 2 * len(self._entries) + 64
        if sum(map(len, self._queues.values())) > limit or len(self._deadlines) > limit:
            self._compact_heaps()

    def _compact_heaps(self) -> None:
        """Purge removed requests from the heaps, so that their token ids can be freed."""
        for heap in (*self._queues.values(), self._deadlines):
            heap[:] = [item for item in heap if item[2].waiting]
            heapq.heapify(heap)

    def _peek(self, adapter: str | None = None) -> HeapItem[R] | None:
        """Return the heap entry of the next request for `adapter`, or for any adapter if None."""
        fronts = []
        adapters = list(self._queues) if adapter is None else [adapter]
        for name in adapters:
            queue = self._queues.get(name, [])
            while queue and not queue[0][2].waiting:
                heapq.heappop(queue)
            if queue:
                fronts.append(queue[0])
            else:
                self._queues.pop(name, None)
        return min(fronts, default=None)


def _find_excess(
    added: int, *, total: int, plain_total: int | None, plain_limit: int, waiting_factor: int
) -> tuple[int, int]:
    """Return the limit for a call's tokens or bytes, and the excess, which is positive if any.

    Args:
        added: What the call would add to the queue.
        total: What is queued.
        plain_total: The part of `total` from calls that cannot wait, or None if only the hard limit
            applies to this call.
        plain_limit: The limit for those calls.
        waiting_factor: The hard limit, as a multiple of `plain_limit`.
    """
    if not added:
        return plain_limit, 0
    if plain_total is not None:
        needed = min(added, max(1, plain_limit // 4))
        if total + needed <= plain_limit or plain_total + needed > plain_limit:
            return plain_limit, total + needed - plain_limit
    hard_limit = waiting_factor * plain_limit
    return hard_limit, total + added - hard_limit


def _estimate_wait_s(n_tokens: float, tokens_per_s: float) -> float:
    return min(MAX_RETRY_AFTER_S, n_tokens / tokens_per_s if tokens_per_s > 0 else 1.0)
