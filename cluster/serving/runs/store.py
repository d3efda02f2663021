"""Saved histories: their format, and their file in the recording's folder.

Each line is a CRC-32 and one JSON value: a job, or the list of recent sample ids. A damaged line
costs only itself. The folder may be shared, so nothing in it is unpickled.
"""

from __future__ import annotations

import json
import logging
import os
import threading
import zlib
from collections import Counter
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any

import numpy as np

from cluster.data.files.jsonl import atomic_file
from cluster.serving.runs.history import Entry, Run
from cluster.serving.runs.job import Job, Launch
from cluster.serving.runs.moments import Moments

logger = logging.getLogger("ray.serve.reward_cluster")

FILE_NAME = ".reward-cluster-history"
"""It is hidden, so that commands which read the folder's samples skip it."""


@dataclass(slots=True)
class Saved:
    """What could be read of saved histories."""

    jobs: list[Job] = field(default_factory=list)
    sample_ids: list[int] = field(default_factory=list)
    is_damaged: bool = False


def encode_line(value: Job | list[int]) -> bytes:
    """Return the line for a job without open steps, or for sample ids."""
    text = json.dumps(value, default=_to_json_value, separators=(",", ":")).encode()
    return b"%08x %b\n" % (zlib.crc32(text), text)


def decode(content: bytes | list[Run] | None) -> Saved:
    """Read saved histories. An earlier release kept a list of runs in the GCS."""
    if not isinstance(content, bytes):
        return Saved([_convert_run(run) for run in content or ()])
    saved = Saved(is_damaged=not content)
    for line in content.splitlines():
        checksum, _, text = line.partition(b" ")
        try:
            if int(checksum, 16) != zlib.crc32(text):
                saved.is_damaged = True
            elif isinstance(value := json.loads(text), list):
                saved.sample_ids = value
            else:
                launches = [_read_launch(each) for each in value.pop("launches")]
                saved.jobs.append(Job(**_select_known(Job, value), launches=launches))
        except (ValueError, TypeError, KeyError, AttributeError):
            saved.is_damaged = True
    return saved


class HistoryFile:
    """The histories in a recording's folder. Methods block, and warn instead of raising."""

    def __init__(self, folder: str) -> None:
        self._path = Path(folder).expanduser() / FILE_NAME
        self._backup = self._path.with_name(f"{FILE_NAME}.damaged")
        self.version = 0
        self._lock = threading.Lock()
        self._is_damaged = self._has_failed = False
        self._known: int | None = None

    def read(self) -> Saved:
        """Return the jobs that are intact, or none if the file is as last read or written."""
        with self._lock:  # A write in between would make the old content look new.
            return self._read()

    def _read(self) -> Saved:
        try:
            content = self._path.read_bytes()
            cause = "it is damaged"
        except (FileNotFoundError, NotADirectoryError):
            return Saved()
        except OSError as error:
            content = b""
            cause = error.strerror or str(error)
        if hash(content) == self._known:
            return Saved()
        saved = decode(content)
        self._known = hash(content)
        self._is_damaged = saved.is_damaged
        if saved.is_damaged:
            while os.path.exists(self._backup):
                self._backup = self._backup.with_name(f"{self._backup.name}~")
            logger.warning(
                "Cannot read all histories in %s: %s. %d jobs were restored, and any others start "
                "anew. The file will be kept as %s. Scoring is not affected.",
                *(self._path, cause, len(saved.jobs), self._backup.name),
            )
        return saved

    def write(self, content: bytes, version: int) -> None:
        """Replace the file unless a later `version` was written."""
        try:
            with self._lock:
                if version <= self.version:
                    return
                self._path.parent.mkdir(parents=True, exist_ok=True)
                if self._is_damaged and self._path.exists():
                    self._path.replace(self._backup)
                self._is_damaged = False
                with atomic_file(self._path) as file:
                    file.write(content)
                self._known = hash(content)
                self.version = version
        except OSError as error:
            if not self._has_failed:
                logger.warning(
                    "Cannot save the histories in %s: %s; make room, or choose another folder. "
                    "Scoring is not affected.",
                    *(self._path, error.strerror or error),
                )
            self._has_failed = True
        else:
            self._has_failed = False


def _to_json_value(value: Any) -> Any:
    if isinstance(value, np.ndarray):
        return value.tolist()
    return {each.name: getattr(value, each.name) for each in fields(value)}


def _select_known(cls: type[Any], record: dict[str, Any]) -> dict[str, Any]:
    """Drop the keys of a later release, so that a rollback keeps its curves."""
    return {each.name: record[each.name] for each in fields(cls) if each.name in record}


def _read_launch(record: dict[str, Any]) -> Launch:
    runs = {phase: _read_run(run) for phase, run in record.pop("runs").items()}
    return Launch(**_select_known(Launch, record), runs=runs)


def _read_run(record: dict[str, Any]) -> Run:
    entries = [_read_entry(each) for each in record.pop("entries")]
    return Run(**_select_known(Run, record), entries=entries)


def _read_entry(record: dict[str, Any]) -> Entry:
    if sums := record["moments"]:
        names = tuple(sums.pop("names"))
        sums = _select_known(Moments, sums)
        record["moments"] = Moments(names, **{k: np.array(v, np.float64) for k, v in sums.items()})
    for name in ("n_failed_by_reward", "n_groups", "n_flat_groups"):
        record[name] = Counter(record[name])
    return Entry(**_select_known(Entry, record))


def _convert_run(old: Run) -> Job:
    run = Run(old.job, old.unit, old.recording, old.entries)
    first = run.entries[0]
    ended_at = max(entry.ended_at for entry in run.entries)
    launch = Launch(first.started_at, ended_at, [""], {"train": run}, first.first)
    return Job(run.job, "", run.unit, [launch])
