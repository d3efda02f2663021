"""The request table deduplicates sequences across calls and caches recent results for retries."""

from __future__ import annotations

import asyncio
import hashlib
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from cluster.errors import DeadlineExceeded, InvalidInput, RewardError
from cluster.serving.batching.scheduler import Scheduler
from cluster.serving.protocol import ItemResult, Source
from cluster.types import Encoding

SequenceKey = bytes
SequenceResult = ItemResult | RewardError
MAX_CACHED_RESULTS = 200_000
"""The maximum number of cached results, which take about 100 MB."""
MAX_LOADS = 10_000
"""The maximum number of weight loads that the request table remembers. A replica gives each load a
random id, so that results from old and new weights can be told apart."""
MAX_JOIN_AGE_S = 300.0
"""Seconds for which new calls share the result of an equal sequence in flight. After that, the
sequence is scored again, because its replica may never respond."""


@dataclass(eq=False, slots=True)
class QueuedSequence:
    """A token sequence that is queued or in flight, shared by all calls that contain it.

    Attributes:
        deadline: The latest deadline of those calls, or None if one of them has none.
        entered_at: The time at which the first of those calls arrived.
        waiters: The calls that wait for it, each with the sequence's index in that call.
        sent_at: The time at which it was sent to a replica, or None while it is queued.
        errors: Its errors on the replicas that have tried it.
    """

    encoding: Encoding
    key: SequenceKey
    priority: int
    deadline: float | None
    entered_at: float
    waiters: list[tuple[PendingCall, int]] = field(default_factory=list)
    sent_at: float | None = None
    errors: tuple[RewardError, ...] = ()

    def can_join(self, priority: int, now: float) -> bool:
        """Return whether a new call can wait for this sequence instead of queueing a duplicate.

        It cannot if this sequence is queued at a lower priority, or has been in flight too long.
        """
        if self.sent_at is not None:
            return now - self.sent_at < MAX_JOIN_AGE_S
        return priority <= self.priority

    def join(self, call: PendingCall, index: int) -> None:
        """Make this sequence's result also go to item `index` of `call`.

        The sequence stays queued until the latest deadline of its calls, but each call still times
        out at its own deadline.
        """
        self.waiters.append((call, index))
        if self.deadline is not None:
            self.deadline = None if call.deadline is None else max(self.deadline, call.deadline)


class PendingCall:
    """Collects the results of one call.

    Args:
        n: The number of items.
        deadline: The time at which unfinished items expire, if any.
        entered_at: The time at which the call arrived.
        explain_timeout: Returns text to append to the `DeadlineExceeded` message.
    """

    def __init__(
        self,
        n: int,
        deadline: float | None,
        entered_at: float = 0.0,
        explain_timeout: Callable[[], str] = str,
    ) -> None:
        self.results: list[SequenceResult | None] = [None] * n
        self.sequences: list[QueuedSequence | None] = [None] * n
        self.deadline = deadline
        self.entered_at = entered_at
        self._explain_timeout = explain_timeout
        self._n_pending = n
        self._new_indices: list[int] = []
        self._changed = asyncio.Event()

    def set_result(self, index: int, result: SequenceResult) -> None:
        """Set the result of an item, unless it already has one."""
        if self.results[index] is None:
            self.results[index] = result
            self._n_pending -= 1
            self._new_indices.append(index)
            self._changed.set()

    async def iter_completed(self) -> AsyncIterator[list[int]]:
        """Yield the indices of newly finished items, until all have a result or an error."""
        while self._n_pending or self._new_indices:
            try:
                async with asyncio.timeout_at(self.deadline):
                    await self._changed.wait()
            except TimeoutError:
                message = "the deadline passed before the item was scored"
                self.fail_remaining(DeadlineExceeded(message + self._explain_timeout()))
            self._changed.clear()
            new = self._new_indices
            self._new_indices = []
            yield new

    async def wait_for_rest(self, seconds: float) -> list[int]:
        """Wait until the call has finished or `seconds` have passed, and return the new indices."""
        indices = []
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                async for new in self.iter_completed():
                    indices += new
        return indices

    @property
    def is_finished(self) -> bool:
        """Whether every item has a result."""
        return not self._n_pending

    def get_results(self, indices: Sequence[int]) -> list[SequenceResult]:
        """Return the results for indices that `iter_completed` yielded."""
        return [result for i in indices if (result := self.results[i]) is not None]

    def get_all_results(self) -> list[SequenceResult]:
        """Return all results of a finished call, in request order."""
        results = [result for result in self.results if result is not None]
        assert len(results) == len(self.results), "the call has not finished"
        return results

    def fail_remaining(self, error: RewardError) -> None:
        """Finish the call by giving `error` to every item that has no result."""
        for i, result in enumerate(self.results):
            if result is None:
                self.set_result(i, error)


