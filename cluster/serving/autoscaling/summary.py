"""The summary of the policy's decisions, for `reward-cluster status` and the metrics."""

from __future__ import annotations

from dataclasses import dataclass

from cluster.serving.autoscaling.forecast import Forecast
from cluster.serving.autoscaling.history import History, Usage


@dataclass(frozen=True, slots=True)
class JobSummary:
    """What the autoscaler knows about one job. Totals count from the job's first call.

    Attributes:
        period_s: The time from one step to the next, or None if the job has no rhythm.
        next_burst_s: The time until the next step is expected, or None if none is.
        last_waited_s: The time for which the latest step has waited.
        waited_s: The total time for which the job had a call in flight while work was queued.
        gpu_s_held: The job's share of `AutoscalingSummary.gpu_s_held`. Active jobs share the
            replicas in proportion to the tokens of their latest steps.
        gpu_s_used: The GPU time of the job's tokens, at the measured throughput.
    """

    period_s: float | None
    next_burst_s: float | None
    last_waited_s: float
    waited_s: float
    gpu_s_held: float
    gpu_s_used: float


@dataclass(frozen=True, slots=True)
class AutoscalingSummary:
    """The state of the autoscaler.

    Attributes:
        target: The number of requested replicas.
        reason: The reason for the latest change of that number.
        start_s: The expected time from the request for a replica until it runs.
        gpu_s_held: The GPU-seconds of all requested replicas, including their start and the
            policy's `release_s`.
        gpu_s_used: The GPU-seconds of all forward passes.
        jobs: The active jobs by name or Ray job id. Callers with neither are the job "".
    """

    target: int
    reason: str
    start_s: float
    gpu_s_held: float
    gpu_s_used: float
    jobs: dict[str, JobSummary]


def summarize(
    history: History, target: int, reason: str, gpus_per_replica: float, now: float
) -> AutoscalingSummary:
    """Return the summary of `history` at the time `now`."""
    jobs = {
        name: _summarize_job(job, history.jobs[name].usage, gpus_per_replica, now)
        for name, job in history.forecasts.items()
        if job.is_active(now)
    }
    held = gpus_per_replica * history.usage.held_s
    used = gpus_per_replica * history.usage.used_s
    return AutoscalingSummary(target, reason, history.starts.start_s, held, used, jobs)


def _summarize_job(job: Forecast, usage: Usage, gpus: float, now: float) -> JobSummary:
    period_s = next_burst_s = None
    if job.rhythm is not None:
        period_s = job.rhythm.period_s
        pause_s = now - job.step.end
        if pause_s <= job.rhythm.max_pause_s:
            next_burst_s = max(0.0, job.rhythm.pause_s - pause_s)
    held = gpus * usage.held_s
    used = gpus * usage.used_s
    return JobSummary(period_s, next_burst_s, job.step.waited_s, usage.waited_s, held, used)
