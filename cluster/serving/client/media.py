"""Prepares the media of a call in the caller's process, and warns about media that nobody saw.

Media travels as digests. Only the images that a judge with `media: send` is to see travel as data
URIs. The reward plan says which those are, and is fetched only for calls that have media.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from cluster.data.images import ImageEncoder, ImageTable
from cluster.data.media import contains_media, find_media, list_images, map_media
from cluster.data.results import catch_invalid
from cluster.data.sample import Sample
from cluster.errors import InvalidInput
from cluster.rewards.media import describe_unseen_media, list_placeholder_scores, log_unseen_media
from cluster.serving.calls import CallOptions, ScoreResult
from cluster.serving.deadline import cap_wait_s

if TYPE_CHECKING:
    from cluster.rewards.plan import RewardPlan

PLAN_TTL_S = 5.0
PLAN_TIMEOUT_S = 10.0

Fetch = Callable[[float], "RewardPlan | None"]
AsyncFetch = Callable[[float], Awaitable["RewardPlan | None"]]


class _KnownPlan:
    """The service's reward plan as it was last fetched.

    Attributes:
        is_known: Whether any fetch has succeeded. If not, scoring waits for the service or fails.
    """

    plan: RewardPlan | None = None
    is_known = False
    _fetched_at = -math.inf

    @property
    def _is_stale(self) -> bool:
        return time.monotonic() > self._fetched_at + PLAN_TTL_S

    def _reduce(self, items: Sequence[Any], options: CallOptions) -> list[Any]:
        table = ImageTable()
        encoder = ImageEncoder()

        def reduce(sample: Sample, fields: Mapping[str, Any]) -> Any:
            if self._needs_images(options, fields):
                encoded = catch_invalid(_encode_images, sample, table, encoder)
                if self.is_known or not isinstance(encoded, InvalidInput):
                    return encoded
            return map_media(sample, lambda _, source: table.digest(source))

        rows = options.fields or [{}] * len(items)
        return [reduce(Sample.of(item), row) for item, row in zip(items, rows, strict=True)]

    def _needs_images(self, options: CallOptions, fields: Mapping[str, Any]) -> bool:
        if self.plan is None or options.adapter:
            return not (self.is_known or options.adapter)
        names: Any = options.rewards
        if names is None:
            names = catch_invalid(self.plan.get_route_weights, fields)
        return not isinstance(names, InvalidInput) and self.plan.shows_images(names)


class ClientMedia(_KnownPlan):
    """The media of a blocking client's calls.

    Each method takes the client's `reward_plan`. Keeping it would make a reference cycle, and a
    dropped client would then not close its connections.
    """

    def prepare(self, fetch: Fetch, items: list[Any], options: CallOptions) -> list[Any]:
        """Return the items as they are sent. One whose images cannot be sent becomes an error."""
        if not any(map(contains_media, items)):
            return items
        self.refresh(fetch, options.deadline)
        return self._reduce(items, options)

    def warn_if_unseen(
        self, fetch: Fetch, items: Sequence[Any], results: Sequence[ScoreResult]
    ) -> None:
        """Log once that a model or judge has scored a prompt with a placeholder."""
        if scores := list_placeholder_scores(items, results):
            if not self.is_known:
                self.refresh(fetch)
            log_unseen_media(describe_unseen_media(self.plan, scores))

    def refresh(self, fetch: Fetch, deadline: float | None = None) -> None:
        """Fetch the plan if it may be outdated. A failure leaves the last one."""
        if self._is_stale:
            with suppress(Exception):  # The scoring call reports what is wrong with the service.
                self.plan = fetch(cap_wait_s(deadline, PLAN_TIMEOUT_S))
                self.is_known = True
            self._fetched_at = time.monotonic()


class AsyncClientMedia(_KnownPlan):
    """The asyncio version of `ClientMedia`."""

    async def prepare(self, fetch: AsyncFetch, items: list[Any], options: CallOptions) -> list[Any]:
        if not any(map(contains_media, items)):
            return items
        await self._refresh(fetch, options.deadline)
        return await asyncio.to_thread(self._reduce, items, options)

    async def warn_if_unseen(
        self, fetch: AsyncFetch, items: Sequence[Any], results: Sequence[ScoreResult]
    ) -> None:
        if scores := list_placeholder_scores(items, results):
            if not self.is_known:
                await self._refresh(fetch, None)
            log_unseen_media(describe_unseen_media(self.plan, scores))

    async def _refresh(self, fetch: AsyncFetch, deadline: float | None) -> None:
        if self._is_stale:
            with suppress(Exception):
                self.plan = await fetch(cap_wait_s(deadline, PLAN_TIMEOUT_S))
                self.is_known = True
            self._fetched_at = time.monotonic()


def _encode_images(sample: Sample, table: ImageTable, encoder: ImageEncoder) -> Any:
    """Return a conversation with its images as data URIs. Raises InvalidInput."""
    uris = iter(encoder.encode(list_images(message for _, message in find_media(sample))))
    return map_media(
        sample, lambda key, each: next(uris) if key == "images" else table.digest(each)
    )
