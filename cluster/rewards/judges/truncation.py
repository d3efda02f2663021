"""Finds the prompts of which a judge's server has read only a part, without reporting an error.

The only sign is the server's token count. A suspect count is tested by sending the prompt again
behind a random marker, which no cache has seen. A healthy server then counts all of it.
"""

from __future__ import annotations

import asyncio
import re
import uuid
from collections.abc import Awaitable, Callable, Sequence

from cluster.types import Message

MIN_CONTEXT_TOKENS = 512
"""No judge has a smaller context, so a prompt of fewer bytes always fits."""
MIN_CUT_TOKENS = MIN_CONTEXT_TOKENS // 2
"""No server keeps less of a message that it cuts. Only one that drops messages can count less."""
CONTROL_WORDS = 100
_AT_LEAST_ONE_TOKEN = re.compile(r"\b[A-Za-z]+\b|\d{1,3}|[\u3040-\u9fff]{1,3}")

CountTokens = Callable[[Sequence[Message]], Awaitable[int]]
"""Returns the server's count of some messages, or 0 if it gives none."""


class TruncationCheck:
    """What the token counts of one server have shown. Use it from one event loop."""

    def __init__(self, count_tokens: CountTokens) -> None:
        self._count_tokens = count_tokens
        self._lock = asyncio.Lock()
        self._has_real_counts: bool | None = None
        self._omits_cached = False
        self._limit = 0
        self._whole_counts: set[int] = set()
        self._cut_counts: set[int] = set()

    @property
    def trusts_counts(self) -> bool:
        """Whether the server's counts are the lengths of the prompts, as far as is known."""
        return self._has_real_counts is not False and not self._omits_cached

    async def is_truncated(self, messages: Sequence[Message], n_tokens: int) -> bool:
        """Return whether the server, which counted `n_tokens`, has read only a part of them."""
        if n_tokens > self._limit:  # The server may have been restarted with a larger context.
            self._limit = 0
        prompt = "\n".join(message["content"] for message in messages)
        may_overflow = len(prompt.encode(errors="replace")) >= MIN_CONTEXT_TOKENS
        if n_tokens <= 0 or not may_overflow or self._has_real_counts is False:
            return False
        least = _bound_tokens(prompt) if self.trusts_counts else 0
        if n_tokens < least:
            async with self._lock:
                return await self._test_low_count(messages, n_tokens, least)
        is_round = n_tokens >= MIN_CONTEXT_TOKENS and n_tokens.bit_count() == 1
        if is_round or n_tokens == self._limit:
            async with self._lock:
                return await self._test_limit(messages, n_tokens)
        return False

    async def _test_low_count(self, messages: Sequence[Message], n_tokens: int, least: int) -> bool:
        """Test a count below `least`, which a cache or an estimate can explain too."""
        if not self.trusts_counts:
            return False
        if n_tokens in self._cut_counts:
            return True
        marker = _make_marker()
        recount = await self._count_tokens(_prepend(marker, messages))
        if recount >= least:
            self._omits_cached = recount > n_tokens + len(marker)
            return False
        if len(messages) == 1 and 0 < recount < MIN_CUT_TOKENS:
            self._omits_cached = True
            return False
        if not recount or not await self._confirm_real_counts(n_tokens):
            return False
        self._cut_counts.add(n_tokens)
        if recount == n_tokens:
            self._limit = max(self._limit, n_tokens)
        return True

    async def _test_limit(self, messages: Sequence[Message], n_tokens: int) -> bool:
        """Test a count that looks like the length of a context. That one cannot grow."""
        if n_tokens == self._limit:
            return True
        if self._has_real_counts is False or n_tokens in self._whole_counts:
            return False
        recount = await self._count_tokens(_prepend(_make_marker(), messages))
        if not recount:
            return False
        if recount != n_tokens:
            self._whole_counts.add(n_tokens)
            return False
        if not await self._confirm_real_counts(n_tokens):
            return False
        self._limit = n_tokens
        return True

    async def _confirm_real_counts(self, n_tokens: int) -> bool:
        """Return whether the server's counts are tokens, and no constant or estimate."""
        if self._has_real_counts is None:
            # An estimate from characters or spaces is far too low for this text.
            text = _make_marker() + "a,b," * (CONTROL_WORDS // 2)
            count = await self._count_tokens([{"role": "user", "content": text}])
            if count:
                self._has_real_counts = count != n_tokens and count >= CONTROL_WORDS
        return bool(self._has_real_counts)


def _bound_tokens(text: str) -> int:
    """Return a number of tokens that any tokenizer exceeds for `text`."""
    n_words = max(len(text.split()), len(_AT_LEAST_ONE_TOKEN.findall(text)))
    return int(0.9 * n_words)


def _make_marker() -> str:
    return f"{uuid.uuid4().hex}\n"


def _prepend(marker: str, messages: Sequence[Message]) -> list[Message]:
    first, *others = messages
    return [{**first, "content": marker + first["content"]}, *others]
