"""Times uploads by how long their senders take, without the time in the service's own queues.

The Ingress fetches each body from Serve's proxy, so in a burst a complete body can arrive late.
An upload therefore ages in ticks, and a tick ends only after a round trip to the proxy.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from contextvars import Context

from cluster.config import HttpConfig

SLOW_UPLOAD_S = 1.0
"""Seconds after which an upload counts as slow."""
TICK_S = 0.125

Ping = Callable[[], Awaitable[None]]


class UploadTimer:
    """Ends the uploads that stall. Use it from one event loop.

    A slow upload takes one of `http.max_slow_bodies` slots for at most `http.body_timeout_s`. If
    all slots are taken, the oldest upload is dropped. A new client therefore always has time to
    send, however many others are slow and however busy the machine is.
    """

    def __init__(self, config: HttpConfig, ping_proxies: Ping | None) -> None:
        self._config = config
        self._ping_proxies = ping_proxies
        self._ages_s: dict[asyncio.Timeout, float] = {}
        self._ticker: asyncio.Task[None] | None = None

    @asynccontextmanager
    async def watch(self) -> AsyncIterator[None]:
        """Count the block as an upload. Raises TimeoutError."""
        async with asyncio.timeout(None) as upload:
            self._ages_s[upload] = 0.0
            if self._ticker is None or self._ticker.done():
                # In the request's context, Ray would cancel its pings together with the request.
                self._ticker = asyncio.create_task(self._tick(), context=Context())
            try:
                yield
            finally:
                self._ages_s.pop(upload, None)

    async def _tick(self) -> None:
        while self._ages_s:
            begun = set(self._ages_s)
            await asyncio.sleep(TICK_S)
            if self._ping_proxies and not begun.isdisjoint(self._ages_s):
                await self._ping_proxies()
            for upload in begun.intersection(self._ages_s):
                self._ages_s[upload] += TICK_S
            self._drop_stalled()

    def _drop_stalled(self) -> None:
        ages = self._ages_s.items()
        slow = [upload for upload, age_s in ages if age_s >= SLOW_UPLOAD_S]
        displaced = slow[: -self._config.max_slow_bodies]
        expired = [upload for upload, age_s in ages if age_s >= self._config.body_timeout_s]
        for upload in {*displaced, *expired}:
            del self._ages_s[upload]
            upload.reschedule(0)