class RequestTable:
    """Holds the pending sequences and the cached results in front of one scheduler.

    Invariants:

    - Every item of a call gets exactly one result.
    - A sequence is scored once, however many calls contain it. A client's retry after a timeout
      joins the first attempt or finds its cached result.
    - A result is cached only while the weights that produced it are served.
    - A sequence without waiters leaves the queue. If it is already in flight, it finishes.

    The table is used only on the batcher's event loop. Times are `time.monotonic` seconds.
    """

    def __init__(self, dedupe_s: float, scheduler: Scheduler[QueuedSequence]) -> None:
        self._dedupe_s = dedupe_s
        self._scheduler = scheduler
        self._pending: dict[SequenceKey, QueuedSequence] = {}
        self._cache: OrderedDict[SequenceKey, tuple[float, ItemResult]] = OrderedDict()
        self._sources: dict[str, Source] = {}  # by adapter
        self._loads: OrderedDict[str, None] = OrderedDict()

    def admit(
        self,
        call: PendingCall,
        items: Sequence[Encoding],
        priority: int,
        now: float,
        *,
        wait: bool = False,
        tokens_per_s: float = 0.0,
    ) -> None:
        """Queue the items of a call, except those that are already cached or pending.

        A cached item gets its result at once. A duplicate of a pending sequence shares its result.
        `wait` and `tokens_per_s` are passed to `Scheduler.add`. After any exception, nothing of the
        call remains in the table.

        Raises:
            Overloaded: The queue is full and `wait` is false.
        """
        self._evict_expired(now)
        new_sequences: list[QueuedSequence] = []
        try:
            for i, encoding in enumerate(items):
                if not encoding.n_tokens:
                    call.set_result(
                        i, InvalidInput("the item is empty; it must have at least one token", i)
                    )
                    continue
                key = compute_sequence_key(encoding)
                if (cached := self._cache.get(key)) is not None:
                    call.set_result(i, cached[1]._replace(queue_s=0.0, forward_s=0.0))
                    continue
                sequence = self._pending.get(key)
                if sequence is None or not sequence.can_join(priority, now):
                    sequence = QueuedSequence(
                        encoding, key, priority, call.deadline, call.entered_at
                    )
                    self._pending[key] = sequence
                    new_sequences.append(sequence)
                sequence.join(call, i)
                call.sequences[i] = sequence
            self._scheduler.add(new_sequences, call.entered_at, tokens_per_s, wait=wait)
        except BaseException:
            self.remove(call)
            raise

    def settle(self, sequence: QueuedSequence, result: SequenceResult, now: float) -> None:
        """Deliver `result` to every call waiting for `sequence`. Only rewards are cached."""
        self._remove_pending(sequence)
        waiters = sequence.waiters
        sequence.waiters = []
        for call, i in waiters:
            call.set_result(i, _adjust_queue_time(call, result, now))
        if not isinstance(result, ItemResult):
            return
        adapter = sequence.encoding.adapter
        if result.load not in self._loads:
            self.record_load([result.load], {adapter: result.source})
        elif result.load == next(reversed(self._loads)):
            self._sources.setdefault(adapter, result.source)
        if result.source == self._sources.get(adapter):
            self._cache[sequence.key] = (now + self._dedupe_s, result)

    def record_load(self, loads: Sequence[str], sources: Mapping[str, Source]) -> None:
        """Record that a replica has loaded new weights, and drop the results of other weights.

        During a rolling update, replicas serve different weights, and the newest load counts as
        current. A result from a replica that is not updated yet is cached only if its model,
        revision, numerics and arithmetic equal the current ones.

        Args:
            loads: The random ids that the replica gave to its previous weights, if any, and to the
                new weights.
            sources: The weights that the replica serves from now on, by adapter name. The key "" is
                the base model.
        """
        self._loads.update(dict.fromkeys(loads))
        while len(self._loads) > MAX_LOADS:
            self._loads.popitem(last=False)
        changed = any(self._sources.get(name, new) != new for name, new in sources.items())
        if changed or len(loads) > 1:
            self._sources = dict(sources)
            self._cache.clear()
        else:
            self._sources |= sources

    def clear_cached_results(self) -> None:
        """Drop the results that are cached for retries."""
        self._cache.clear()

    def remove(self, call: PendingCall) -> None:
        """Remove a finished or abandoned call, and dequeue the sequences that only it waited for.

        Sequences in flight stay pending, so that a retry can join them.
        """
        for sequence in {id(s): s for s in call.sequences if s is not None and s.waiters}.values():
            sequence.waiters = [waiter for waiter in sequence.waiters if waiter[0] is not call]
            if not sequence.waiters and sequence.sent_at is None:
                self._remove_pending(sequence)
                self._scheduler.cancel(sequence)

    def has_waiters(self) -> bool:
        """Return whether a call waits for a sequence that is queued, in flight or to be retried."""
        return any(sequence.waiters for sequence in self._pending.values())

    def measure_oldest_age_s(self, now: float) -> float:
        """Return the age of the oldest pending sequence, or 0 if there is none."""
        first = next(iter(self._pending.values()), None)
        return 0.0 if first is None else now - first.entered_at

    def _remove_pending(self, sequence: QueuedSequence) -> None:
        if self._pending.get(sequence.key) is sequence:
            del self._pending[sequence.key]

    def _evict_expired(self, now: float) -> None:
        cache = self._cache
        while cache and (len(cache) > MAX_CACHED_RESULTS or next(iter(cache.values()))[0] <= now):
            cache.popitem(last=False)


