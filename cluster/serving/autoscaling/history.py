"""What the policy learns: each job's bursts, the time that a replica takes to start, and usage."""

from __future__ import annotations

from dataclasses import astuple, dataclass, field, replace
from typing import Any

from cluster.serving.autoscaling.bursts import MAX_JOBS, Burst
from cluster.serving.autoscaling.forecast import Forecast, estimate_high, make_forecast
from cluster.serving.autoscaling.reports import Reports

DEFAULT_START_S = 60.0
"""The time that a replica is assumed to need to start, until one has been measured."""
MAX_PENDING_S = 900.0
"""The longest start time that is inferred from replicas that never ran."""
MAX_BURSTS = 128
"""The number of bursts that are remembered for each job and batcher."""
MAX_LAG_S = 60.0
"""The longest that a report is assumed to take from a batcher to the policy."""
FORGET_AFTER_S = 6 * 3600.0
"""Seconds without a call after which a job, or its bursts on one batcher, are forgotten."""


@dataclass(slots=True)
class Usage:
    """Cumulative seconds: waited by jobs, for which replicas held their GPUs, and of scoring."""

    waited_s: float = 0.0
    held_s: float = 0.0
    used_s: float = 0.0


@dataclass(slots=True)
class JobHistory:
    """A job's recent bursts by batcher id, oldest first, and its usage."""

    bursts: dict[str, list[Burst]] = field(default_factory=dict)
    usage: Usage = field(default_factory=Usage)


class StartTimer:
    """Measures the time from the request for a replica until it runs, including a new node.

    Attributes:
        requested_at: The time at which each starting replica was requested, oldest first.
        samples: The time that the slowest replica of each recent scale-up took.
    """

    def __init__(self) -> None:
        self.requested_at: list[float] = []
        self.samples: list[float] = []
        self._target = self._running = 0
        self._cancelled_s = 0.0  # a lower bound, until the next replica starts
        self._last_sampled: float | None = None

    @property
    def start_s(self) -> float:
        """The expected time of the next start."""
        measured_s = estimate_high(self.samples) if self.samples else DEFAULT_START_S
        return max(measured_s, self._cancelled_s)

    def observe(self, target: int, running: int, now: float, least: int = 0) -> None:
        """Record the numbers of requested and running replicas. `least` is `min_replicas`."""
        for _ in range(min(running - self._running, len(self.requested_at))):
            self._add_sample(self.requested_at.pop(0), now)
        # A replica that is only being updated or recovered would be a misleading sample.
        self.requested_at += [now] * (target - self._target)
        has_scaled = max(running, self._running) > least
        self._target = target
        self._running = running
        n_starting = max(0, target - running)
        # A cancelled replica may have had no GPU. It counts only if scaling has brought no replica
        # at all: an earlier request then holds no GPU, unless the start is really that slow.
        for at in self.requested_at[n_starting:]:
            if not has_scaled and now - at > self.start_s:
                self._cancelled_s = min(now - at, MAX_PENDING_S)
        del self.requested_at[n_starting:]

    def _add_sample(self, requested_at: float, now: float) -> None:
        earlier = self.samples[:-1] if requested_at == self._last_sampled else self.samples
        self.samples = [*earlier[-4:], now - requested_at]
        self._last_sampled = requested_at
        self._cancelled_s = 0.0


class ReleasedReplicas:
    """Counts the released replicas whose nodes have not left yet, which takes `release_s`."""

    def __init__(self, release_s: float) -> None:
        self._release_s = release_s
        self._free_at: list[float] = []
        self._target = 0

    def observe(self, target: int, now: float) -> int:
        """Record the number of requested replicas, and return how many more hold a GPU."""
        self._free_at += [now + self._release_s] * (self._target - target)
        remaining = [at for at in self._free_at if at > now]
        n_reused = max(0, target - self._target)  # A new replica takes a node that is still there.
        self._free_at = remaining[: max(0, len(remaining) - n_reused)]
        self._target = target
        return len(self._free_at)


