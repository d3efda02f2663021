"""The latest training steps of the histories, for Prometheus and the status's `jobs`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from cluster.serving.runs.history import N_UNMERGED
from cluster.serving.runs.job import Job
from cluster.serving.runs.messages import JobStats
from cluster.serving.runs.moments import Health, Moments, Step

MAX_JOBS = 8
JOB_ACTIVE_S = 300.0
"""Seconds after its last report for which a training job counts as active."""


def list_recent_steps(jobs: Sequence[Job], n_steps: int = N_UNMERGED) -> dict[str, JobStats]:
    """Return the last steps by job name. Bursts are listed by the minute in which they began."""
    found: dict[str, JobStats] = {}
    for job in sorted(jobs, key=lambda job: job.unit == "step"):  # The last of a name is kept.
        entries = job.list_entries("train")
        steps: dict[Step, Moments] = {}
        for entry in entries[-n_steps:]:
            if (moments := entry.moments) and moments.reward_names and entry.n_steps == 1:
                minute = int(entry.started_at // 60)
                key = ("step", entry.first) if job.unit == "step" else ("minute", minute)
                steps[key] = steps[key] + moments if key in steps else moments
        if entries:
            found[job.name] = JobStats(job.launches[-1].started_at, job.ended_at, Health(steps))
    return dict(sorted(found.items(), key=lambda item: item[1].last_report)[-MAX_JOBS:])


def get_current_health(jobs: Mapping[str, JobStats]) -> Health:
    """Return the steps of the active job that started last, preferring jobs with step numbers."""
    scored = [job for job in jobs.values() if job.health.steps]
    scored = [job for job in scored if any(u == "step" for u, _ in job.health.steps)] or scored
    if not scored:
        return Health()
    cutoff = max(job.last_report for job in scored) - JOB_ACTIVE_S
    return max(scored, key=lambda job: (job.last_report >= cutoff, job.first_report)).health
