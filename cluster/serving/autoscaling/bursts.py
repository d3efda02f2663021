"""The load of one burst of a job's calls, as `cluster.serving.runs.arrivals` measures it."""

from __future__ import annotations

from dataclasses import dataclass

from cluster.serving.runs.boundaries import QUIET_S

MAX_JOBS = 32
"""The number of jobs that are remembered. A job with a call in flight is never dropped."""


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
        return self.pending_tokens > 0 or now - self.end < QUIET_S