def _adjust_queue_time(call: PendingCall, result: SequenceResult, now: float) -> SequenceResult:
    """Cap the queue time in `result` at the time that this call has actually waited.

    A shared or cached result may have been queued earlier, for another call.
    """
    if not isinstance(result, ItemResult):
        return result
    waited_s = max(0.0, now - call.entered_at - result.forward_s)
    return result._replace(queue_s=min(result.queue_s, waited_s))


def compute_sequence_key(encoding: Encoding) -> SequenceKey:
    """Return the hash by which the batcher recognizes duplicate sequences.

    It covers the token ids, the prompt length, the adapter and the full digest of each image. It
    also covers a fingerprint of the tokenizer and its settings, because a replica rejects ids from
    a different tokenizer.
    """
    digest = hashlib.blake2b(encoding.input_ids.tobytes(), digest_size=16)
    digest.update(encoding.prompt_len.to_bytes(4, "little"))
    for image in encoding.images:  # Two images can have the same negative id.
        digest.update(image.digest)
    if encoding.adapter:  # It may read a pad token that the base model's encoder has removed.
        digest.update(encoding.n_padding.to_bytes(4, "little", signed=True))
    digest.update(f"{encoding.fingerprint}\0{encoding.adapter}".encode(errors="surrogatepass"))
    return digest.digest()
