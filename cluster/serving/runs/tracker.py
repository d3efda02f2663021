"""Job tracker: the one place that interprets the job, attempt, step and phase of calls.

It recognizes retries, numbers bursts, and tells restarts from late samples. It does no I/O and
reads no clock. Every sample counts once, under its own step.
"""

from __future__ import annotations

import math
import os
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from itertools import pairwise

from cluster.serving.autoscaling.bursts import QUIET_S, begins_burst
from cluster.serving.runs.history import OpenStep, Run, find_entry
from cluster.serving.runs.job import Job, JobKey, Launch, combine_copies
from cluster.serving.runs.measure import StepReport
from cluster.serving.runs.recording import make_recording_id
from cluster.types import Phase

MAX_JOBS = 16
MAX_SHORT_JOBS = 4
"""Commands beyond this number are dropped first, so that they do not displace a run."""
IDLE_S = 300.0
"""The time without a result after which a job no longer counts as active."""
MAX_LAUNCHES = 4
"""Launches of one step do not count, because they may prove to be the ranks of one launch."""
MAX_ATTEMPTS = 256
MAX_SAMPLE_IDS = 2**16
MAX_BURST_S = 300.0
"""A call this long after the start of a burst begins the next, so that steady traffic has a curve.
"""
N_REPEATED_STEPS = 3
"""An attempt that repeats this many steps in order, without a current one, has started over."""


