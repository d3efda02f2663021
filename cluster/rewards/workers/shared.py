"""Runs an async reward function on the responses of many calls at once, in one process.

It only tries each response. One that times out, or is in flight when the process hangs or dies,
gets None, because any of the others may be the cause. `WorkerPool` then scores it alone. If
timeouts show that the function's backend is overloaded, fewer responses are kept in flight, and
those that timed out are queued again instead.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, InvalidStateError, ThreadPoolExecutor
from dataclasses import dataclass, field

from cluster.data.response import Response
from cluster.errors import NotReady
from cluster.rewards.capacity import Capacity, Ticket
from cluster.rewards.priority_queue import PriorityQueue
from cluster.rewards.workers.main import MAX_BATCH
from cluster.rewards.workers.process import GRACE_S, Result, WorkerProcess

POLL_S = 0.005
"""The longest time for which a new response waits to join those in flight."""
MAX_TIMEOUTS = MAX_BATCH // 2
"""A process is replaced after this many timeouts, each of which may have left a thread behind."""


@dataclass(slots=True)
class _Job:
    response: Response
    future: Future[Result | None] = field(default_factory=Future)
    cancelled_at: float = math.inf
    ticket: Ticket | None = None

    def finish(self, result: Result | None) -> None:
        with contextlib.suppress(InvalidStateError):  # its call was cancelled
            self.future.set_result(result)


class SharedWorker:
    """Keeps up to `MAX_BATCH` responses in flight in one process.

    It never keeps more, because a function that catches its errors would hide an overload.

    Args:
        start: Starts a process.
        timeout_s: The function's time limit for one response.
        process: A process that is already running.
    """

    def __init__(
        self,
        start: Callable[[], WorkerProcess],
        timeout_s: float,
        process: WorkerProcess | None = None,
    ) -> None:
        self.capacity = Capacity(MAX_BATCH, MAX_BATCH, timeout_s)
        self._start = start
        self._process = process
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="rewards")
        self._next: Future[None] | None = None
        self._queue: PriorityQueue[_Job] = PriorityQueue()
        self._running: dict[int, _Job] = {}
        self._ids = itertools.count()
        self._n_timeouts = 0

    @property
    def load(self) -> int:
        """The number of responses that are queued or in flight."""
        return len(self._queue) + len(self._running)

    def submit(
        self, responses: Sequence[Response], head_start_s: float = 0.0
    ) -> list[Future[Result | None]]:
        """Queue the responses. Cancelling a future also cancels the function's coroutine."""
        jobs = [_Job(response) for response in responses]
        for job in jobs:
            self._queue.put(job, head_start_s)
        # A drain may last for a whole run, and further ones would pile up behind it.
        if self._next is None or self._next.running() or self._next.done():
            self._next = self._thread.submit(self._drain)
        return [job.future for job in jobs]

    def _drain(self) -> None:
        while self._queue:
            if self._process is None or self._process.killed:
                try:
                    self._process = self._start()
                    self._n_timeouts = 0
                except Exception:  # the pool's own attempt reports the reason
                    while self._queue:
                        self._queue.pop().finish(None)
                    return
            try:
                self._exchange(self._process)
            except Exception:
                self._process.kill()
                while self._running:
                    self._running.popitem()[1].finish(None)

    def _exchange(self, process: WorkerProcess) -> None:
        """Send responses and receive results until none is left, or the process is replaced."""
        heard_at = time.monotonic()
        process.note_call()
        while True:
            if changes := self._collect_changes():
                process.send(changes)
            if not self._running:
                return
            try:
                i, result = process.read_result(POLL_S)
            except TimeoutError:
                now = time.monotonic()
                if now > heard_at + process.timeout_s:
                    raise
                cancelled_at = min(job.cancelled_at for job in self._running.values())
                is_stuck = now > max(heard_at, cancelled_at) + GRACE_S
            else:
                heard_at = time.monotonic()
                job = self._running.pop(i)
                self._n_timeouts += result is None and not job.future.cancelled()
                self._settle(job, result)
                # An overloaded backend would have to run those in flight once more.
                can_resend = self.capacity.limit == MAX_BATCH or not self._running
                is_stuck = self._n_timeouts >= MAX_TIMEOUTS and can_resend
            if is_stuck:
                process.kill()
                while self._running:
                    self._queue.put_first(self._running.popitem()[1])
                return

    def _settle(self, job: _Job, result: Result | None) -> None:
        """Finish a job, or queue it again if it timed out because too many were in flight."""
        assert job.ticket is not None
        if isinstance(result, NotReady):
            self.capacity.note_rejection(job.ticket)
        elif result is not None:
            self.capacity.note_success(job.ticket, bool(self._queue))
        elif not job.future.cancelled() and self.capacity.note_timeout(job.ticket):
            self._queue.put_first(job)
            return
        job.finish(result)

    def _collect_changes(self) -> dict[int, Response | None]:
        """Return the responses to start, and None for each one to cancel."""
        changes: dict[int, Response | None] = {}
        for i, job in self._running.items():
            if job.cancelled_at == math.inf and job.future.cancelled():
                changes[i] = None
                job.cancelled_at = time.monotonic()
        if self._queue and len(self._running) >= self.capacity.limit:
            self.capacity.note_waiting()
        limit = self.capacity.limit if self._n_timeouts < MAX_TIMEOUTS else 0
        started = []
        while self._queue and len(self._running) < limit:
            if not (job := self._queue.pop()).future.cancelled():
                i = next(self._ids)
                self._running[i] = job
                changes[i] = job.response
                started.append(job)
        for job in started:
            job.ticket = self.capacity.note_sent(len(self._running))
        return changes