class History:
    """Accumulates the load reports. All times are on the controller's clock."""

    def __init__(self, release_s: float = 0.0) -> None:
        self.jobs: dict[str, JobHistory] = {}
        self.forecasts: dict[str, Forecast] = {}
        self.starts = StartTimer()
        self.usage = Usage()
        self._released = ReleasedReplicas(release_s)
        self._forward_s: dict[str, float] = {}
        self._observed_at: float | None = None

    def observe_replicas(self, target: int, running: int, now: float, least: int = 0) -> None:
        """Record the current replicas. Jobs share them in proportion to their latest steps."""
        self.starts.observe(target, running, now, least)
        n_held = target + self._released.observe(target, now)
        held_s = 0.0 if self._observed_at is None else n_held * max(0.0, now - self._observed_at)
        self._observed_at = now
        self.usage.held_s += held_s
        sizes = {name: f.step.tokens for name, f in self.forecasts.items() if f.is_active(now)}
        total = sum(sizes.values())
        for name, size in sizes.items() if total else ():
            self.jobs[name].usage.held_s += held_s * size / total

    def observe_reports(self, reports: Reports, now: float) -> None:
        """Add the newest reports, which may be the same as last time."""
        for batcher, forward_s in reports.forward_s.items():
            self.usage.used_s += forward_s - self._forward_s.get(batcher, 0.0)
        self._forward_s = dict(reports.forward_s)
        changed = {job for (b, job), burst in reports.bursts.items() if self._add(job, b, burst)}
        for name, job in self.jobs.items():
            for batcher, bursts in job.bursts.items():
                # Its end was missed, because the batcher died or its reports went unread.
                if bursts[-1].pending_tokens and (batcher, name) not in reports.bursts:
                    bursts[-1].pending_tokens = 0
                    changed.add(name)
        for name in changed:
            self._update_forecast(name)
        newest_first = sorted(self.jobs, key=lambda name: -self.forecasts[name].burst.end)
        for i, name in enumerate(newest_first):
            if i >= MAX_JOBS or now - self.forecasts[name].burst.end > FORGET_AFTER_S:
                del self.jobs[name], self.forecasts[name]

    def to_record(self) -> dict[str, Any]:
        """Return the history as JSON values."""
        jobs = {
            name: [{b: list(map(astuple, v)) for b, v in job.bursts.items()}, astuple(job.usage)]
            for name, job in self.jobs.items()
        }
        return {
            "jobs": jobs,
            "starts": self.starts.samples,
            "usage": astuple(self.usage),
            "forward_s": self._forward_s,
        }

    def restore(self, record: dict[str, Any]) -> None:
        """Continue from the result of `to_record`."""
        jobs = {
            name: JobHistory({b: [Burst(*x) for x in v] for b, v in bursts.items()}, Usage(*usage))
            for name, (bursts, usage) in record["jobs"].items()
        }
        self.starts.samples = record["starts"]
        self._forward_s = record["forward_s"]
        self.usage = Usage(*record["usage"])
        self.jobs = jobs
        self.forecasts = {}
        self.starts.requested_at = []  # These replicas are being recovered, or began earlier.
        for name in jobs:
            self._update_forecast(name)

    def _add(self, name: str, batcher: str, burst: Burst) -> bool:
        """Store a new burst or the new state of one, and return whether anything has changed."""
        job = self.jobs.setdefault(name, JobHistory())
        bursts = job.bursts.setdefault(batcher, [])
        if bursts and bursts[-1] == burst:
            return False
        old = Burst(burst.number, burst.start, burst.start)
        # The number starts again at 0 if the batcher has forgotten the job in between.
        if (
            bursts
            and bursts[-1].number == burst.number
            and burst.start - bursts[-1].end < MAX_LAG_S
        ):
            old = bursts.pop()
        elif bursts:
            bursts[-1].pending_tokens = 0
        # Reports arrive with a varying lag, so the earliest start is the most accurate.
        start = min(old.start, burst.start)
        bursts.append(replace(burst, start=start, end=start + burst.end - burst.start))
        del bursts[:-MAX_BURSTS]
        for usage in (job.usage, self.usage):
            usage.waited_s += burst.waited_s - old.waited_s
        job.usage.used_s += burst.work_s - old.work_s
        return bursts[-1] != old or name not in self.forecasts

    def _update_forecast(self, name: str) -> None:
        job = self.jobs[name]
        since = max(each[-1].end for each in job.bursts.values()) - FORGET_AFTER_S
        job.bursts = {batcher: each for batcher, each in job.bursts.items() if each[-1].end > since}
        bursts = (burst for each in job.bursts.values() for burst in each)
        self.forecasts[name] = make_forecast(bursts, self.forecasts.get(name))