class JobTracker:
    """Adds reports to the histories of their jobs.

    Args:
        on_close: Gets the steps that expect no further samples.

    Attributes:
        jobs: The jobs by their keys, the most recently active last.
        sample_ids: The ids of the latest samples, oldest first.
    """

    def __init__(self, on_close: Callable[[Job, Run, Sequence[OpenStep]], None]) -> None:
        self.jobs: dict[JobKey, Job] = {}
        self.sample_ids: deque[int] = deque()
        self._seen: set[int] = set()
        self._on_close = on_close
        self._id = os.urandom(6).hex()

    def claim(self, sample_ids: Iterable[int]) -> set[int]:
        """Note that these samples are about to be reported, and return those that already were."""
        ids = dict.fromkeys(sample_ids)
        repeated = self._seen.intersection(ids)
        self.sample_ids.extend(each for each in ids if each not in repeated)
        self._seen.update(ids)
        while len(self.sample_ids) > MAX_SAMPLE_IDS:
            self._seen.remove(self.sample_ids.popleft())
        return repeated

    def add(self, report: StepReport, now: float, saved: Sequence[Job] = ()) -> tuple[Job, Launch]:
        """Add a report whose times are on the clock of `now`, and return its job and launch.

        `saved` has copies of the report's job, which may have been dropped from memory.
        """
        key = self.find_key(report, now)
        job = self.jobs.pop(key, None)
        if copies := [copy for copy in saved if copy.key == key]:
            [job] = combine_copies([job, *copies] if job else copies)
        job = job or Job(*key, [Launch(report.started_at)])
        self.jobs[key] = job
        job.knows_phase |= report.phase is not None
        phase: Phase = report.phase or "train"
        if report.step is None:
            launch = job.launches[-1]
            number, floor = _number_burst(launch, report)
            report = replace(report, busy=[(max(a, floor), max(b, floor)) for a, b in report.busy])
        else:
            launch = self._find_launch(job, report, report.step, phase)
            number = report.step
        if phase not in launch.runs:
            shared = job.launches[-2].runs.get(phase) if launch.is_tentative else None
            recording = shared.recording if shared else make_recording_id(job.name, phase, now)
            launch.runs[phase] = Run(job.name, job.unit, recording, phase=phase)
        # Reports of different processes arrive in any order.
        if phase == "train" and (
            launch.first_step is None or report.started_at < launch.started_at
        ):
            launch.first_step = number
        launch.started_at = min(launch.started_at, report.started_at)
        launch.ended_at = max(launch.ended_at, report.busy[-1][1])
        if not self._is_own(launch):
            launch.copy_id = self._id + os.urandom(4).hex()
        launch.n_reports[launch.copy_id] = launch.n_reports.get(launch.copy_id, 0) + 1
        self._on_close(job, launch.runs[phase], launch.runs[phase].add(number, report, now))
        if launch.is_tentative:
            _confirm_restart(job, self._count_steps_to_repeat(*job.launches[-2:]), now)
        self._limit_launches(job)
        self._drop_old_jobs()
        return job, launch

    def restore(self, jobs: Iterable[Job]) -> list[Job]:
        """Take over and return the saved jobs with results that are unknown here."""
        known = {launch for job in self.jobs.values() for launch in job.launches}
        combined = combine_copies([*self.jobs.values(), *jobs])
        newer = [job for job in combined if not known.issuperset(job.launches)]
        for job in newer:
            self._limit_launches(job)
        merged = self.jobs | {job.key: job for job in newer}
        self.jobs = dict(sorted(merged.items(), key=lambda item: item[1].ended_at))
        self._drop_old_jobs()
        return newer

    def find_key(self, report: StepReport, now: float) -> JobKey:
        """Return a report's job. Unnamed callers share one once they would displace others."""
        unit = "burst" if report.step is None else "step"
        own = (report.job, report.attempt, unit)
        shared = (report.job, "", unit)
        if report.is_named or own in self.jobs:
            return shared if report.is_named else own
        launches = self.jobs[shared].launches if shared in self.jobs else []
        n_active = sum(
            (job.name, job.unit) == (report.job, unit) and now - job.ended_at < IDLE_S
            for job in self.jobs.values()
        )
        has_joined = any(report.attempt in launch.attempts for launch in launches)
        return shared if has_joined or n_active >= MAX_JOBS // 2 else own

    def _find_launch(self, job: Job, report: StepReport, step: int, phase: Phase) -> Launch:
        launches = job.launches
        launch = next((each for each in launches if report.attempt in each.attempts), None)
        if launch is None:
            return self._add_attempt(job, report, step, phase)
        i = launches.index(launch)
        later = launches[i + 1 :]
        newest = launch.get_newest("train")
        if later and later[0].is_tentative:
            has_paused = later[0].started_at - launch.ended_at >= IDLE_S
            has_paused |= self._is_left_without_attempt(launch)
            if step < newest or (step == newest and has_paused):
                return later[0]
            self._join_next(job, i)
        elif later:
            if phase == "train" and step > newest and report.last_call_at > later[0].started_at:
                for _ in later:  # The launch goes on, so these were its other processes.
                    self._join_next(job, i)
            elif phase == "train" and report.started_at - job.ended_at >= IDLE_S:
                launch.attempts.remove(report.attempt)  # Multi-node launches may repeat an id.
                return self._add_attempt(job, report, step, phase)
        elif (
            (step < newest or (step == newest and self._may_repeat_last(launch, report)))
            and report.started_at > launch.started_at
            and _may_start_over(launch.runs.get(phase), step)
        ):
            launches.append(Launch(report.started_at, is_tentative=True))
            return launches[-1]
        return launch

    def _is_own(self, launch: Launch) -> bool:
        return launch.copy_id.startswith(self._id)

    def _is_left_without_attempt(self, launch: Launch) -> bool:
        """Return whether a launch states no attempt, and last called an earlier service."""
        return launch.attempts == [""] and not self._is_own(launch)

    def _may_repeat_last(self, launch: Launch, report: StepReport) -> bool:
        """The rest of a step also follows a restart of the service, but without a long pause."""
        has_paused = report.started_at - launch.ended_at >= IDLE_S
        return has_paused and report.phase != "eval" and self._is_left_without_attempt(launch)

    def _count_steps_to_repeat(self, before: Launch, launch: Launch) -> int:
        """Return how many repeated steps show that a tentative launch is a restart."""
        has_paused = before.attempts == [""] and launch.started_at - before.ended_at >= IDLE_S
        if launch.first_step is None or not (has_paused or self._is_left_without_attempt(before)):
            return N_REPEATED_STEPS
        n_lost = before.get_newest("train") - launch.first_step + 1
        return min(max(n_lost, 1), N_REPEATED_STEPS)

    def _add_attempt(self, job: Job, report: StepReport, step: int, phase: Phase) -> Launch:
        """Return the launch of a new attempt: a new one if it goes back after the last ended."""
        if job.launches[-1].is_tentative:
            self._join_next(job, len(job.launches) - 2)
        launch = job.launches[-1]
        repeats = any(entry.last >= step for entry in job.list_entries(phase))
        goes_back = repeats or any(entry.last > step for entry in job.list_entries("train"))
        pause_s = report.started_at - launch.ended_at
        is_sibling = step == launch.get_newest(phase) and step >= launch.get_newest("train")
        if goes_back and pause_s >= (QUIET_S if is_sibling else 0.0):
            launch = Launch(report.started_at)
            job.launches.append(launch)
        launch.attempts = [*launch.attempts, report.attempt][-MAX_ATTEMPTS:]
        return launch

    def _join_next(self, job: Job, i: int) -> None:
        launch = job.launches[i]
        later = job.launches.pop(i + 1)
        launch.attempts = [*launch.attempts, *later.attempts][-MAX_ATTEMPTS:]
        launch.ended_at = max(launch.ended_at, later.ended_at)
        launch.n_reports = dict(Counter(launch.n_reports) | Counter(later.n_reports))
        if launch.first_step is None:
            launch.first_step = later.first_step
        for phase, run in later.runs.items():
            self._on_close(job, run, run.close())
            if launch.runs.setdefault(phase, run) is not run:
                launch.runs[phase].insert(*run.entries)

    def _limit_launches(self, job: Job) -> None:
        """Merge the first launches, without the steps that were replaced.

        The result is a copy that gets no reports. So it is never saved over the whole launches.
        """
        while _has_too_many_launches(job):
            for run in job.launches[0].runs.values():
                self._on_close(job, run, run.close())
            first = job.launches[0] = job.launches[0].copy_closed()
            second = job.launches[1]
            for phase, run in first.runs.items():
                run.entries = [entry for entry in run.entries if not second.replaces(entry, phase)]
            self._join_next(job, 0)
            first.attempts = []

    def _drop_old_jobs(self) -> None:
        while len(self.jobs) > MAX_JOBS:
            newest = max(job.ended_at for job in self.jobs.values())
            short = [key for key, job in self.jobs.items() if _is_command(job, newest)]
            unnamed = [key for key, job in self.jobs.items() if job.attempt]
            crowd = unnamed if len(unnamed) > MAX_JOBS // 2 else list(self.jobs)
            job = self.jobs.pop((short if len(short) > MAX_SHORT_JOBS else crowd)[0])
            for run in job.list_runs():
                self._on_close(job, run, run.close())


