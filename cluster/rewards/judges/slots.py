"""The queue of prompts that wait for their turn at an external judge."""

from __future__ import annotations

import asyncio
import resource
from collections.abc import Collection

from cluster.config.given import is_given
from cluster.config.judges import JudgeConfig
from cluster.rewards.capacity import Capacity
from cluster.rewards.priority_queue import PriorityQueue

MAX_CONCURRENCY = 256
"""The most requests in flight to a judge without `concurrency`."""


def compute_default_maximum(judges: Collection[JudgeConfig]) -> int:
    """Return how far each of a process's judges may grow, if it has no `concurrency`.

    Each request holds a socket, and all judges together get half of the limit on open files.
    """
    external = [judge for judge in judges if not judge.app]
    given = [judge.concurrency for judge in external if is_given(judge, "concurrency")]
    n_files, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if n_files == resource.RLIM_INFINITY:
        return MAX_CONCURRENCY
    n_sockets = n_files // 2 - sum(given)
    n_growing = max(1, len(external) - len(given))
    return min(MAX_CONCURRENCY, n_sockets // n_growing)


class Slots:
    """A semaphore whose size follows `capacity`. Use it from one event loop."""

    def __init__(self, capacity: Capacity) -> None:
        self.capacity = capacity
        self.n_held = 0
        self._waiting: PriorityQueue[asyncio.Future[None]] = PriorityQueue()

    @property
    def has_waiting(self) -> bool:
        """Whether a prompt is waiting for a slot."""
        return bool(self._waiting)

    @property
    def is_overfull(self) -> bool:
        """Whether the limit has fallen below the number of slots that are held."""
        return self.n_held > self.capacity.limit

    async def acquire(self, head_start_s: float = 0.0, is_first: bool = False) -> None:
        """Wait for a slot, in the order of priority or else before all others."""
        turn = asyncio.get_running_loop().create_future()
        if is_first:
            self._waiting.put_first(turn)
        else:
            self._waiting.put(turn, head_start_s)
        self._admit()
        try:
            await turn
        except asyncio.CancelledError:
            if not turn.cancelled():
                self.release()
            raise

    def release(self) -> None:
        """Give a slot back."""
        self.n_held -= 1
        self._admit()

    async def requeue(self) -> None:
        """Give a slot back and wait for the next. The caller holds one even if it is cancelled."""
        self.n_held -= 1
        try:
            await self.acquire(is_first=True)
        except asyncio.CancelledError:
            self.n_held += 1
            raise

    def _admit(self) -> None:
        while self._waiting and self.n_held < self.capacity.limit:
            turn = self._waiting.pop()
            if not turn.done():
                turn.set_result(None)
                self.n_held += 1
