"""Limits the windows that a process has tokenized and is waiting for."""

from __future__ import annotations

import asyncio


class WindowSlots:
    """A semaphore from which callers take several slots at once, in order of arrival."""

    def __init__(self, n_slots: int) -> None:
        self._n_free = n_slots
        self._turn = asyncio.Lock()
        self._released = asyncio.Event()

    async def acquire(self, n: int) -> None:
        """Wait for a free slot, and take `n`. A window larger than the limit thus runs too."""
        async with self._turn:
            while self._n_free <= 0:
                self._released.clear()
                await self._released.wait()
            self._n_free -= n

    def release(self, n: int) -> None:
        """Return `n` slots."""
        self._n_free += n
        self._released.set()