def _is_command(job: Job, now: float) -> bool:
    """Return whether a job has one entry, and is not a trainer that has just begun."""
    is_over = job.unit == "burst" or now - job.ended_at >= IDLE_S
    return is_over and len(job.list_entries("train")) < 2


def _has_too_many_launches(job: Job) -> bool:
    n_long = sum(
        not launch.is_tentative and any(len(run.entries) > 1 for run in launch.runs.values())
        for launch in job.launches
    )
    return n_long > MAX_LAUNCHES or len(job.launches) > 8 * MAX_LAUNCHES


def _number_burst(launch: Launch, report: StepReport) -> tuple[int, float]:
    """Return a report's burst and the end of the one before. Evaluation belongs to the last."""
    bursts = launch.get_entries("train")
    if report.phase == "eval":
        return max(0, launch.get_newest("train")), -math.inf
    if not bursts:
        return 0, -math.inf
    last = bursts[-1]
    was_evaluated = any(
        last.ended_at <= entry.started_at and entry.ended_at <= report.started_at
        for entry in launch.get_entries("eval")[-1:]
    )
    if (
        was_evaluated
        or begins_burst(report.started_at, last.ended_at)
        or report.last_call_at - last.started_at >= MAX_BURST_S
    ):
        return last.last + 1, last.ended_at
    return last.last, bursts[-2].ended_at if len(bursts) > 1 else -math.inf


def _may_start_over(run: Run | None, step: int) -> bool:
    """Return whether an earlier step is the run's first, or expects no more late samples."""
    return run is not None and (step not in run.open_steps or step <= run.entries[0].first)


def _confirm_restart(job: Job, n_steps: int, now: float) -> None:
    """Make the tentative launch a real one if it has repeated most of `n_steps` steps, in order."""
    before, launch = job.launches[-2:]
    if len(launch.get_entries("train")) < n_steps:
        return
    # A new run from the first step may have a smaller batch.
    is_new = (
        launch.first_step == before.first_step and launch.started_at - before.ended_at >= IDLE_S
    )
    earlier = replace(job, launches=job.launches[:-1]).list_entries("train")
    repeated = [
        entry
        for entry in launch.get_entries("train")
        if (old := find_entry(earlier, entry.first))
        and (is_new or 2 * entry.n_samples >= old.n_samples / old.n_steps)
    ]
    in_order = all(a.started_at <= b.started_at for a, b in pairwise(repeated))
    if len(repeated) >= n_steps and in_order:
        launch.is_tentative = False
        launch.first_step = repeated[0].first
        launch.attempts = before.attempts
        before.attempts = []
        for phase, run in launch.runs.items():
            run.recording = make_recording_id(job.name, phase, now)
