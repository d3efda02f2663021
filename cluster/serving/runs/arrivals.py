"""Arrival log: measures the load of each job's latest burst, including the calls in flight.

Histories count results, once each and in one batcher. The autoscaler needs all load at once, so
every batcher keeps this log. The caller passes the time, so it also runs in virtual time.
"""

from __future__ import annotations

import math
from dataclasses import replace

from cluster.serving.autoscaling.bursts import MAX_JOBS, Burst, begins_burst

PACED_SHARE = 0.85
"""A caller that stays this close to its peak of tokens in flight sends only as results return."""


class ArrivalLog:
    """The latest burst of each job. Times must not decrease from one call to the next."""

    def __init__(self) -> None:
        self._meters: dict[str, _BurstMeter] = {}
        self._has_backlog = False

    def begin_call(self, job: str, tokens: int, now: float) -> None:
        """Record the arrival of a call."""
        self._advance(now)
        meter = self._meters.pop(job, None)
        if meter is None or begins_burst(now, meter.burst.end):
            meter = _BurstMeter(Burst(meter.burst.number + 1 if meter else 0, now, now))
        meter.add_call(tokens, now)
        if len(self._meters) >= MAX_JOBS:
            idle = [name for name, each in self._meters.items() if not each.burst.pending_tokens]
            for name in idle[: len(self._meters) - MAX_JOBS + 1]:
                del self._meters[name]
        self._meters[job] = meter

    def end_call(self, job: str, tokens: int, work_s: float, now: float) -> None:
        """Record the end of a call that began with `tokens` and takes one replica `work_s`."""
        self._advance(now)
        if tokens:
            burst = self._meters[job].burst
            burst.pending_tokens -= tokens
            burst.work_s += work_s

    def set_backlog(self, has_backlog: bool, now: float) -> None:
        """Record whether any work is queued for a replica from now on."""
        if has_backlog != self._has_backlog:
            self._advance(now)
            self._has_backlog = has_backlog

    def get_latest(self, now: float) -> dict[str, Burst]:
        """Return a copy of each job's latest burst."""
        self._advance(now)
        return {
            job: replace(meter.burst, streamed_s=meter.measure_streamed_s())
            for job, meter in self._meters.items()
        }

    def _advance(self, now: float) -> None:
        for meter in self._meters.values():
            if (burst := meter.burst).pending_tokens:
                burst.waited_s += (now - burst.end) * self._has_backlog
                burst.end = now


class _BurstMeter:
    """A burst, and sums over the times of its calls from its start."""

    def __init__(self, burst: Burst) -> None:
        self.burst = burst
        self._last_s = self._token_s = self._token_s2 = 0.0
        self._last_pending = self._peak_tokens = self._pending_token_s = self._unqueued_s = 0.0

    def add_call(self, tokens: int, now: float) -> None:
        burst = self.burst
        offset_s = now - self.burst.start
        burst.end = now
        burst.tokens += tokens
        burst.pending_tokens += tokens
        self._token_s += tokens * offset_s
        self._token_s2 += tokens * offset_s**2
        self._pending_token_s += self._last_pending * (offset_s - self._last_s)
        self._last_pending = burst.pending_tokens
        self._peak_tokens = max(self._peak_tokens, burst.pending_tokens)
        self._last_s = offset_s
        self._unqueued_s = offset_s - burst.waited_s

    def measure_streamed_s(self) -> float:
        """Return the time before the last call in which replicas can work on the burst."""
        if self._pending_token_s >= PACED_SHARE * self._peak_tokens * self._last_s:
            return self._unqueued_s  # With more replicas, the calls would have come sooner.
        # A few early calls keep no replica busy. Count from the start of an even stream that has
        # the same mean and variance.
        mean_s = self._token_s / self.burst.tokens
        variance = max(0.0, self._token_s2 / self.burst.tokens - mean_s**2)
        return self._last_s - max(0.0, mean_s - math.sqrt(3 * variance))
