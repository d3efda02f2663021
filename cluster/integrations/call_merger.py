"""Merges the concurrent calls of a trainer's async hook, over Ray and HTTP alike.

Merging only saves requests: each call returns when it is ready, with what it would get alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable, Sequence
from contextlib import AbstractAsyncContextManager, aclosing
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from cluster.errors import NotReady
from cluster.serving.calls import CallOptions, Fields, check_fields
from cluster.serving.client.coalescer import Coalescer, Indexed, Results
from cluster.serving.client.contract import AsyncClient

MAX_ITEMS = 64
"""The most calls in a request. The model returns their scores together."""
MAX_WAIT_S = 4.0
"""The longest that a call is held while many earlier ones are in flight. The backlog must not stay
in the trainer, where replicas and the autoscaler cannot see it."""
_WHOLE_CALL_OPTIONS = "groups", "transforms", "strict", "deadline_s"
"""The options whose effect depends on which samples share a call, or on when it starts."""


class _Unreachable(NamedTuple):
    error: NotReady


class CallMerger:
    """Merges the single-sample calls of each event loop that have equal options, such as the step.

    Args:
        open_client: Provides the client for the running event loop.
    """

    def __init__(self, open_client: Callable[[], AbstractAsyncContextManager[AsyncClient]]) -> None:
        self._open_client = open_client
        self._coalescers: WeakValueDictionary[Hashable, Coalescer] = WeakValueDictionary()

    async def score(
        self, conversations: Sequence[Any], fields: Fields = None, **options: Any
    ) -> Results:
        """Score like `AsyncClient.score`."""
        async with self._open_client() as client:
            if len(conversations) != 1 or any(
                options.get(n) is not None for n in _WHOLE_CALL_OPTIONS
            ):
                return await client.score(conversations, fields=fields, **options)
            row = next(iter(check_fields(fields, 1)), None)
            key = asyncio.get_running_loop(), client, row is None, repr(sorted(options.items()))
            coalescer = self._coalescers.get(key)
            if coalescer is None:
                kept = {k: v for k, v in options.items() if k not in _WHOLE_CALL_OPTIONS}
                send = partial(
                    _send, client, replace(CallOptions.create(0, **kept), is_merged=True)
                )
                # One call can cause any exception, as with a field that cannot be pickled.
                coalescer = Coalescer(send, 1, MAX_ITEMS, MAX_WAIT_S, split_on=Exception)
                self._coalescers[key] = coalescer
            results = await coalescer.score([(conversations[0], row)])
        if isinstance(results[0], _Unreachable):
            raise results[0].error
        return results


async def _send(
    client: AsyncClient, options: CallOptions, samples: Sequence[tuple[Any, Any]]
) -> Indexed:
    options = replace(options, fields=[row for _, row in samples if row is not None])
    try:
        chats = [chat for chat, _ in samples]
        async with aclosing(client._prepare_and_stream(chats, options)) as results:
            async for indexed in results:
                yield indexed
    except NotReady as error:  # If it were raised, each call would wait as long again, alone.
        unreachable: Any = _Unreachable(error)
        for i in range(len(samples)):
            yield i, unreachable
