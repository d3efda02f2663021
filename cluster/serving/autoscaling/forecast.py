"""Forecasts a job's next step from its earlier ones.

A synchronous trainer pauses from its last reward until its next call. That pause does not depend on
the number of replicas, so it is what is predicted. A late replica stalls the whole trainer, so the
forecast is a range: from the shortest recent pause until the job has probably ended.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from statistics import median

from cluster.serving.autoscaling.bursts import Burst, begins_burst

N_RECENT = 5
"""The number of recent values from which a size or a time is estimated."""
N_PAUSES = 8
"""The number of recent pauses that define the usual one."""
SIMILAR = 1.25
"""Two durations are similar if neither exceeds the other by more than this factor."""
EARLY = 0.95
"""A step is expected from this fraction of the shortest recent pause."""
LATE = 1.7
"""A step is expected for at least this many periods."""
OUTAGE = 4
"""A pause of more periods than this is not expected again, unless a cycle predicts it."""
MINOR_SHARE = 0.2
"""A burst with less than this fraction of a step's tokens needs no more than one replica."""


@dataclass(frozen=True, slots=True)
class Rhythm:
    """When the next step of a job with regular pauses comes. Pauses count from its latest step.

    Attributes:
        period_s: The usual time from the start of one step to the start of the next.
        pause_s: The most likely pause.
        min_pause_s: The shortest pause to expect.
        max_pause_s: The pause after which the next step is no longer expected.
        tail_s: The time from the start of a step within which its slowest rollout should arrive.
    """

    period_s: float
    pause_s: float
    min_pause_s: float
    max_pause_s: float
    tail_s: float


@dataclass(frozen=True, slots=True)
class Forecast:
    """What a job has done, and is expected to do.

    Attributes:
        step: The load of its latest step.
        burst: Its latest burst of any size.
        examples: The recent steps that the next should resemble, or none if that is unknown.
        rhythm: The timing of the next step, if it can be predicted.
    """

    step: Burst
    burst: Burst
    examples: Sequence[Burst] = ()
    rhythm: Rhythm | None = None

    @property
    def lapse_s(self) -> float:
        """The pause after which the job counts as ended: at least two periods, or else an hour."""
        return max(2 * self.rhythm.period_s, self.rhythm.max_pause_s) if self.rhythm else 3600.0

    def measure_pause_s(self, now: float) -> float:
        """Return the pause since the latest step. Calls that may begin the next one end it."""
        is_beginning = self.burst.is_open(now) and now - self.burst.start < self.step.streamed_s
        return max(0.0, (self.burst.start if is_beginning else now) - self.step.end)

    def is_on_schedule(self, now: float) -> bool:
        """Return whether the job has a rhythm, and has had a step within `lapse_s`."""
        return self.rhythm is not None and self.measure_pause_s(now) < self.lapse_s

    def is_active(self, now: float) -> bool:
        """Return whether the job has called within `lapse_s`."""
        return now - self.burst.end < self.lapse_s

    def estimate_replicas(self, wait_s: float) -> float:
        """Return the replicas that finish a step `wait_s` after its last call. Needs `examples`."""
        return estimate_high([each.work_s / (each.streamed_s + wait_s) for each in self.examples])


def make_forecast(bursts: Iterable[Burst], last: Forecast | None = None) -> Forecast:
    """Return the forecast for a job, given at least one of its bursts as any batcher saw it.

    The rhythm changes only when a step begins, so that of the `last` forecast is reused until then.
    """
    merged: list[Burst] = []
    for burst in sorted(bursts, key=lambda each: each.start):
        if merged and not begins_burst(burst.start, merged[-1].end):
            merged[-1] = _join(merged[-1], burst)
        else:
            merged.append(burst)
    least = MINOR_SHARE * sorted(burst.tokens for burst in merged)[-min(3, len(merged))]
    steps = [burst for burst in merged if burst.tokens >= least]
    forecast = Forecast(steps[-1], merged[-1])
    has_become_steady = steps[-1].work_s > 3 * estimate_high([step.work_s for step in steps])
    if len(steps) >= 3 and not has_become_steady:
        known = last.rhythm if last and last.step.start == steps[-1].start else None
        rhythm = known or _find_rhythm(steps, merged)
        forecast = Forecast(steps[-1], merged[-1], steps[-N_RECENT:], rhythm)
    if forecast.burst.start - forecast.step.end > forecast.lapse_s and merged[-2] is not steps[-1]:
        # Only minor bursts are left, which may be the steps of a smaller run with the same name.
        return make_forecast(burst for burst in merged if burst.start > forecast.step.end)
    return forecast


