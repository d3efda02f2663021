"""Tells a judge's reply that never ends from a request that its server has lost."""

from __future__ import annotations

import itertools
import time
from collections.abc import Awaitable, Callable

from cluster.rewards.judges.prompt import Prompt
from cluster.rewards.judges.replies import Completion
from cluster.rewards.judges.reply_timer import (
    MAX_ABANDONED,
    MAX_ABANDONED_BY_CHANCE,
    REPEAT_WITHIN_S,
)


class EndlessCheck:
    """Repeats abandoned requests. `send` takes a prompt, and whether it is being repeated."""

    def __init__(self, send: Callable[[Prompt, bool], Awaitable[Completion]]) -> None:
        self._send = send
        self._max_abandoned = MAX_ABANDONED

    async def send_until_ended(self, prompt: Prompt) -> Completion:
        """Send a prompt again if its reply does not end, because a request may also get lost."""
        began = time.monotonic()
        for n_attempts in itertools.count(1):
            completion = await self._send(prompt, n_attempts > 1)
            if not completion.is_abandoned:
                if n_attempts > 1:
                    self._max_abandoned = MAX_ABANDONED_BY_CHANCE
                return completion
            is_late = n_attempts > 1 and time.monotonic() > began + REPEAT_WITHIN_S
            if is_late or n_attempts >= self._max_abandoned:
                break
        return completion._replace(excerpt=f"{completion.excerpt} in {n_attempts} attempts")
