"""The jobs in a status: the one label of each, and whether it is active."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise

from cluster.serving.autoscaling.decision import label_job
from cluster.serving.runs.job import is_replaced_curve
from cluster.serving.runs.summary import RunSummary
from cluster.serving.runs.views import JOB_ACTIVE_S
from cluster.serving.status.snapshots import Snapshot

MAX_BLOCKED_S = 3600.0
"""How long a job without a result is taken to be waiting for a reward that has samples."""
N_RECENT_PAUSES = 8


@dataclass(slots=True)
class JobCurves:
    """The curves of one job, or those that one of its restarts has replaced.

    Attributes:
        name: Its name or Ray job id, or "".
        label: What every table calls it, and `--job` takes.
        idle_s: The time since its last result.
    """

    name: str
    runs: list[RunSummary] = field(default_factory=list)
    evaluations: list[RunSummary] = field(default_factory=list)
    label: str = ""
    idle_s: float = 0.0
    is_active: bool = False

    @property
    def title(self) -> str:
        """The label as part of a sentence."""
        return self.label if self.label == label_job("") else label_job(self.label)

    @property
    def latest(self) -> RunSummary:
        """The training curve with the last result, or else the evaluation."""
        return max(self.runs or self.evaluations, key=lambda run: run.steps[-1].ended_at)

    @property
    def remarks(self) -> list[str]:
        """The warnings about its rewards in training."""
        return [remark for run in self.runs for remark in run.remarks]


def list_jobs(now: Snapshot) -> list[JobCurves]:
    """Return the active jobs and then the others, each by label, so that rows keep their places."""
    jobs: dict[tuple[str, str], JobCurves] = {}
    for run in now.runs:
        jobs.setdefault((run.job, run.attempt), JobCurves(run.job)).runs.append(run)
    for run in now.evaluations:
        jobs.setdefault((run.job, run.attempt), JobCurves(run.job)).evaluations.append(run)
    n_namesakes = Counter(name for name, _ in jobs)
    blocked_s = _measure_blockage_s(now)
    for (name, attempt), job in jobs.items():
        job.label = name or attempt or label_job("")
        if name and attempt and n_namesakes[name] > 1:
            job.label += f" ({attempt})"
        ended_at = max(run.steps[-1].ended_at for run in job.runs + job.evaluations)
        job.idle_s = max(0.0, now.epoch_s - ended_at)
        pause_s = job.idle_s - blocked_s
        job.is_active = pause_s < _estimate_lapse_s(job) and not is_replaced_curve(name)
    return sorted(jobs.values(), key=lambda job: (not job.is_active, job.label))


def _measure_blockage_s(now: Snapshot) -> float:
    """Return for how long samples have been held up. Any job may have waited all that time."""
    blocked_s = now.queue.oldest_s if now.queue else 0.0
    ends = [run.steps[-1].ended_at for run in now.runs if run.steps]
    if ends and any(now.has_samples.values()):
        # The samples may also be the first of a new job, hours after the others have ended.
        silent_s = min(now.epoch_s - max(ends), MAX_BLOCKED_S)
        return max(blocked_s, silent_s)
    return blocked_s


def _estimate_lapse_s(job: JobCurves) -> float:
    """Return the pause after which a job counts as ended. Steps can be half an hour apart."""
    steps = job.latest.steps[-N_RECENT_PAUSES - 1 :]
    pauses = [later.started_at - earlier.ended_at for earlier, later in pairwise(steps)]
    usual_s = sorted(pauses)[(len(pauses) - 1) // 2] if pauses else 0.0
    return max(JOB_ACTIVE_S, 2 * usual_s)


def label_autoscaled_job(name: str, jobs: list[JobCurves]) -> str:
    """Return the label for one of the autoscaler's jobs. It takes all unnamed ones for one."""
    if name:
        return name
    unnamed = [job.label for job in jobs if job.is_active and not job.name]
    return unnamed[0] if len(unnamed) == 1 else "all unnamed jobs"
