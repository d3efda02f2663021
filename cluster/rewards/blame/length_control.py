"""Tells an overlong prompt from a judge under which nothing fits any more.

The control is the shortest prompt that has fitted. A prompt that is as long as one already found
overlong rarely causes another, so a run needs few however many of its samples are overlong.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextvars import Context

from cluster.errors import ConfigError, RewardError, TooLong
from cluster.rewards.judges.prompt import Prompt
from cluster.rewards.judges.replies import Overflow

MAX_UNCHECKED = 128
"""After this many overflows in a row, the control is sent whatever their lengths."""


class LengthControl:
    """Decides whether a prompt or the judge is at fault for a context overflow.

    Args:
        send: Sends a prompt to the judge once. It raises TooLong if that does not fit.
        make_trial: Returns a prompt about a tiny chat. It is the control until a prompt has
            fitted, because this process may be younger than the judge's fault.
    """

    def __init__(
        self, send: Callable[[Prompt], Awaitable[object]], make_trial: Callable[[], Prompt]
    ) -> None:
        self._send = send
        self._make_trial = make_trial
        self._shortest: Prompt | None = None
        self._shortest_size = math.inf
        self._overlong_size = 0.0
        self._n_unchecked = 0
        self._control: asyncio.Task[RewardError | None] | None = None

    def note_fit(self, prompt: Prompt) -> None:
        """Record that the judge has read all of `prompt`."""
        size = _measure(prompt)
        if self._shortest is None:
            self._overlong_size = math.inf
        if size < self._shortest_size:
            self._shortest = prompt
            self._shortest_size = size
        self._overlong_size = max(self._overlong_size, size + 1)
        self._n_unchecked = 0

    async def blame(self, prompt: Prompt, overflow: TooLong) -> RewardError:
        """Return the error for `prompt`, which is `overflow` if the judge still takes others."""
        size = _measure(prompt)
        self._n_unchecked += 1
        if size >= self._overlong_size and self._n_unchecked <= MAX_UNCHECKED:
            return overflow
        if self._control is None or self._control.done():
            # Without an empty context, Serve would cancel the task with the call that started it.
            self._control = asyncio.create_task(self._send_control(), context=Context())
        failure = await asyncio.shield(self._control)
        if isinstance(failure, TooLong):
            self._overlong_size = math.inf
            return self._blame_judge(failure)
        if failure is not None and failure.retryable:
            return failure
        self._overlong_size = min(self._overlong_size, size)
        self._n_unchecked = 0
        return overflow

    async def _send_control(self) -> RewardError | None:
        try:
            await self._send(self._shortest or self._make_trial())
        except RewardError as error:
            return error
        return None

    def _blame_judge(self, failure: TooLong) -> ConfigError:
        cause = failure.__cause__
        rejection = str(cause) if isinstance(cause, Overflow) else failure.message
        control = "the shortest prompt that fitted earlier" if self._shortest else "a test chat"
        return ConfigError(
            f"{rejection}; even {control} is too long, so raise the context length of the judge's "
            "server or the size limit of its proxy, or lower max_tokens in judge.options"
        )


def _measure(prompt: Prompt) -> int:
    """Return a size that grows with a prompt's tokens in any script, and with its images."""
    return len(ascii(prompt.messages))
