"""Partial results between the processes of a service, without Ray's streaming calls.

At the end of a streaming call, Ray blocks the actor's event loop until the caller has acknowledged
each item (`WaitAllObjectsReported`). One frozen caller would thus stop a deployment for all others.

Instead, one ordinary call lasts as long as the work, and returns all parts. Meanwhile the caller
polls for those that are ready. A poll changes nothing, so a lost one only delays its parts.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import cached_property


@dataclass(slots=True)
class _Response:
    parts: list[bytes] = field(default_factory=list)
    changed: asyncio.Event = field(default_factory=asyncio.Event)


class PolledParts:
    """Lets `fetch_parts` (`scoring/part_fetcher.py`) call a deployment's generator methods."""

    @cached_property
    def _responses(self) -> dict[str, _Response]:
        return {}

    async def collect_parts(self, method: str, message: bytes, token: str) -> list[bytes]:
        """Return all that `method` yields for `message`. Until then, `poll_parts` finds it."""
        response = _Response()
        self._responses[token] = response
        try:
            async with aclosing(getattr(self, method)(message)) as parts:
                async for part in parts:
                    response.parts.append(part)
                    response.changed.set()
            return response.parts
        finally:
            del self._responses[token]
            response.changed.set()

    async def poll_parts(self, token: str, n_received: int) -> list[bytes]:
        """Wait for a call's further parts. There are none if it is not running here."""
        response = self._responses.get(token)
        if response is None:
            return []
        if len(response.parts) == n_received:
            response.changed.clear()
            await response.changed.wait()
        return response.parts[n_received:] if token in self._responses else []
