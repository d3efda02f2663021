"""The folder of recorded samples: one subfolder per run, and one JSON lines file per step.

One thread does all file access, so a slow or full disk holds up nothing else. A file is deleted
only if its first row names the place where it is, which that of a copy does not.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import os
import pickle
import re
import threading
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from cluster.config import RecordingConfig
from cluster.data.files.jsonl import PRIVATE_FILE, PRIVATE_FOLDER, atomic_file, to_json_line
from cluster.serving.runs import step_files
from cluster.serving.runs.history import OpenStep, Run
from cluster.serving.runs.job import Job
from cluster.serving.runs.migration import migrate_row
from cluster.serving.runs.rows import build_rows
from cluster.serving.runs.summary import RecordingStatus
from cluster.types import Phase

logger = logging.getLogger("ray.serve.reward_cluster")

MIB = 2**20
BLOCK_BYTES = 4096
MAX_STEP_BYTES = 16 * MIB
MAX_PENDING_BYTES = 64 * MIB
RECORDING_ID = re.compile(r"\d{8}-\d{6}-[A-Za-z0-9_-]{1,40}-[0-9a-f]{8}")
STEP_FILE = re.compile(r"(?:step|burst)-(\d+)-[0-9a-f]{8}\.jsonl")


class SelectedGroup(NamedTuple):
    """A group to record: why it was selected, and the fields of its `Group`."""

    reasons: Sequence[str]
    selection: str
    size: int
    parts: Sequence[bytes]


class _File(NamedTuple):
    number: int
    n_bytes: int


def make_recording_id(job: str, phase: Phase, now: float) -> str:
    """Return a new folder name. Only letters, digits, `_` and `-` of the job's name are in it."""
    name = re.sub(r"[^A-Za-z0-9_-]+", "_", job)[:40] or "unnamed"
    name = f"{name[:35]}_eval" if phase == "eval" else name
    return f"{time.strftime('%Y%m%d-%H%M%S', time.gmtime(now))}-{name}-{os.urandom(4).hex()}"


