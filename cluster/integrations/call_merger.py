"""Merges the concurrent calls of a trainer's async hook into fewer calls to the client actor."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakValueDictionary

from cluster.errors import DeadlineExceeded, RevisionChanged
from cluster.serving.calls import Fields, check_fields
from cluster.serving.client.coalescer import Coalescer, Results

MAX_ITEMS = 32
"""The most samples in a merged call. Each waits for the slowest, and more would save little."""
MAX_WAIT_S = 0.5
"""The longest that a call is held while earlier ones are in flight. The backlog must not stay in
the trainer, where replicas and the autoscaler cannot see it."""
AFTER_STALL_S = 5.0
"""The deadline of a call that is sent again alone because its merged call stalled."""


class CallMerger:
    """Merges the calls of each event loop that have equal options, such as step and phase.

    Args:
        score: Takes conversations and the keyword arguments of `AsyncClient.score`.
    """

    def __init__(self, score: Callable[..., Awaitable[Results]]) -> None:
        self._score = score
        self._coalescers: WeakValueDictionary[Hashable, Coalescer] = WeakValueDictionary()

    async def score(
        self, conversations: Sequence[Any], fields: Fields = None, **options: Any
    ) -> Results:
        """Return the results that `score` would return for this call alone."""
        send_alone = partial(self._score, conversations, fields=fields, **options)
        if any(options.get(name) is not None for name in _WHOLE_CALL_OPTIONS):
            return await send_alone()
        rows: Sequence[Any] = check_fields(fields, len(conversations))
        rows = rows or [None] * len(conversations)
        key = asyncio.get_running_loop(), fields is None, repr(sorted(options.items()))
        if (coalescer := self._coalescers.get(key)) is None:
            # One call can cause any exception, for example with a field that cannot be pickled.
            coalescer = self._coalescers[key] = Coalescer(
                partial(self._send, options), 1, MAX_ITEMS, MAX_WAIT_S, split_on=Exception
            )
        results = await coalescer.score(list(zip(conversations, rows, strict=True)))
        # A rolling update may not give one revision to a merged call. A single sample needs none.
        if len(results) == 1 and isinstance(results[0], RevisionChanged):
            return await send_alone()
        # A stall fails a whole call, although `fields` may route this part to rewards that work.
        if fields and all(isinstance(result, DeadlineExceeded) for result in results):
            with suppress(Exception):  # The first error names the cause.
                pairs = zip(results, await send_alone(deadline_s=AFTER_STALL_S), strict=True)
                return [old if isinstance(new, DeadlineExceeded) else new for old, new in pairs]
        return results

    async def _send(self, options: dict[str, Any], samples: Sequence[tuple[Any, Any]]) -> Results:
        fields = [row for _, row in samples if row is not None] or None
        return await self._score([chat for chat, _ in samples], fields=fields, **options)


_WHOLE_CALL_OPTIONS = "groups", "transforms", "strict", "deadline_s"
"""The options whose effect depends on which samples share a call, or on when it starts."""
