"""Limits on the scoring requests and the connections that an async HTTP client has at once."""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from cluster.serving.calls import CallOptions

MAX_REQUESTS = 256
"""The requests in flight for each priority. Thousands would leave Serve's proxy no time to work."""
USUAL_OPEN_FILES = 1024


def count_allowed_connections() -> int:
    """Return a client's share of the process's limit on open files."""
    limit = os.sysconf("SC_OPEN_MAX") if hasattr(os, "sysconf") else 0
    return (limit if limit > 0 else USUAL_OPEN_FILES) * 3 // 8


@dataclass(eq=False, slots=True)
class _Request:
    priority: int
    admitted: asyncio.Future[None]


class RequestSlots:
    """Makes the requests of one event loop wait for their turn.

    A priority takes only part of the connections that lower ones leave, so some remain for higher
    priorities and for control requests. An overdue request, which is nearing its time limit unsent,
    may take a larger part.
    """

    def __init__(self) -> None:
        self._n_connections = count_allowed_connections()
        self._in_flight: Counter[int] = Counter()
        self._queues: dict[tuple[int, bool], dict[_Request, None]] = defaultdict(dict)
        self._scored_at = -math.inf

    def note_score(self) -> None:
        """Record that the service has made progress."""
        self._scored_at = time.monotonic()

    @asynccontextmanager
    async def take(self, options: CallOptions, patience_s: float) -> AsyncIterator[None]:
        """Hold a slot during the block. At the call's deadline, the block runs without one."""
        request = _Request(options.priority, asyncio.get_running_loop().create_future())
        try:
            await self._wait(request, options.deadline, patience_s)
            yield
        finally:
            self._dequeue(request)
            if request.admitted.done():
                self._in_flight[request.priority] -= 1
                self._admit_waiting()

    async def _wait(self, request: _Request, deadline: float | None, patience_s: float) -> None:
        started_at = time.monotonic()
        self._enqueue(request, is_overdue=False)
        wait_s = patience_s if deadline is None else (deadline - started_at) / 2
        while wait_s > 0 and not request.admitted.done():
            await asyncio.wait([request.admitted], timeout=None if wait_s == math.inf else wait_s)
            idle_s = time.monotonic() - max(started_at, self._scored_at)
            wait_s = patience_s - idle_s if deadline is None else 0.0
        if not request.admitted.done():
            self._enqueue(request, is_overdue=True)
            left_s = None if deadline is None else deadline - time.monotonic()
            await asyncio.wait([request.admitted], timeout=left_s)

    def _enqueue(self, request: _Request, is_overdue: bool) -> None:
        self._dequeue(request)
        self._queues[request.priority, is_overdue][request] = None
        self._admit_waiting()

    def _dequeue(self, request: _Request) -> None:
        for is_overdue in (False, True):
            self._queues.get((request.priority, is_overdue), {}).pop(request, None)

    def _admit_waiting(self) -> None:
        for key in sorted(self._queues, reverse=True):
            queue = self._queues[key]
            while queue and self._has_room(*key):
                request = next(iter(queue))
                del queue[request]
                self._in_flight[request.priority] += 1
                request.admitted.set_result(None)
            if not queue:
                del self._queues[key]

    def _has_room(self, priority: int, is_overdue: bool) -> bool:
        n_lower = sum(n for other, n in self._in_flight.items() if other < priority)
        n_others = self._in_flight.total() - n_lower
        n_left = self._n_connections - n_lower
        if is_overdue:
            return n_others < n_left * 5 // 6
        return n_others < n_left * 2 // 3 and self._in_flight[priority] < MAX_REQUESTS
