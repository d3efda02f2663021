"""Progress: when the service last scored anything, and how long a caller waits without that.

A call may be queued behind other callers for any time, so its own results cannot tell a busy
service from a stalled one. Instead, each stage (a model, rule, function or judge) reports its last
result. A caller sees progress while all busy stages that its client actor or Ingress uses make it.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from cluster.errors import DeadlineExceeded

PATIENCE_VARIABLE = "REWARD_CLUSTER_PATIENCE_S"
"""The environment variable that sets `patience_s` for all trainer hooks."""
MIN_CHECK_INTERVAL_S, MAX_CHECK_INTERVAL_S = 0.1, 10.0

Stages = Mapping[str, tuple[float, str]]
"""By name: the seconds since a stage's last result, and what calls wait for, or "" if none does."""


class Progress(NamedTuple):
    """The service's state as one process last saw it.

    Attributes:
        at: The `time.monotonic` value of the last progress.
        cause: What calls are waiting for.
    """

    at: float = -math.inf
    cause: str = "it does not report its progress"

    @classmethod
    def of(cls, reports: Iterable[Stages], now: float) -> Progress:
        """Combine the reports of a service's processes. Replicas of a stage share its name."""
        idle_s: dict[str, float] = {}
        causes: dict[str, str] = {}
        for report in reports:
            for name, (seconds, cause) in report.items():
                idle_s[name] = min(seconds, idle_s.get(name, math.inf))
                if cause:
                    causes[name] = cause
        if not causes:
            return cls(now - min(idle_s.values(), default=math.inf), "no sample is in its queues")
        slowest = max(causes, key=idle_s.__getitem__)
        return cls(now - idle_s[slowest], causes[slowest])


class StallTimer:
    """Expires `patience_s` after its start or the service's last progress, whichever is later."""

    def __init__(self, patience_s: float, clock: Callable[[], float] | None = None) -> None:
        self.patience_s, self._clock = patience_s, clock or time.monotonic
        self._progress = Progress(self._clock())

    @property
    def left_s(self) -> float:
        """The seconds until the timer expires, which are negative afterwards."""
        return self._progress.at + self.patience_s - self._clock()

    @property
    def interval_s(self) -> float:
        """The seconds to wait for a result before the next `update`."""
        seconds = min(self.patience_s / 10, self.left_s, MAX_CHECK_INTERVAL_S)
        return max(seconds, MIN_CHECK_INTERVAL_S)

    @property
    def cause(self) -> str:
        """What calls were waiting for at the last `update`."""
        return self._progress.cause

    def update(self, progress: Progress) -> None:
        """Take a report into account. It never shortens the time that is left."""
        self._progress = Progress(max(progress.at, self._progress.at), progress.cause)

    def make_error(self) -> DeadlineExceeded:
        """Return the result of the items that are unscored when the timer expires."""
        return DeadlineExceeded(
            f"the service made no progress for {self.patience_s:g} s: {self.cause}; check "
            f"`reward-cluster status`, or raise `patience_s` ({PATIENCE_VARIABLE} for a hook)"
        )
