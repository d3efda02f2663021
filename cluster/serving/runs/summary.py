"""What `/v1/status`, `reward-cluster status` and the console show about runs.

The classes have no slots, so they are pickled by field name: `serve` reads them from the release
that it is about to replace.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from cluster.serving.runs.moments import RewardHealth


@dataclass(frozen=True)
class StepSummary:
    """One step or burst of a job, or several old ones that were merged.

    Attributes:
        first: The number of the first step.
        last: The number of the last step.
        started_at: The time of the first call, in seconds since the epoch.
        ended_at: The time of the last result.
        n_failed: The samples that got an error which their client would not retry.
        length: The mean length of a response in characters, or None for token ids.
        waited_s: The mean time per step for which the job had a call in flight.
        rewards: The statistics of each component, and of the total under `reward`. If the calls
            state it, `@trainer` is the trainer's own reward, and `@sum` is that plus the total.
        flat_groups: For each reward, the share of groups whose responses all got one value.
        n_failed_by_reward: The failures of each component, with those that `if_failed` replaced.
        models: The model and revision that last computed each reward.
        model_changed: Whether one of them differs from the steps before.
        recording: The id under which `/v1/samples` has samples of these steps, or "".
        effects: The influence, agreement and clipped share of each reward.
        change: The sentence that explains a marked fall or rise of the total, or "". Merged steps
            may have several.
    """

    first: int
    last: int
    n_steps: int
    started_at: float
    ended_at: float
    n_samples: int
    n_failed: int
    length: float | None
    waited_s: float
    rewards: Mapping[str, RewardHealth]
    flat_groups: Mapping[str, float]
    n_failed_by_reward: Mapping[str, int]
    models: Mapping[str, str]
    model_changed: bool = False
    recording: str = ""
    effects: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    change: str = ""


@dataclass(frozen=True)
class RunSummary:
    """The history of one job.

    Attributes:
        job: Its name or Ray job id, or "" for callers with neither.
        unit: `step` for the calls that name a training step, and `burst` for the others.
        remarks: Warnings about its rewards, such as that longer responses explain a rise.
        attempt: Tells apart the jobs that have no name. It is "" for the others.
        may_include_evaluation: Whether no call has said if it is training or evaluation.
        effects: Those of all its steps together.
        answer_only: Whether the model rated only the answers in the last step.
    """

    job: str
    unit: str
    steps: tuple[StepSummary, ...]
    remarks: tuple[str, ...] = ()
    attempt: str = ""
    may_include_evaluation: bool = True
    effects: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    answer_only: bool = False


@dataclass(frozen=True)
class RecordingStatus:
    """The folder of recorded samples.

    Attributes:
        mib: The size of the latest job's samples.
        max_mib: The limit of each job.
        error: Why the last step was not written, or "".
        job_mib: The size of each job's samples, under the id of each of its recordings.
    """

    folder: str
    mib: float
    max_mib: float
    error: str = ""
    job_mib: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True)
class RunsReport:
    """A batcher's runs, with the most recently active first, and the state of its recording.

    Attributes:
        is_copy: Whether the batcher has had no report, and shows what another one saved.
    """

    runs: tuple[RunSummary, ...] = ()
    recording: RecordingStatus | None = None
    is_copy: bool = True
    evaluations: tuple[RunSummary, ...] = ()


def pick_current(reports: Iterable[RunsReport]) -> RunsReport:
    """Return the report of the batcher that receives the steps. Only it knows the recording."""

    def rank(report: RunsReport) -> tuple[float, bool]:
        ends = (step.ended_at for run in report.runs + report.evaluations for step in run.steps)
        return max(ends, default=0.0), not report.is_copy

    return max(reports, key=rank, default=RunsReport())


@dataclass(frozen=True)
class AppUsage:
    """The load on one application's replicas since its batcher started.

    Attributes:
        replicas: The number of running replicas.
        items: The number of scored sequences.
        times: Times in seconds since the epoch.
        gpu_s_used: The GPU-seconds of all forward passes up to each time.
        gpu_s_held: The GPU-seconds of all running replicas up to each time.
        rewards: The components of the composite reward that the application computes.
        is_judge: Whether one of them is a hosted judge.
    """

    replicas: int
    items: int
    tokens: int
    queued_tokens: int
    times: tuple[float, ...]
    gpu_s_used: tuple[float, ...]
    gpu_s_held: tuple[float, ...]
    rewards: tuple[str, ...] = ()
    is_judge: bool = False
