"""The histories in a recording's folder: one file for each copy of a launch.

A process replaces only files that it created, and deletes none. So services can share a folder,
and what they drop from memory stays on disk.
"""

from __future__ import annotations

import hashlib
import logging
import os
import re
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from cluster.data.files.jsonl import PRIVATE_FILE, PRIVATE_FOLDER, atomic_file
from cluster.serving.runs.job import Job, JobKey, combine_copies
from cluster.serving.runs.migration import list_combined_histories
from cluster.serving.runs.step_files import split_merged_steps
from cluster.serving.runs.store import Saved, decode, encode_line

logger = logging.getLogger("ray.serve.reward_cluster")

PREFIX = ".reward-cluster-history"
"""The files are hidden, so that commands which read the folder's samples skip them."""
SAMPLE_IDS = "ids"
N_SAMPLE_ID_FILES = 4
_FILE_NAME = re.compile(rf"{re.escape(PREFIX)}-(?P<topic>\w+)-[0-9a-f]+")


def read_all_jobs(folder: Path, on_problem: Callable[[str], None]) -> list[Job]:
    """Return every job in a folder, with all its launches and steps."""
    names = [name for name, topic in _list_files(folder).items() if topic != SAMPLE_IDS]
    jobs = _read_files(folder, names, on_problem).jobs
    split_merged_steps(folder, jobs)
    return jobs


class HistoryFiles:
    """One process's access to the histories. Methods block, and warn instead of raising."""

    def __init__(self, folder: str) -> None:
        self._folder = Path(folder).expanduser()
        self._ids_name = f"{PREFIX}-{SAMPLE_IDS}-{os.urandom(6).hex()}"
        self._lock = threading.Lock()
        self._version = 0
        self._has_failed = False
        self._problems: set[str] = set()

    def read_job(self, key: JobKey) -> Saved:
        """Return one job, if the folder has it."""
        wanted = _hash_key(key)
        names = [name for name, topic in _list_files(self._folder).items() if topic == wanted]
        saved = _read_files(self._folder, names, self._warn)
        return Saved([job for job in saved.jobs if job.key == key])

    def read_latest(self, n_jobs: int) -> Saved:
        """Return the jobs that were saved last, and the ids of the latest samples."""
        files = _list_files(self._folder)
        ids = [name for name, topic in files.items() if topic == SAMPLE_IDS]
        topics = dict.fromkeys(topic for topic in reversed(files.values()) if topic != SAMPLE_IDS)
        latest = list(topics)[:n_jobs]
        names = [name for name, topic in files.items() if topic in latest]
        return _read_files(self._folder, names + ids[-N_SAMPLE_ID_FILES:], self._warn)

    def write(self, launches: Sequence[Job], sample_ids: list[int], version: int) -> bool:
        """Save jobs of one launch each, unless a later `version` came first. Return if it did."""
        with self._lock:
            if version < self._version:
                return False
            self._version = version
            try:
                self._write(launches, sample_ids)
            except OSError as error:
                if not self._has_failed:
                    logger.warning(
                        "Cannot save the histories in %s: %s; make room, or choose another folder. "
                        "Scoring is not affected.",
                        *(self._folder, error.strerror or error),
                    )
                self._has_failed = True
            else:
                self._has_failed = False
            return not self._has_failed

    def _write(self, launches: Sequence[Job], sample_ids: list[int]) -> None:
        self._folder.mkdir(PRIVATE_FOLDER, parents=True, exist_ok=True)
        values: dict[str, Job | list[int]] = {
            f"{PREFIX}-{_hash_key(job.key)}-{job.launches[0].copy_id}": job for job in launches
        }
        if sample_ids:
            values[self._ids_name] = sample_ids
        for name, value in values.items():
            with atomic_file(self._folder / name, mode=PRIVATE_FILE) as file:
                file.write(encode_line(value))

    def _warn(self, problem: str) -> None:
        if problem not in self._problems:
            self._problems.add(problem)
            logger.warning("In %s: %s Scoring is not affected.", self._folder, problem)


def _hash_key(key: JobKey) -> str:
    return hashlib.blake2b(ascii(key).encode(), digest_size=6).hexdigest()


def _list_files(folder: Path) -> dict[str, str]:
    """Return each file's name and topic, oldest first."""
    found = []
    for path in folder.glob(f"{PREFIX}*"):
        if match := _FILE_NAME.fullmatch(path.name):
            with suppress(FileNotFoundError):
                found.append((path.lstat().st_mtime_ns, path.name, match["topic"]))
    return {name: topic for _, name, topic in sorted(found)}


def _read_files(folder: Path, names: Iterable[str], on_problem: Callable[[str], None]) -> Saved:
    copies: list[Job] = []
    sample_ids: list[int] = []
    for name in (*list_combined_histories(folder), *names):
        try:
            saved = decode((folder / name).read_bytes())
        except OSError as error:
            on_problem(f"Cannot read {name}: {error.strerror}.")
            continue
        if saved.is_damaged:
            on_problem(f"{name} is damaged, or from a later release, so steps may be missing.")
        copies += saved.jobs
        sample_ids += saved.sample_ids
    return Saved(combine_copies(copies), sample_ids)
