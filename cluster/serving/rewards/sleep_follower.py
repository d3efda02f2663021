"""Makes a `Rewards` replica's functions on GPUs follow the service's sleep level."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from cluster.errors import RewardError
from cluster.runtime.cached_call import CachedCall
from cluster.serving.state.function_sleep import FunctionSleepRecord
from cluster.serving.state.sleeping import ReplicaSyncState, SleepRecord


class SleepFollower:
    """Reads the requested level and applies it, one change at a time.

    Args:
        app: The application, which from now on counts as having a function on a GPU.
        apply: Brings the functions to a level. Raises RewardError.
        has_model: Whether the application has a model, which may already be asleep.

    Attributes:
        level: The level that was last requested.
    """

    def __init__(self, app: str, apply: Callable[[int], Awaitable[None]], has_model: bool) -> None:
        self._record = FunctionSleepRecord(app)
        self._apply = apply
        self._sync = CachedCall(self._follow, 0.0)
        level = self._record.read()
        if level is None:
            level = SleepRecord(app).read().level if has_model else 0
            self._record.write(level)
        self.level = level
        self._state = ReplicaSyncState(0)

    async def follow(self) -> ReplicaSyncState:
        """Apply the level that is requested now, and return the result."""
        return await self._sync.get_fresh()

    def poll(self) -> None:
        """Do so in the background, in case a notification was missed or waking has failed."""
        self._sync.start()

    async def _follow(self) -> ReplicaSyncState:
        level = await asyncio.to_thread(self._record.read)
        if level is not None:
            self.level = level
        try:
            await self._apply(self.level)
        except RewardError as error:
            self._state = self._state._replace(problem=error.message)
        else:
            self._state = ReplicaSyncState(self.level)
        return self._state
