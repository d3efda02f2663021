"""Shared and exclusive access to a replica's device.

A hold is a reservation of exclusive access. The batcher takes one before it sends a batch that is
suspected of crashing replicas, so that another crash proves that batch to be the cause. A hold
expires if its batch does not arrive within `hold_timeout_s`, so a dead batcher cannot block the
replica. All code runs on one event loop.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import AsyncIterator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any, TypeVar

from cluster.serving.protocol import NotBegun

T = TypeVar("T")
HOLD_TIMEOUT_S = 5.0


class HoldLost(NotBegun):
    """A batch did not run, because its reservation for exclusive use of the replica had expired."""


class ExclusiveAccess:
    """A readers-writer lock that a writer acquires in one remote call and uses in a later one.

    `hold` waits for the current readers and writer, and then blocks all others. `use_hold` runs the
    writer's work and releases the lock. An unused hold expires.
    """

    def __init__(self, hold_timeout_s: float = HOLD_TIMEOUT_S) -> None:
        self._hold_timeout_s = hold_timeout_s
        self._n_shared = 0
        self._holder: str | None = None
        self._expiry: asyncio.TimerHandle | None = None
        self._waiters: list[asyncio.Future[None]] = []

    @asynccontextmanager
    async def acquire_shared(self) -> AsyncIterator[None]:
        """Acquire shared access for the duration of the block."""
        await self._wait_until(lambda: self._holder is None)
        self._n_shared += 1
        try:
            yield
        finally:
            self._n_shared -= 1
            self._notify_waiters()

    async def hold(self) -> str:
        """Wait for the lock's current users to finish, then reserve exclusive access.

        Returns the reservation id to pass to `use_hold`.
        """
        await self._wait_until(lambda: self._holder is None)
        token = self._holder = uuid.uuid4().hex
        try:
            await self._wait_until(lambda: self._n_shared == 0)
        except asyncio.CancelledError:
            self._release(token)
            raise
        loop = asyncio.get_running_loop()
        self._expiry = loop.call_later(self._hold_timeout_s, self._release, token)
        return token

    @asynccontextmanager
    async def use_hold(self, token: str) -> AsyncIterator[None]:
        """Use the exclusive access that `hold` reserved. Raises HoldLost if it has expired."""
        if token != self._holder or self._expiry is None:
            raise HoldLost(token)
        self._expiry.cancel()
        self._expiry = None
        try:
            yield
        finally:
            self._release(token)

    def _release(self, token: str) -> None:
        if self._holder == token:
            self._holder = self._expiry = None
            self._notify_waiters()

    def _notify_waiters(self) -> None:
        waiters = self._waiters
        self._waiters = []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            waiter = asyncio.get_running_loop().create_future()
            self._waiters.append(waiter)
            await waiter


class DeviceWorker(ExclusiveAccess):
    """The single thread that uses a replica's device, and the lock that admits work to it."""

    def __init__(self) -> None:
        super().__init__()
        self._thread = ThreadPoolExecutor(1, "device")

    @asynccontextmanager
    async def acquire_exclusive(self) -> AsyncIterator[None]:
        """Get sole use of the device: wait for earlier batches, and make later ones wait."""
        async with self.use_hold(await self.hold()):
            yield

    async def run(self, work: Callable[..., T], *args: Any) -> T:
        """Call `work` in the device thread."""
        return await asyncio.get_running_loop().run_in_executor(self._thread, work, *args)
