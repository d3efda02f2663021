"""The runs of a service: their histories, and when their samples are recorded.

Client actors and the Ingress send all reports to one batcher.
"""

from __future__ import annotations

import asyncio
import math
import time
from bisect import bisect_left
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress

from cluster.config import RecordingConfig
from cluster.runtime.cached_call import CachedCall
from cluster.serving.runs.curves import summarize_jobs
from cluster.serving.runs.entry import Entry
from cluster.serving.runs.history import OpenStep, Run
from cluster.serving.runs.job import DOCTOR_JOB, Job, JobKey
from cluster.serving.runs.measure import StepReport
from cluster.serving.runs.persistence import SAVE_INTERVAL_S, Persistence, Store
from cluster.serving.runs.recording import Recording
from cluster.serving.runs.remarks import find_firm_warnings
from cluster.serving.runs.summary import RunsReport
from cluster.serving.runs.tracker import JobTracker

WRITE_AFTER_S = 1.5
"""A step is written once it has had no report for this long, or the next step has begun."""
MAX_UNWRITTEN_S = 30.0


class RunMonitor:
    """Collects the reports about steps. Everything runs on one event loop.

    Attributes:
        has_scored: Whether a report to this process had a sample that did not fail.
    """

    def __init__(self, config: RecordingConfig, store: Store) -> None:
        self._recording = Recording(config) if config.folder else None
        self._tracker = JobTracker(self._write)
        self._saved = Persistence(self._tracker, store, config.folder)
        self._has_reports = False
        self._reported_at = -math.inf
        self.has_scored = False
        self._unchecked: set[JobKey] = set()
        self._warnings: dict[tuple[str, str], str] = {}
        self._load = CachedCall(self._load_jobs, 0.0)
        self._has_loaded = False
        self._lock = asyncio.Lock()

    @property
    def is_recording(self) -> bool:
        """Whether reports should include the text of their samples."""
        return self._recording is not None

    @property
    def jobs(self) -> list[Job]:
        """The jobs, the most recently active last."""
        return list(self._tracker.jobs.values())

    async def claim(self, sample_ids: Iterable[int]) -> set[int]:
        """Return the ids of the samples that were already reported, and remember the others."""
        await self._take_over()
        return self._tracker.claim(sample_ids)

    async def add(self, steps: Sequence[StepReport], sent_at: float) -> None:
        """Add the steps of a report that was sent at `sent_at` on the clock of their times."""
        now = time.time()
        steps = [step for step in steps if step.job != DOCTOR_JOB]
        if steps:
            await self._take_over()
        async with self._lock:  # Reports keep their order while a job is looked up.
            for step in steps:
                await self._add_step(step.shift(now - sent_at), now)
        self._unchecked.intersection_update(self._tracker.jobs)
        self.poll()

    async def find_warnings(self) -> dict[tuple[str, str], str]:
        """Return the warnings so far by their cause, for the jobs that reported to this process."""
        jobs = [job.copy_closed() for job in self.jobs if job.key in self._unchecked]
        self._unchecked.clear()
        for job in jobs:
            found = await asyncio.to_thread(find_firm_warnings, job.list_entries("train"), job.unit)
            self._warnings = found | self._warnings
        return self._warnings

    def poll(self) -> None:
        """Record the steps that are due, and save the histories. Call this every second."""
        now = time.time()
        for job, run in self._list_runs():
            self._write(job, run, run.close_quiet(now))
            for step in run.open_steps.values():
                is_old = step.number < run.entries[-1].last
                is_quiet = now - step.reported_at >= WRITE_AFTER_S
                since = step.unwritten_since
                if since is not None and (is_old or is_quiet or now - since >= MAX_UNWRITTEN_S):
                    self._write(job, run, [step])
        self._saved.poll()

    def flush(self) -> None:
        """Save the histories and record the open steps, blocking until both are done."""
        self._saved.flush()
        if self._recording and self._has_reports:
            for job, run in self._list_runs():
                self._write(job, run, run.close())
            self._recording.flush()

    async def refresh(self) -> None:
        """Load the saved histories, unless this batcher receives the reports."""
        if not self._has_reports:
            with suppress(TimeoutError):
                async with asyncio.timeout(1.0):
                    await self._load.get()
                    if self._recording:
                        await self._recording.wait()

    async def report(self) -> RunsReport:
        """Return the histories, with the most recently active job first."""
        await self.refresh()
        jobs = [job.copy_closed() for job in reversed(self.jobs)]
        return await asyncio.to_thread(self._summarize, jobs)

    async def read_samples(self, recording: str, first: int, last: int) -> bytes:
        """Return the recorded rows of the steps `first` to `last`, as JSON lines."""
        return await self._recording.read(recording, first, last) if self._recording else b""

    def _summarize(self, jobs: Sequence[Job]) -> RunsReport:
        recorded = self._recording.list_steps() if self._recording else {}

        def has_samples(entry: Entry) -> bool:
            numbers = recorded.get(entry.recording, [])
            return bisect_left(numbers, entry.first) < bisect_left(numbers, entry.last + 1)

        by_job = [job.list_recordings() for job in jobs]
        status = self._recording.get_status(by_job) if self._recording else None
        runs = tuple(summarize_jobs(jobs, "train", has_samples))
        evaluations = tuple(summarize_jobs(jobs, "eval", has_samples))
        return RunsReport(runs, status, not self._has_reports, evaluations)

    async def _add_step(self, step: StepReport, now: float) -> None:
        saved = await self._saved.look_up(self._tracker.find_key(step, now))
        job, launch = self._tracker.add(step, now, saved or ())
        self._saved.mark_changed(job, launch)
        self._unchecked.add(job.key)
        self.has_scored |= step.n_samples > step.n_failed
        if saved is not None:
            self._scan(changed=job.list_recordings())

    def _list_runs(self) -> list[tuple[Job, Run]]:
        return [(job, run) for job in self.jobs for run in job.list_runs()]

    def _write(self, job: Job, run: Run, steps: Sequence[OpenStep]) -> None:
        for step in steps:
            if self._recording and step.unwritten_since is not None:
                step.unwritten_since = None
                self._recording.write(job, run, step)

    def _scan(self, changed: Collection[str] = ()) -> None:
        if self._recording:
            recordings = {each for job in self.jobs for each in job.list_recordings()}
            self._recording.scan(recordings, changed)

    async def _take_over(self) -> None:
        """Prepare for a report. After a pause, another batcher may have had the ones between."""
        if self._reported_at == -math.inf:
            self._has_loaded = False  # The service before this one may have run until now.
        if time.time() - self._reported_at > SAVE_INTERVAL_S:
            await self._load.get()
        self._has_reports = True
        self._reported_at = time.time()

    async def _load_jobs(self) -> None:
        async with self._lock:
            if not self._has_loaded:
                await self._saved.load_folder()
                self._has_loaded = True
                self._scan()
            if await self._saved.load_store():
                self._has_reports = False
                self._scan()
