"""The batches that a GPU is running while the host prepares the next one.

A batch's keys enter the prefix cache when it is launched, so that the next batch can use them.
Batches are therefore finished in the order of their launch. If one fails or is not finite, its keys
and all later ones leave the cache, and the batches that may have read them run again.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field

from cluster.checkpoint.heads.heads import HeadResult
from cluster.engine.device.transfers import Download
from cluster.errors import RewardError
from cluster.types import Score

Results = list[Score | RewardError]


@dataclass(eq=False, slots=True)
class RunningBatch:
    """A batch whose kernels have been launched.

    Attributes:
        serial: The number of its use of the prefix cache; see `PrefixCache.retract`.
        download: The copy of the head's outputs to the host.
        read: Returns each conversation's result from that copy.
        is_void: Whether it may have read keys that have been retracted since.
    """

    serial: int
    download: Download
    read: Callable[[], list[HeadResult]]
    launched_at: float
    is_void: bool = False
    results: Future[Results] = field(default_factory=Future)


class Pipeline:
    """The running batches of one model or adapter. It is not thread-safe."""

    def __init__(self) -> None:
        self._running: deque[tuple[RunningBatch, Callable[[], Results]]] = deque()
        self._finished_at = 0.0

    def add(self, batch: RunningBatch, finish: Callable[[], Results]) -> None:
        """Queue `batch`, whose results `finish` returns. If it has run already, finish it now."""
        self._running.append((batch, finish))
        if not batch.download.is_asynchronous:
            self.drain()

    def drain(self, n_left: int = 0) -> None:
        """Finish all but the latest `n_left` batches."""
        while len(self._running) > n_left:
            self._finish_oldest()

    def collect(self, results: Future[Results]) -> Results:
        """Return the `results` of a queued batch, or raise what finishing it raised."""
        while not results.done():
            self._finish_oldest()
        return results.result()

    def _finish_oldest(self) -> None:
        batch, finish = self._running.popleft()
        try:
            batch.results.set_result(finish())
        except BaseException as error:  # The batch may be that of another call.
            batch.results.set_exception(error)
            if not isinstance(error, Exception):
                raise

    def void_after(self, serial: int) -> None:
        for batch, _ in self._running:
            if batch.serial > serial:
                batch.is_void = True

    def measure_s(self, batch: RunningBatch) -> float:
        """Return the seconds of a batch that has just ended, without its wait for earlier ones."""
        started_at = max(batch.launched_at, self._finished_at)
        self._finished_at = time.perf_counter()
        return self._finished_at - started_at

    def list_downloads(self) -> list[Download]:
        return [batch.download for batch, _ in self._running]
