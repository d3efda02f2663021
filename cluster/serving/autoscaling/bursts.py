"""Bursts: the rule that divides a job's calls by their pauses, and the load of one burst.

`JobTracker` applies the rule to results that state no step, and `ArrivalLog` to arriving calls.
It is defined here because Serve sends only this package to its controller.
"""

from __future__ import annotations

from dataclasses import dataclass

QUIET_S = 10.0
"""Seconds without a call in flight after which a job's next call begins a new burst."""
MAX_JOBS = 32
"""The number of jobs that are remembered. A job with a call in flight is never dropped."""


def begins_burst(called_at: float, busy_until: float) -> bool:
    """Return whether a call begins a burst, given when its job last had a call in flight."""
    return called_at - busy_until >= QUIET_S


@dataclass(slots=True)
class Burst:
    """Calls of one job that follow each other without a pause.

    Attributes:
        number: The number of earlier bursts of the job.
        start: The time of the first call.
        end: The last time at which a call was in flight.
        tokens: The tokens of all calls so far.
        pending_tokens: The tokens of the calls in flight.
        work_s: The time that one replica needs for the finished calls.
        waited_s: The time during which a call was in flight and work queued for a replica.
        streamed_s: The time over which the work arrived, up to the last call.
    """

    number: int
    start: float
    end: float
    tokens: float = 0
    pending_tokens: float = 0
    work_s: float = 0.0
    waited_s: float = 0.0
    streamed_s: float = 0.0

    def is_open(self, now: float) -> bool:
        """Return whether a call at `now` would belong to this burst."""
        return self.pending_tokens > 0 or not begins_burst(now, self.end)
