"""Run folders: locking, checkpoints, step logs and progress reports."""

from __future__ import annotations

import os
import shutil
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from datetime import datetime, timedelta
from itertools import count
from pathlib import Path
from typing import Any

from cluster.data.files.groups import Rejects
from cluster.data.files.jsonl import append_rows, read_log, write_rows
from cluster.data.files.output_lock import output_lock
from cluster.errors import escape_controls
from cluster.offline.trackers import Tracker, Trackers, check_installed

Say = Callable[[str], object]
"""A callback that receives a message for the user."""


def logged(say: Say, path: Path) -> Say:
    """Wrap `say` so that each message is also appended to `path` with a timestamp."""

    def both(text: str) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as log:
            log.write(f"{datetime.now():%Y-%m-%d %H:%M:%S}  {escape_controls(text)}\n")
        say(text)

    return both


PROGRESS_EVERY_S = 10.0


class Progress:
    """Reports progress and the estimated remaining time, periodically and at the end.

    Args:
        say: Receives the reports.
        what: The text before the count, such as "step" for the report "step 3 of 10".
        total: Number of items to process, such as rows or steps, or None if it is unknown.
        done: Number of items that an earlier run finished.
    """

    def __init__(self, say: Say, what: str, total: int | None, done: int = 0) -> None:
        self._say = say
        self._what = what
        self._total = total
        self._first = self._done = done
        self._began = self._reported_at = time.monotonic()
        self._added = False

    def skip(self, done: int) -> None:
        """Record that an earlier run finished `done` items, such as rows or steps."""
        self._first = self._done = done

    def reach(self, done: int, more: str = "") -> None:
        """Set the number of finished items to `done`, and report progress if a report is due.

        `more` is extra text for the end of the report.
        """
        now = time.monotonic()
        self._done = done
        if done != self._total and now < self._reported_at + PROGRESS_EVERY_S:
            return
        parts = [f"{self._what} {done}" + (f" of {self._total}" if self._total else "")]
        if self._total and done < self._total:
            left = (now - self._began) / max(1, done - self._first) * (self._total - done)
            parts.append(f"{timedelta(seconds=round(left))} left")
        self._reported_at = now
        self._say(", ".join([*parts, more] if more else parts))

    def add(self) -> None:
        """Count one finished item. Timing starts at the first call, to exclude model loading."""
        if not self._added:
            self._added = True
            self._first = self._done + 1
            self._began = self._reported_at = time.monotonic()
        self.reach(self._done + 1)


@dataclass(frozen=True, slots=True)
class Run:
    """A training run in progress: its locked output folder, invalid rows and metrics logging.

    Attributes:
        rejects: Collects the invalid rows of the run's data.
        main: Whether this process writes the folder. Other processes of a distributed run do not.
    """

    folder: Path
    rejects: Rejects
    report_to: Sequence[Tracker] = ()
    main: bool = True

    @contextmanager
    def log(self, settings: Mapping[str, Any], done: int) -> Iterator[StepLog]:
        """Open the step log and the trackers. Entries after step `done` are discarded."""
        with Trackers(self.report_to if self.main else (), self.folder, settings, done) as trackers:
            log = StepLog(self.folder / "log.jsonl", trackers)
            if self.main:
                log.begin(done)
            yield log


@contextmanager
def open_run(
    out: str, report_to: Sequence[Tracker] = (), strict: bool = False, main: bool = True
) -> Iterator[Run]:
    """Lock the run folder `out`. With `strict`, the first invalid row raises InvalidInput.

    Raises:
        ConfigError: If another run holds the lock, or a tracker's package is missing.
    """
    check_installed(report_to)
    folder = Path(out)
    with output_lock(folder) if main else nullcontext():
        yield Run(folder, Rejects(folder / "rejects.jsonl", strict), report_to, main)


def find_unused_path(path: Path) -> Path:
    """Return `path`, with a number after its stem if it exists."""
    paths = (path.with_stem(f"{path.stem}-{n}") if n else path for n in count())
    return next(each for each in paths if not os.path.lexists(each))


@dataclass(frozen=True, slots=True)
class Checkpoints:
    """The checkpoints of a run, one folder per step.

    A checkpoint is written to a temporary folder and renamed once every training process has saved
    its files there.

    Attributes:
        keep: Number of recent checkpoints to retain, or None for all.
        main: Whether this process creates and renames the folders.
        wait: A barrier across all processes of the run.
    """

    folder: Path
    keep: int | None
    main: bool = True
    wait: Callable[[], object] = lambda: None

    def path(self, step: int) -> Path:
        return self.folder / f"step-{step:06}"

    def steps(self) -> list[int]:
        """Return the steps that have a checkpoint, in ascending order.

        A copy under another name, such as `step-000100-best`, is neither resumed nor deleted.
        """
        numbers = (path.name.removeprefix("step-") for path in self.folder.glob("step-*"))
        return sorted(int(n) for n in numbers if n.isdecimal() and n == f"{int(n):06}")

    def newest(self) -> int:
        """Return the step of the newest checkpoint, or 0 if there is none."""
        return max(self.steps(), default=0)

    def write(self, step: int, save: Callable[[Path], None]) -> None:
        """Write a checkpoint. Every process calls this, and `save` writes that process's files."""
        path = self.path(step)
        temp = path.with_name(f".{path.name}.tmp")
        if self.main:
            shutil.rmtree(temp, ignore_errors=True)  # Left over from a killed run.
            temp.mkdir(parents=True)
        self.wait()
        save(temp)
        self.wait()
        if self.main:
            temp.rename(path)
            for old in self.steps()[: -self.keep] if self.keep else ():
                shutil.rmtree(self.path(old))


@dataclass(frozen=True, slots=True)
class StepLog:
    """The metrics log of a run, log.jsonl, with one row per step. Rows also go to `trackers`."""

    path: Path
    trackers: Trackers | None = None

    def begin(self, step: int) -> None:
        """Discard the rows after `step`, because a resumed run repeats those steps."""
        kept = [row for row in self.rows() if row["step"] <= step]
        write_rows(self.path, kept)

    def add(self, row: Mapping[str, Any]) -> None:
        """Append one row and write it to disk immediately."""
        append_rows(self.path, [row])
        if self.trackers is not None:
            self.trackers.log(row)

    def rows(self) -> list[dict[str, Any]]:
        """Return the logged rows, ignoring a last line that a killed run left incomplete."""
        return read_log(self.path)
