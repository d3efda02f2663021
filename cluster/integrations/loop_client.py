"""The HTTP client behind trainers' async reward functions; it works in any event loop."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Hashable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from cluster.errors import RewardError
from cluster.serving.calls import Fields
from cluster.serving.client.coalescer import Coalescer
from cluster.types import Conversation, Phase, Score

if TYPE_CHECKING:
    from cluster.serving.client.async_http_client import AsyncHttpClient

ADAPTER_VARIABLE = "REWARD_CLUSTER_ADAPTER"
Results = list[Score | RewardError]


class PerLoopClient:
    """Keeps one HTTP client per event loop, and merges concurrent scoring calls into one request.

    A connection works only in the event loop that opened it, and there is no notification when a
    loop ends. To avoid leaking connections, a client is closed as soon as it has no calls in
    flight.
    """

    def __init__(self, url: str, key: str | None, patience_s: float | None = None) -> None:
        self._url, self._key, self._patience_s = url, key, patience_s
        self._open: dict[Any, _LoopState] = {}

    async def score(
        self,
        conversations: Sequence[Conversation],
        fields: Fields = None,
        rewards: Sequence[str] | None = None,
        step: int | None = None,
        groups: Sequence[str | int] | None = None,
        phase: Phase | None = None,
    ) -> Results:
        key = asyncio.get_running_loop()
        if key not in self._open:
            from cluster.serving.client.async_http_client import AsyncHttpClient

            client = AsyncHttpClient(self._url, self._key, patience_s=self._patience_s)
            self._open[key] = _LoopState(client)
        loop = self._open[key]
        loop.n_calls += 1
        try:
            if groups is not None:  # The ids of different calls must not meet in one request.
                options: dict[str, Any] = {"fields": fields, "rewards": rewards, "step": step}
                return await loop.client.score(
                    conversations,
                    groups=groups,
                    phase=phase,
                    adapter=get_default_adapter(),
                    **options,
                )
            rows = [None] * len(conversations) if fields is None else fields
            samples = list(zip(conversations, rows, strict=True))
            return await loop.get_coalescer(rewards, step, phase).score(samples)
        finally:
            loop.n_calls -= 1
            if not loop.n_calls:
                del self._open[key]
                await loop.client.close()


class _LoopState:
    """The HTTP client of one event loop, and its number of scoring calls in flight.

    Concurrent calls are merged into one request if they ask for the same reward components and
    report the same training step and phase.
    """

    def __init__(self, client: AsyncHttpClient) -> None:
        self.client, self.n_calls = client, 0
        self._coalescers: dict[Hashable, Coalescer] = {}

    def get_coalescer(
        self, rewards: Sequence[str] | None, step: int | None, phase: Phase | None
    ) -> Coalescer:
        names = None if rewards is None else tuple(rewards)

        async def send(rows: Sequence[tuple[Conversation, Mapping[str, Any] | None]]) -> Results:
            fields = [row or {} for _, row in rows] if any(row for _, row in rows) else None
            chats = [chat for chat, _ in rows]
            options: dict[str, Any] = {
                "fields": fields,
                "rewards": names,
                "adapter": get_default_adapter(),
            }
            return await self.client.score(chats, step=step, phase=phase, **options)

        return self._coalescers.setdefault((names, step, phase), Coalescer(send))


def get_default_adapter() -> str:
    return os.environ.get(ADAPTER_VARIABLE, "")
