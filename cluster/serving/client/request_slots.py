"""Limits on the scoring requests and the connections that an HTTP client has at once."""

from __future__ import annotations

import asyncio
import math
import os
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from cluster.serving.calls import CallOptions

MAX_REQUESTS = 256
"""The requests in flight for each priority. Thousands would leave Serve's proxy no time to work."""
USUAL_OPEN_FILES = 1024


def count_allowed_connections() -> int:
    """Return a client's share of the process's limit on open files."""
    limit = os.sysconf("SC_OPEN_MAX") if hasattr(os, "sysconf") else 0
    return (limit if limit > 0 else USUAL_OPEN_FILES) * 3 // 8


class RequestSlots:
    """Makes the requests of one event loop wait for their turn."""

    def __init__(self) -> None:
        self._slots: dict[int, asyncio.Semaphore] = defaultdict(_make_semaphore)
        self._scored_at = -math.inf

    def note_score(self) -> None:
        """Record that the service has made progress."""
        self._scored_at = time.monotonic()

    @asynccontextmanager
    async def take(self, options: CallOptions, patience_s: float) -> AsyncIterator[None]:
        """Wait for a slot. A call goes on without one, rather than reach its limit unsent."""
        slots = self._slots[options.priority]
        has_slot = await self._acquire(slots, options.deadline, patience_s)
        try:
            yield
        finally:
            if has_slot:
                slots.release()

    async def _acquire(
        self, slots: asyncio.Semaphore, deadline: float | None, patience_s: float
    ) -> bool:
        started_at = time.monotonic()
        wait_s = patience_s if deadline is None else (deadline - started_at) / 2
        while wait_s > 0:
            try:
                async with asyncio.timeout(None if wait_s == math.inf else wait_s):
                    return await slots.acquire()
            except TimeoutError:
                idle_s = time.monotonic() - max(started_at, self._scored_at)
                wait_s = patience_s - idle_s if deadline is None else 0.0
        return False


def _make_semaphore() -> asyncio.Semaphore:
    # The other connections are for higher priorities and control requests.
    return asyncio.Semaphore(min(MAX_REQUESTS, count_allowed_connections() * 2 // 3))
