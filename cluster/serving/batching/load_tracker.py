"""Load tracker: a batcher's tokens in flight, its replicas' throughput, and batch metrics."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from cluster.errors import InvalidInput
from cluster.serving.autoscaling import reports
from cluster.serving.batching.prefixes import count_unique_tokens
from cluster.serving.batching.request_table import PendingCall, QueuedSequence
from cluster.serving.protocol import BatchResult
from cluster.serving.runs.arrivals import ArrivalLog
from cluster.serving.telemetry.metrics import ServingMetrics


class LoadTracker:
    """The load counters of one batcher.

    Attributes:
        running_tokens: The tokens in flight on replicas, with shared prefixes counted once.
        drain_rate: A replica's throughput, including the tokens that hit its prefix cache.
        compute_rate: A replica's throughput without those tokens. It predicts the duration of a
            batch that misses the cache.
        bursts: The latest burst of each job's calls.
    """

    def __init__(self, metrics: ServingMetrics, token_budget: int, share_prompts: bool) -> None:
        self.running_tokens = 0
        self.drain_rate = ReplicaRate()
        self.compute_rate = ReplicaRate()
        self.bursts = ArrivalLog()
        self._submitted_rate = ReplicaRate()  # with shared prefixes counted every time
        self._metrics = metrics
        self._token_budget = token_budget
        self._share_prompts = share_prompts

    @contextmanager
    def track_call(self, job: str | None, call: PendingCall) -> Iterator[None]:
        """Count an admitted call as in flight during the block, in the current burst of `job`."""
        job = job or ""
        tokens = sum(each.encoding.n_tokens for each in set(call.sequences) if each is not None)
        self.bursts.begin_call(job, tokens, time.monotonic())
        try:
            yield
        finally:
            rate = self._submitted_rate.tokens_per_s
            self.bursts.end_call(job, tokens, tokens / rate if rate else 0.0, time.monotonic())

    def report_bursts(self) -> dict[str, float]:
        """Return the statistics about each job's latest burst, for the autoscaler."""
        now = time.monotonic()
        return reports.encode_bursts(self.bursts.get_latest(now), now)

    def record_sent(self, sequences: Sequence[QueuedSequence]) -> int:
        """Record that a batch is sent, and return its tokens with shared prefixes counted once.

        Pass that count to `record_finished`.
        """
        encodings = [sequence.encoding for sequence in sequences]
        total = sum(encoding.n_tokens for encoding in encodings)
        unique = count_unique_tokens(encodings) if self._share_prompts else total
        self._metrics.record_batch_formed(total, unique, self._token_budget)
        self.running_tokens += unique
        return unique

    def record_finished(self, unique: int) -> None:
        """Record that a batch is no longer in flight, whether it was scored or lost.

        `unique` is the batch's token count, as `record_sent` returned it.
        """
        self.running_tokens -= unique

    def record_result(
        self, sequences: Sequence[QueuedSequence], result: BatchResult, unique: int
    ) -> None:
        """Update the throughput estimates and the metrics with a scored batch.

        `unique` is the batch's token count, with shared prefixes counted once.
        """
        forward_s = result.wall_s
        scored = [i for i in range(len(result)) if i not in result.errors]
        now = time.monotonic()
        is_rejected = all(isinstance(each, InvalidInput) for each in result.errors.values())
        fails_fast = result.lacks_memory or (is_rejected and not scored)
        if not fails_fast:  # It would make every real batch look overdue.
            self.drain_rate.add(unique, forward_s)
            self._submitted_rate.add(sum(each.encoding.n_tokens for each in sequences), forward_s)
            self.compute_rate.add(result.computed_tokens or unique, forward_s)
        self._metrics.record_batch_scored(
            sum(sequences[i].encoding.n_tokens for i in scored),
            max(0.0, now - min(t.entered_at for t in sequences) - forward_s),
            forward_s,
            result.rewards_N[scored].tolist(),
        )

    def record_cache_use(self, result: BatchResult) -> None:
        """Count a response's use of the prefix cache, even if another copy of it came first."""
        if result.cache_use is not None:
            self._metrics.record_cache_use(result.cache_use)

    def estimate_drain_rate(self, n_replicas: int) -> float:
        """Return the tokens per second that `n_replicas` can score, or 0 if unknown.

        Shared prefixes are counted once. The rate is based on the time spent computing, so an idle
        period does not lower it.
        """
        return n_replicas * self.drain_rate.tokens_per_s

    def record_retry(self) -> None:
        """Record that a batch will be retried or hedged."""
        self._metrics.record_retry()


@dataclass(frozen=True, slots=True)
class QueueState:
    """A snapshot of one batcher, for autoscaling and `reward-cluster status`.

    Token counts count shared prefixes once.

    Attributes:
        replica_tokens_per_s: The throughput of one replica, or 0 until it is measured.
        oldest_s: The age of the oldest item without a result, or 0 if there is none.
        since_dispatch_s: The time since the last batch was sent, or since the start.
        struck: The unresponsive replicas, which get no batches.
        waiting_tokens: The tokens of calls that wait for capacity in the queue.
        asleep: 0 while the replicas are awake, 1 if their weights are in host memory, and 2 if
            their weights are discarded.
    """

    queued_items: int
    queued_tokens: int
    running_tokens: int
    replica_tokens_per_s: float
    oldest_s: float = 0.0
    since_dispatch_s: float = 0.0
    struck: tuple[str, ...] = ()
    waiting_tokens: int = 0
    asleep: int = 0


def make_autoscaling_stats(
    state: QueueState,
    forward_s: float,
    on_cpu: bool = False,
    waiting_calls: int = 0,
    gpus: float = 1,
) -> dict[str, float]:
    """Return the statistics that the batcher reports to the autoscaler.

    Args:
        state: The current state of the batcher's queue.
        forward_s: The total time of all forward passes since the batcher started.
        on_cpu: Whether the model runs on the CPU.
        waiting_calls: The calls that need a replica, even if they have queued no tokens.
        gpus: The number of GPUs of one replica.
    """
    return {
        reports.WAITING_TOKENS_KEY: float(
            state.waiting_tokens + state.queued_tokens + state.running_tokens
        ),
        reports.TOKENS_PER_S_KEY: float(state.replica_tokens_per_s),
        reports.FORWARD_S_KEY: float(forward_s),
        reports.ASLEEP_KEY: float(state.asleep),
        reports.ON_CPU_KEY: float(on_cpu),
        reports.WAITING_CALLS_KEY: float(waiting_calls),
        reports.GPUS_KEY: float(gpus),
    }


class ReplicaRate:
    """A moving average of a replica's tokens per second, with shared prefixes counted once."""

    def __init__(self, half_life_s: float = 10.0) -> None:
        self._half_life_s = half_life_s
        self._tokens = 0.0
        self._seconds = 0.0

    def add(self, tokens: int, forward_s: float) -> None:
        """Add one batch. Earlier batches lose half their weight per `half_life_s` of compute."""
        fade = 0.5 ** (forward_s / self._half_life_s)
        self._tokens = self._tokens * fade + tokens
        self._seconds = self._seconds * fade + forward_s

    @property
    def tokens_per_s(self) -> float:
        return self._tokens / self._seconds if self._seconds > 0 else 0.0