class Recording:
    """Writes steps, and deletes evenly spaced earlier ones of a job that is at the size limit."""

    def __init__(self, config: RecordingConfig) -> None:
        assert config.folder is not None
        self._folder = Path(config.folder).expanduser()
        self._sums_path = self._folder / step_files.make_file_name()
        self._max_bytes = config.max_mib * MIB
        self._thread = ThreadPoolExecutor(1, "recording")
        self._lock = threading.Lock()
        self._files: dict[str, dict[str, _File]] = {}
        self._pending_bytes = 0
        self._error = ""

    def scan(self, recordings: Collection[str], changed: Collection[str]) -> None:
        """Start to keep track of only these recordings. Those in `changed` are listed anew."""
        self._thread.submit(self._scan, recordings, changed)

    def write(self, job: Job, run: Run, step: OpenStep) -> None:
        """Start to write or rewrite a step's sums and samples. This neither blocks nor raises."""
        sums = step_files.encode_step(job, run, step)
        of_job = job.list_recordings()
        held = step.groups.groups
        recording = step.recording
        number = step.number
        groups = [
            SelectedGroup(reasons, held[key].selection, held[key].size, tuple(held[key].parts))
            for key, reasons in step.groups.select().items()
        ]
        size = BLOCK_BYTES + sum(len(part) for group in groups for part in group.parts)
        with self._lock:
            if self._pending_bytes + size > MAX_PENDING_BYTES:
                self._set_error("the disk is too slow for the steps; choose a faster one")
                return
            self._pending_bytes += size
        name = f"{run.unit}-{number:07d}-{step.file_suffix}.jsonl"
        head = {"job": run.job, "run": recording, run.unit: number, "file": name}
        if run.phase == "eval":
            head["phase"] = run.phase

        def write_file() -> None:
            try:
                self._append_sums(sums)
                limit = min(MAX_STEP_BYTES, self._max_bytes // 4)
                if content := _serialize(head, groups, limit):
                    self._make_room({recording, *of_job}, len(content))
                    self._store(recording, name, number, content)
                self._error = ""
            except OSError as error:
                self._set_error(f"{error.strerror or error}; make room, or choose another folder")
            except Exception as error:
                self._set_error(repr(error))
            with self._lock:
                self._pending_bytes -= size

        self._thread.submit(write_file)

    async def read(self, recording: str, first: int, last: int) -> bytes:
        """Return the rows of the steps `first` to `last`, up to about `MAX_STEP_BYTES`."""

        def read_files() -> bytes:
            content = b""
            for name, file in sorted(self._list_files(recording).items()):
                if first <= file.number <= last and len(content) < MAX_STEP_BYTES:
                    with suppress(OSError):
                        content += (self._folder / recording / name).read_bytes()
            return content

        return await asyncio.wrap_future(self._thread.submit(read_files))

    def flush(self) -> None:
        """Block until the steps that were started have been written."""
        self._thread.submit(lambda: None).result()

    async def wait(self) -> None:
        """Wait for the scans and writes that were started."""
        await asyncio.wrap_future(self._thread.submit(lambda: None))

    def list_steps(self) -> dict[str, list[int]]:
        """Return the sorted numbers of the recorded steps, by recording id."""
        with self._lock:
            return {
                recording: sorted(file.number for file in files.values())
                for recording, files in self._files.items()
            }

    def get_status(self, by_job: Sequence[Collection[str]]) -> RecordingStatus:
        """Return the sizes and any error, given each job's recordings with the latest job first."""
        with self._lock:
            sizes = self._measure(self._files)
        totals = [sum(sizes.get(each, 0) for each in of_job) / MIB for of_job in by_job]
        job_mib = {each: mib for of_job, mib in zip(by_job, totals, strict=True) for each in of_job}
        latest_mib = totals[0] if totals else 0.0
        max_mib = self._max_bytes / MIB
        return RecordingStatus(str(self._folder), latest_mib, max_mib, self._error, job_mib)

    def _set_error(self, cause: str) -> None:
        error = f"samples were not recorded in {self._folder}: {cause}. Scoring is not affected"
        if error != self._error:
            logger.warning("%s", error)
        self._error = error

    def _scan(self, recordings: Collection[str], changed: Collection[str]) -> None:
        known = {each: files for each, files in self._files.items() if each not in changed}
        found = {each: known.get(each) or self._list_files(each) for each in recordings}
        with self._lock:
            self._files = {each: files for each, files in found.items() if files}

    def _list_files(self, recording: str) -> dict[str, _File]:
        files: dict[str, _File] = {}
        if not RECORDING_ID.fullmatch(recording):
            return files
        for path in (self._folder / recording).glob("*.jsonl"):
            if (match := STEP_FILE.fullmatch(path.name)) and _is_original(path):
                with suppress(OSError):
                    files[path.name] = _File(int(match[1]), _round_up(path.stat().st_size))
        return files

    def _measure(self, recordings: Collection[str]) -> dict[str, int]:
        return {
            recording: BLOCK_BYTES + sum(file.n_bytes for file in files.values())
            for recording, files in self._files.items()
            if recording in recordings
        }

    def _make_room(self, recordings: Collection[str], n_bytes: int) -> None:
        sizes = self._measure(recordings)
        while sum(sizes.values()) + BLOCK_BYTES + _round_up(n_bytes) > self._max_bytes:
            self._delete_one(max(sizes, key=sizes.__getitem__))
            sizes = self._measure(recordings)

    def _append_sums(self, line: bytes) -> None:
        self._folder.mkdir(PRIVATE_FOLDER, parents=True, exist_ok=True)
        with open(self._sums_path, "ab", opener=partial(os.open, mode=PRIVATE_FILE)) as file:
            file.write(line)

    def _store(self, recording: str, name: str, number: int, content: bytes) -> None:
        (self._folder / recording).mkdir(PRIVATE_FOLDER, exist_ok=True)
        with atomic_file(self._folder / recording / name, mode=PRIVATE_FILE) as file:
            file.write(content)
        with self._lock:
            self._files.setdefault(recording, {})[name] = _File(number, _round_up(len(content)))

    def _delete_one(self, recording: str) -> None:
        """Delete the step that leaves the smallest gap. The first and the last go last."""
        files = self._files[recording]
        names = sorted(files, key=lambda name: files[name].number)
        numbers = [-math.inf, *(files[name].number for name in names), math.inf]
        name = names[min(range(len(names)), key=lambda i: numbers[i + 2] - numbers[i])]
        if _is_original(path := self._folder / recording / name):
            path.unlink(missing_ok=True)
        with self._lock:
            del files[name]
            if not files:
                del self._files[recording]
        if not files:
            with suppress(OSError):
                (self._folder / recording).rmdir()


def _is_original(path: Path) -> bool:
    """Return whether a service wrote the file at `path`."""
    try:
        if path.is_symlink() or path.parent.is_symlink() or not path.is_file():
            return False
        with path.open("rb") as file:
            head = json.loads(file.readline(BLOCK_BYTES).partition(b', "kept": ')[0] + b"}")
    except (OSError, ValueError):
        return False
    migrate_row(head, path)
    return (head.get("run"), head["file"]) == (path.parent.name, path.name)


def _round_up(n_bytes: int) -> int:
    return n_bytes + -n_bytes % BLOCK_BYTES


def _serialize(head: Mapping[str, Any], groups: Sequence[SelectedGroup], limit: int) -> bytes:
    """Return the rows of the groups that fit within `limit` bytes."""
    lines: list[bytes] = []
    for group in groups:
        with suppress(Exception):  # A malformed sample or field costs only its own group.
            new = list(_serialize_group(head, group, len(lines) + 1))
            if sum(map(len, [*lines, *new])) <= limit:
                lines += new
    return b"".join(lines)


def _serialize_group(head: Mapping[str, Any], group: SelectedGroup, line: int) -> Iterator[bytes]:
    members = [member for part in group.parts for member in pickle.loads(part)]
    selection = {} if group.selection == "reward" else {"selection": group.selection}
    for row in build_rows(members, line):
        whole = {**head, **selection, "kept": group.reasons, "group_size": group.size, **row}
        yield to_json_line(json.loads(json.dumps(whole, default=str))).encode()
