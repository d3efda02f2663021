"""Prepares the media of a call in the caller's process.

Media travels as digests. Only the images that a model or judge is to see travel as data URIs. The
reward plan says which those are, or the model's description for a call that bypasses the plan.
Both are fetched only for calls that have media.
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
from cluster.serving.calls import CallOptions
from cluster.serving.deadline import cap_wait_s

if TYPE_CHECKING:
    from cluster.rewards.plan import RewardPlan
    from cluster.types import ModelInfo

PLAN_TTL_S = 5.0
PLAN_TIMEOUT_S = 10.0

Fetch = Callable[[float], "RewardPlan | None"]
AsyncFetch = Callable[[float], Awaitable["RewardPlan | None"]]
Describe = Callable[[], "ModelInfo"]
AsyncDescribe = Callable[[], Awaitable["ModelInfo"]]


class _KnownPlan:
    """The service's reward plan as it was last fetched.

    Attributes:
        is_known: Whether any fetch has succeeded. If not, scoring waits for the service or fails.
        model_sees: The service's `engine.images`, or None if that is unknown.
    """

    plan: RewardPlan | None = None
    is_known = False
    model_sees: bool | None = None
    _fetched_at = -math.inf
    _described_at = -math.inf

    @property
    def _is_stale(self) -> bool:
        return time.monotonic() > self._fetched_at + PLAN_TTL_S

    def _bypasses_plan(self, options: CallOptions) -> bool:
        is_empty = options.rewards is not None and not options.rewards
        return bool(options.adapter) or is_empty or (self.is_known and self.plan is None)

    def _should_describe(self, deadline: float | None) -> bool:
        """Return whether to ask for the model's description, which takes no deadline."""
        has_time = deadline is None or deadline > time.monotonic() + PLAN_TIMEOUT_S
        return has_time and time.monotonic() > self._described_at + PLAN_TTL_S

    def _reduce(self, items: Sequence[Any], options: CallOptions) -> list[Any]:
        table = ImageTable()
        encoder = ImageEncoder()
        is_known = self.model_sees is not None if self._bypasses_plan(options) else self.is_known

        def reduce(sample: Sample, fields: Mapping[str, Any]) -> Any:
            if self._needs_images(options, fields):
                encoded = catch_invalid(_encode_images, sample, table, encoder)
                if is_known or not isinstance(encoded, InvalidInput):
                    return encoded
            return map_media(sample, lambda _, source: table.digest(source), keeps_places=False)

        rows = options.fields or [{}] * len(items)
        return [reduce(Sample.of(item), row) for item, row in zip(items, rows, strict=True)]

    def _needs_images(self, options: CallOptions, fields: Mapping[str, Any]) -> bool:
        if self._bypasses_plan(options):
            return self.model_sees is not False
        if self.plan is None:
            return True
        names: Any = options.rewards
        if names is None:
            names = catch_invalid(self.plan.get_route_weights, fields)
        return not isinstance(names, InvalidInput) and self.plan.shows_images(names)


class ClientMedia(_KnownPlan):
    """The media of a blocking client's calls.

    The methods take the client's `reward_plan` and `model`. Keeping them would make a reference
    cycle, and a dropped client would then not close its connections.
    """

    def prepare(
        self, fetch: Fetch, describe: Describe, items: list[Any], options: CallOptions
    ) -> list[Any]:
        """Return the items as they are sent. One whose images cannot be sent becomes an error."""
        if not any(map(contains_media, items)):
            return items
        self.refresh(fetch, options.deadline)
        if self._bypasses_plan(options):
            self.refresh_model(describe, options.deadline)
        return self._reduce(items, options)

    def refresh(self, fetch: Fetch, deadline: float | None = None) -> None:
        """Fetch the plan if it may be outdated. A failure leaves the last one."""
        if self._is_stale:
            with suppress(Exception):  # The scoring call reports what is wrong with the service.
                self.plan = fetch(cap_wait_s(deadline, PLAN_TIMEOUT_S))
                self.is_known = True
            self._fetched_at = time.monotonic()

    def refresh_model(self, describe: Describe, deadline: float | None = None) -> None:
        """Find out whether the model sees images. A failure leaves the last answer."""
        if self._should_describe(deadline):
            with suppress(Exception):
                self.model_sees = describe().images
            self._described_at = time.monotonic()


class AsyncClientMedia(_KnownPlan):
    """The asyncio version of `ClientMedia`."""

    async def prepare(
        self, fetch: AsyncFetch, describe: AsyncDescribe, items: list[Any], options: CallOptions
    ) -> list[Any]:
        if not any(map(contains_media, items)):
            return items
        await self._refresh(fetch, options.deadline)
        if self._bypasses_plan(options) and self._should_describe(options.deadline):
            with suppress(Exception):
                self.model_sees = (await describe()).images
            self._described_at = time.monotonic()
        return await asyncio.to_thread(self._reduce, items, options)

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
