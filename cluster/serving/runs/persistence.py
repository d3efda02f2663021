"""When the histories are saved and loaded.

The copy in Ray's GCS is for the next batcher, and the one in the recording's folder outlasts Ray.
For each job, the copy with the latest result counts.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from itertools import islice
from typing import Protocol

from cluster.serving.runs.history import Run
from cluster.serving.runs.job import Job
from cluster.serving.runs.store import HistoryFile, Saved, decode, encode_line
from cluster.serving.runs.tracker import JobTracker
from cluster.serving.runtime.cached_call import CachedCall

logger = logging.getLogger("ray.serve.reward_cluster")

SAVE_INTERVAL_S = 10.0
FILE_INTERVAL_S = 2.0
READ_TIMEOUT_S = 30.0
N_SAVED_SAMPLE_IDS = 4096


class Store(Protocol):
    """Keeps one value across restarts. Its methods may block."""

    def get(self) -> bytes | list[Run] | None: ...

    def put(self, value: bytes) -> None: ...


class Persistence:
    """Keeps a tracker's jobs in `store`, and in `folder` if there is one."""

    def __init__(self, tracker: JobTracker, store: Store, folder: str | None) -> None:
        self._tracker = tracker
        self._store = store
        self._file = HistoryFile(folder) if folder else None
        self._lines: dict[tuple[str, str, str], Callable[[], bytes]] = {}
        self._version = self._stored_version = 0
        self._has_read_file = self._is_reading = False
        self._stored: bytes | list[Run] | None = None
        self._n_restored = 0
        self._read = CachedCall(self._read_file, 0.0)
        self._put = CachedCall(self._put_in_store, SAVE_INTERVAL_S)
        self._write = CachedCall(self._write_file, FILE_INTERVAL_S)

    async def load(self) -> bool:
        """Restore the saved jobs, and return whether any had later results than the tracker's."""
        n_restored = self._n_restored
        if self._file and not self._is_reading:  # Otherwise the disk hangs.
            with suppress(TimeoutError):
                await asyncio.wait_for(self._read.get(), READ_TIMEOUT_S)
        try:
            if (content := await asyncio.to_thread(self._store.get)) != self._stored:
                self._restore(await asyncio.to_thread(decode, content))
                self._stored = content
        except Exception as error:  # Serve may be restarting, or another release saved them.
            logger.debug("The histories of runs were not loaded: %s", error)
        return self._n_restored > n_restored

    def mark_changed(self, job: Job) -> None:
        """Note that `job` has to be saved."""
        self._lines.pop(job.key, None)
        self._version += 1

    def poll(self) -> None:
        """Start the saves that are due."""
        if self._stored_version < self._version:
            self._put.start()
        if self._file and self._has_read_file and self._file.version < self._version:
            self._write.start()

    def flush(self) -> None:
        """Save now, and block until that is done."""
        if self._file and self._has_read_file and self._file.version < self._version:
            self._file.write(self._take_snapshot()(), self._version)
        if self._stored_version < self._version:
            with suppress(Exception):  # The application may have been deleted.
                self._store.put(self._take_snapshot()())

    def _restore(self, saved: Saved) -> None:
        self._tracker.claim(saved.sample_ids)
        for job in self._tracker.restore(saved.jobs):
            self._lines.pop(job.key, None)
            self._n_restored += job.key in self._tracker.jobs

    def _take_snapshot(self) -> Callable[[], bytes]:
        """Return a function for any thread that encodes the present state, reusing idle jobs."""
        self._lines = {
            key: self._lines.get(key) or cache(partial(encode_line, job.copy_closed()))
            for key, job in self._tracker.jobs.items()
        }
        lines = list(self._lines.values())
        ids = list(islice(reversed(self._tracker.sample_ids), N_SAVED_SAMPLE_IDS))[::-1]
        return lambda: b"".join(line() for line in lines) + encode_line(ids)

    async def _read_file(self) -> None:
        if self._file:
            self._is_reading = True
            self._restore(await asyncio.to_thread(self._file.read))
            self._is_reading = False
            self._has_read_file = True

    async def _write_file(self) -> None:
        file = self._file
        version = self._version
        encode = self._take_snapshot()
        if file:
            await asyncio.to_thread(lambda: file.write(encode(), version))

    async def _put_in_store(self) -> None:
        version = self._version
        encode = self._take_snapshot()
        try:
            content = await asyncio.to_thread(encode)
            await asyncio.to_thread(self._store.put, content)
        except Exception as error:
            logger.debug("The histories of runs were not saved: %s", error)
        else:
            self._stored = content
            self._stored_version = version
