"""Served encoder: the tokenizer of the served model, reloaded when the model changes.

An encoder is a tokenizer with its chat template. Each client actor and Ingress caches one, and
refreshes it when a replica rejects its token ids (EncoderChanged). It is also refreshed before an
item is reported as invalid, since an outdated encoder may reject valid input.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextvars import Context
from dataclasses import dataclass

from cluster.checkpoint.hub import forget_unverified
from cluster.config import EngineConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import DeadlineExceeded, ModelRefused
from cluster.serving.protocol import ServedModel

logger = logging.getLogger(__name__)

MAX_ENCODERS = 2
"""The maximum number of cached tokenizers. Two models are served during a rolling update."""
CONFIRMATION_TTL_S = 1.0
"""Once the cached tokenizer is confirmed to match the served model, it is not checked again for
this many seconds."""

FetchServed = Callable[[float | None], Awaitable[ServedModel]]
"""Fetches the served model, given a `time.monotonic` deadline."""


@dataclass(frozen=True, slots=True)
class _LoadedEncoder:
    encoder: ChatEncoder
    engine: EngineConfig

    def matches(self, served: ServedModel) -> bool:
        """Return whether this tokenizer and chat template are the ones that `served` uses.

        Their fingerprints are compared. The simulated backend reports no fingerprint, so its engine
        config is compared instead.
        """
        fingerprint = served.info.encoder
        return (
            self.encoder.fingerprint == fingerprint if fingerprint else self.engine == served.engine
        )


class ServedEncoder:
    """Caches the tokenizer and chat template of the served model."""

    def __init__(self, fetch_served: FetchServed) -> None:
        self._fetch_served = fetch_served
        self._encoders: OrderedDict[str, _LoadedEncoder] = OrderedDict()
        self._refreshing: asyncio.Task[None] | None = None
        self._confirmed_at = -math.inf

    async def get(self, deadline: float | None) -> ChatEncoder:
        """Return the cached tokenizer, or load one with `refresh`, which may raise."""
        if not self._encoders:
            await self.refresh(deadline)
        return self._current.encoder

    def is_loaded(self) -> bool:
        """Return whether a tokenizer is cached. If not, start loading one in the background."""
        if not self._encoders:
            self._start_refresh()
        return bool(self._encoders)

    async def refresh(self, deadline: float | None) -> ChatEncoder:
        """Ask the service which model it serves, and return that model's tokenizer.

        Concurrent callers share one load.

        Raises:
            DeadlineExceeded: The deadline passed first.
            ModelRefused: The tokenizer cannot be loaded, or differs from the replicas'.
        """
        try:
            async with asyncio.timeout_at(deadline):
                await asyncio.shield(self._start_refresh())
        except TimeoutError:
            raise DeadlineExceeded(
                "the deadline passed before the tokenizer was loaded or confirmed; the service may "
                "be starting or unavailable, so retry, or allow a longer deadline"
            ) from None
        return self._current.encoder

    async def get_confirmed(self, deadline: float | None) -> ChatEncoder:
        """Return the tokenizer that the service has just confirmed, or raise like `refresh`."""
        if time.monotonic() < self._confirmed_at + CONFIRMATION_TTL_S:
            return self._current.encoder
        return await self.refresh(deadline)

    def get_cached(self, policy: str | None) -> ChatEncoder | None:
        """Return the cached tokenizer if it was loaded with this `engine.policy`."""
        is_usable = self._encoders and self._current.engine.policy == policy
        return self._current.encoder if is_usable else None

    @property
    def answer_only(self) -> bool:
        """Whether a tokenizer is cached, and was loaded with `engine.answer_only`."""
        return bool(self._encoders) and self._current.engine.answer_only

    @property
    def sees_images(self) -> bool:
        """Whether a tokenizer is cached, and was loaded with `engine.images`."""
        return bool(self._encoders) and self._current.engine.images

    @property
    def _current(self) -> _LoadedEncoder:
        return next(reversed(self._encoders.values()))

    def _start_refresh(self) -> asyncio.Task[None]:
        if self._refreshing is None:
            # In the request's context, Serve would cancel the task together with the request.
            self._refreshing = asyncio.create_task(self._refresh(), context=Context())
            self._refreshing.add_done_callback(self._on_refreshed)
        return self._refreshing

    async def _refresh(self) -> None:
        served = await self._fetch_served(None)
        entry = next((loaded for loaded in self._encoders.values() if loaded.matches(served)), None)
        if entry is None:
            try:
                entry = await asyncio.to_thread(self._load, served)
            except ModelRefused:
                forget_unverified()
                raise
            logger.info(
                "Loaded the tokenizer of %s at revision %s.",
                served.info.model,
                served.info.revision,
            )
        self._encoders[entry.encoder.fingerprint] = entry
        self._encoders.move_to_end(entry.encoder.fingerprint)
        while len(self._encoders) > MAX_ENCODERS:
            self._encoders.popitem(last=False)
        self._confirmed_at = time.monotonic()

    def _load(self, served: ServedModel) -> _LoadedEncoder:
        """Load the served model's tokenizer. Raises ModelRefused if the replicas use another."""
        loaded = _LoadedEncoder(ChatEncoder.load(served.engine), served.engine)
        if not loaded.matches(served):
            raise ModelRefused(
                f"the tokenizer of {served.engine.model!r} on this node differs from the "
                "replicas' tokenizer; use the same model files and the same versions of "
                "transformers and tokenizers on all nodes"
            )
        loaded.encoder.accelerate()
        return loaded

    def _on_refreshed(self, task: asyncio.Task[None]) -> None:
        self._refreshing = None
        if task.cancelled():
            return
        error = task.exception()
        if error:
            # Log it here, because a background refresh has no caller to receive the error.
            logger.warning(
                "Cannot load the served model's tokenizer; the next call that needs it will try "
                "again. Cause: %s",
                error,
            )