def estimate_high(values: Sequence[float]) -> float:
    """Return the second largest of the recent values, or the last one if there are under 3."""
    return sorted(values[-N_RECENT:])[-2] if len(values) >= 3 else values[-1]


def _join(first: Burst, second: Burst) -> Burst:
    """Combine the parts of a burst on two batchers. They overlap, so times are not added."""
    return replace(
        first,
        end=max(first.end, second.end),
        tokens=first.tokens + second.tokens,
        pending_tokens=first.pending_tokens + second.pending_tokens,
        work_s=first.work_s + second.work_s,
        waited_s=max(first.waited_s, second.waited_s),
        streamed_s=max(first.streamed_s, second.streamed_s),
    )


def _find_rhythm(steps: Sequence[Burst], bursts: Sequence[Burst]) -> Rhythm | None:
    pauses = [after.start - before.end for before, after in pairwise(steps)]
    recent = pauses[-N_PAUSES:]
    usual_s = median(recent)
    n_similar = sum(usual_s / SIMILAR <= each <= usual_s * SIMILAR for each in recent)
    # A trainer's pauses may scatter too, but unlike random ones they are never very short.
    has_floor = len(recent) >= N_RECENT and min(recent) > usual_s / 2
    if n_similar < max(2, len(recent) / 2) and not has_floor:
        return None
    expected = _list_comparable(pauses)
    streamed_s = median(step.streamed_s for step in steps[-4:-1])
    outage_s = OUTAGE * (max(usual_s, min(expected)) + streamed_s)
    longest_s = max(each for each in pauses if each <= outage_s)
    return Rhythm(
        period_s=usual_s + median(step.end - step.start for step in steps[-4:-1]),
        pause_s=median(expected),
        min_pause_s=EARLY * min(expected),
        max_pause_s=max(LATE * (usual_s + streamed_s), SIMILAR * longest_s),
        tail_s=SIMILAR * _measure_tail_s(steps[-2 * N_PAUSES :], bursts, longest_s),
    )


def _list_comparable(pauses: Sequence[float]) -> list[float]:
    """Return the earlier pauses that the next one should resemble.

    Validation and checkpoints make long pauses at a fixed interval, and a validation that is scored
    as a step also makes short ones. Three of a kind establish such a cycle.
    """
    n = len(pauses)
    reach = N_PAUSES // 2
    ratios = [s / median(pauses[max(0, i - reach) : i + reach + 1]) for i, s in enumerate(pauses)]
    short = [i for i in range(n) if ratios[i] < 1 / SIMILAR]
    long = [i for i in range(n) if ratios[i] > SIMILAR]
    # One short pause is an outlier, once a usual one has followed it.
    ignored = short if sum(i >= n - N_PAUSES for i in short) == 1 and short[-1] < n - 1 else []
    for unusual in (short, long):
        if len(unusual) >= 3 and (cycle := unusual[-1] - unusual[-2]) == unusual[-2] - unusual[-3]:
            if unusual[-1] + cycle == n:
                return [pauses[i] for i in unusual[-3:]]
            ignored = ignored + unusual
    return [pauses[i] for i in range(n) if i not in ignored][-N_RECENT:] or list(pauses)


def _measure_tail_s(steps: Sequence[Burst], bursts: Sequence[Burst], longest_s: float) -> float:
    """Return the longest time from the start of a step to a call that trails it."""
    tails = [step.streamed_s for step in steps[:-1]]
    for step, after in pairwise(steps):
        # Later calls are the first rollouts of the next step.
        until = step.end + min(after.start - step.end, longest_s) / SIMILAR
        tails += [each.start - step.start for each in bursts if step.end < each.start < until]
    return max(tails)
