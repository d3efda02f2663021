"""Decides how long to wait for a judge's reply, which may be slow, endless or lost in an outage.

Replies are not streamed, so the only evidence is whether the server answers other requests. If it
has been silent for a while, it gets a short *probe*.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from contextvars import Context
from typing import NamedTuple

from cluster.config.judges import JudgeConfig

MIN_WAIT_S = 200.0
"""The least time that a reply gets from a server that works, unless `timeout_s` is given."""
MIN_TOKENS_PER_S = 10.0
"""The slowest generation for which a reply has the time to reach its token limit."""
MAX_SLOWDOWN = 1.5
"""How much more slowly than the recent replies one may be generated. A repeated request gets twice
that time, because a long reply slows down as its context grows."""
MAX_GENERATION_S = 1200.0
"""The most time that a reply gets for its token limit alone."""
MAX_ABANDONED = 3
"""How often a reply must fail to end, while the server answers others, to count as endless."""
MAX_ABANDONED_BY_CHANCE = 10
"""The same once a repeated request has ended, which shows that the server stalls at random."""
REPEAT_WITHIN_S = 450.0
"""Two or more attempts suffice if they took longer than this."""
RECENT_REPLIES = 512


class _Reply(NamedTuple):
    sent_at: float
    seconds: float
    n_tokens: int


class ReplyTimer:
    """Times the requests to one server, from one event loop.

    Args:
        config: The judge's settings.
        is_strict: Whether `timeout_s` limits each attempt, or only the server's silence.
        probe: Sends a short request, and calls `note_reply` if that is answered.

    Attributes:
        replied_at: The `time.monotonic` value of the latest reply.
    """

    def __init__(
        self, config: JudgeConfig, is_strict: bool, probe: Callable[[], Awaitable[None]]
    ) -> None:
        self.replied_at = -math.inf
        self.is_strict = is_strict
        self._timeout_s = config.timeout_s
        options = config.options or {}
        n_tokens = options.get("max_completion_tokens", options.get("max_tokens"))
        self._max_tokens = n_tokens if isinstance(n_tokens, int) else 0
        self._recent: deque[_Reply] = deque(maxlen=RECENT_REPLIES)
        self._send_probe = probe
        self._probe: asyncio.Task[None] | None = None
        self._probed_at = -math.inf
        self._probing_since = math.inf
        self._extended_at = -math.inf

    def note_reply(self, sent_at: float, n_tokens: int) -> None:
        """Record the reply to a request that was sent at the monotonic time `sent_at`."""
        self.replied_at = time.monotonic()
        self._recent.append(_Reply(sent_at, self.replied_at - sent_at, n_tokens))
        is_probe = asyncio.current_task() is self._probe
        self._probing_since = min(self._probing_since, sent_at) if is_probe else math.inf

    def extend_probing(self) -> None:
        """Keep probing a silent server for the time of one more attempt."""
        self._extended_at = time.monotonic()

    @asynccontextmanager
    async def limit(self, deadline: float, is_repeated: bool) -> AsyncIterator[None]:
        """Raise TimeoutError if the request in the block is not worth waiting for any more."""
        loop = asyncio.get_running_loop()
        sent_at = time.monotonic()
        timer: asyncio.TimerHandle

        def check() -> None:
            nonlocal timer
            left_s = self._find_end(sent_at, is_repeated) - time.monotonic()
            if left_s < 0:
                timeout.reschedule(loop.time())
                return
            self._probe_if_silent(sent_at)
            timer = loop.call_later(min(left_s + 0.001, self._timeout_s / 10), check)

        async with asyncio.timeout(deadline - sent_at if self.is_strict else None) as timeout:
            timer = loop.call_later(self._timeout_s / 2, check)
            try:
                yield
            finally:
                timer.cancel()

    def was_overtaken(self, sent_at: float) -> bool:
        """Return whether the server works, and has quickly answered a clearly later request.

        A request that timed out was then held up neither by an outage nor by the server's queue.
        """
        now = time.monotonic()
        waited_s = now - sent_at
        if waited_s < 0.99 * self._timeout_s or now > self.replied_at + self._timeout_s:
            return False
        later = sent_at + waited_s / 10
        return any(one.sent_at > later and one.seconds < waited_s / 2 for one in self._recent)

    def close(self) -> None:
        """Cancel the probe."""
        if self._probe is not None:
            self._probe.cancel()

    def _find_end(self, sent_at: float, is_repeated: bool) -> float:
        if self.is_strict:
            return math.inf
        # The other replies show how long the server's queue is, and how long this judge reasons.
        longest_s = max((one.seconds for one in self._recent), default=0.0)
        too_long_at = sent_at + max(self._estimate_wait_s(is_repeated), 2 * longest_s)
        silent_at = max(sent_at, self.replied_at) + self._timeout_s
        return min(too_long_at, silent_at)

    def _estimate_wait_s(self, is_repeated: bool) -> float:
        """Return the time in which a reply reaches its token limit, at the recent replies' rate."""
        n_tokens = sum(one.n_tokens for one in self._recent)
        seconds = sum(one.seconds for one in self._recent)
        recent_rate = n_tokens / seconds if seconds else 0.0
        slowdown = 2 * MAX_SLOWDOWN if is_repeated else MAX_SLOWDOWN
        rate = max(MIN_TOKENS_PER_S, recent_rate / slowdown)
        generation_s = min(self._max_tokens / rate, MAX_GENERATION_S)
        return max(MIN_WAIT_S, generation_s)

    def _probe_if_silent(self, sent_at: float) -> None:
        if self.is_strict and not self._recent:  # A probe cannot extend the wait.
            return
        now = time.monotonic()
        quiet_since = max(sent_at, self.replied_at, self._probed_at)
        # Probe after about half of `timeout_s`, which leaves the other half for the answer.
        if now < quiet_since + 0.45 * self._timeout_s:
            return
        # A probe counts as progress, so a server that answers nothing else must not get more.
        wait_s = max(self._estimate_wait_s(is_repeated=True), self._timeout_s)
        if now > max(self._probing_since + MAX_ABANDONED * wait_s, self._extended_at + wait_s):
            return
        if self._probe is None or self._probe.done():
            self._probed_at = now
            # Without an empty context, Serve would cancel the task with the call that started it.
            self._probe = asyncio.create_task(self._run_probe(), context=Context())

    async def _run_probe(self) -> None:
        try:
            async with asyncio.timeout(self._timeout_s):
                await self._send_probe()
        except TimeoutError:
            return
