"""Replica deployment: one backend on one device.

The forward runs in a thread of its own, so the event loop answers health checks and slot
reservations during a long batch. A device stuck in one forward fails the health check and Serve
replaces the replica; after a fatal device error the process ends at once, because it could only
answer with more failures.

If new weights cannot be loaded, the old ones keep serving: Serve would stop a replica whose
`reconfigure` fails, so the failure goes into the log, a metric and `info` instead. Only a failure
of the first load fails the replica.

While its application sleeps (`cluster.serving.sleeping`), a replica holds no memory of its device:
it refuses batches, which the batcher keeps, and loads what it is told to serve when it wakes up.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import time
import uuid
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import numpy as np
from ray import serve
from ray.serve.exceptions import RayServeException

from cluster.config import EngineConfig, WeightsConfig
from cluster.errors import (
    DeviceLost,
    EncoderChanged,
    InvalidInput,
    ModelRefused,
    NotReady,
    RewardError,
    TooLong,
)
from cluster.serving.app_record import AppRecord
from cluster.serving.metrics import WEIGHTS_REFUSED, PromptMetrics, prompt_stats
from cluster.serving.names import BATCHER
from cluster.serving.probes import CachedCall, every_answer, full_disks
from cluster.serving.protocol import (
    Asleep,
    BatchResult,
    NotBegun,
    ServedModel,
    Source,
    from_bytes,
    to_bytes,
)
from cluster.serving.published_weights import Base, Published, Shapes, misfit
from cluster.serving.ray_metrics import RaySink
from cluster.serving.ray_private import on_one_loop, on_this_loop
from cluster.serving.replica.backends import (
    Backend,
    BackendFactory,
    ReadsFiles,
    Sleeps,
    TakesAdapters,
    TakesWeights,
)
from cluster.serving.sleeping import ASLEEP, Response, Sleep, SleepRecord
from cluster.serving.weight_chunks import Chunk
from cluster.settings import parse_config
from cluster.types import EncodedBatch, Encoding, ModelInfo, PromptCacheStats, Score

logger = logging.getLogger("ray.serve.reward_cluster")

FATAL_SIGNS = ("CUDA error", "device-side assert", "uncorrectable ECC", "NCCL error")
"""Parts of error messages after which the process's CUDA context is lost."""


@on_one_loop
class Replica:
    """Scores one batch at a time on one device."""

    def __init__(
        self, engine: EngineConfig, make_backend: BackendFactory, stuck_after_s: float
    ) -> None:
        """Loads nothing: Serve calls `reconfigure` with the weights right afterwards."""
        self._engine = engine
        self._make_backend = make_backend
        self._stuck_after_s = stuck_after_s
        self._device = ThreadPoolExecutor(1, "device")
        self._use = ExclusiveAccess()
        self._busy_since: float | None = None
        self._loaded: Loaded | None = None
        self._load_error: str | None = None
        self._user_config: Mapping[str, Any] = {}
        self._sleep = Sleep()
        self._change = asyncio.Lock()
        self._record: SleepRecord | None = None
        self._weights: AppRecord | None = None
        self._following = CachedCall(self._follow, 0.0)
        self._sink = RaySink() if _inside_serve() else None
        self._prompts = PromptMetrics(self._sink) if self._sink else None
        self._background: set[asyncio.Task[None]] = set()

    async def reconfigure(self, user_config: Mapping[str, Any]) -> None:
        """Serve the weights that `user_config` names (a `WeightsConfig`).

        Raises only if there are no older weights that could keep serving. While the application
        sleeps, this waits until it wakes up.
        """
        if self._record is None and (app := _app_name()):  # the first call
            self._record, self._weights = SleepRecord(app), AppRecord(app, "weights")
            self._sleep = await asyncio.to_thread(self._record.read)
        async with self._change:
            self._user_config = user_config
            if self._sleep.level:
                return
            await self._serve(user_config)
        self._following.begin()  # a call that came while it was loading has not reached it

    async def _serve(self, user_config: Mapping[str, Any]) -> None:
        try:
            weights = parse_config(WeightsConfig, user_config)
            await self._load(engine_of(self._engine, weights), weights.drop_old_first)
        except Exception as error:
            if self._loaded is None:
                raise
            self._load_error = f"{type(error).__name__}: {error}"
            logger.exception("keeping the old weights, since %s cannot be used", dict(user_config))
        else:
            self._load_error = None
        self._show_refusal()

    async def _load(self, engine: EngineConfig, drop_old_first: bool) -> None:
        """Load in the device thread, between two batches: loading changes state of the whole
        process (default dtype, threads) that a concurrent forward would see. Batches wait
        meanwhile."""
        same = self._loaded is not None and self._loaded.engine == engine
        if same and not await self._on_device(self._changed):
            return
        old_load = None if self._loaded is None else self._loaded.load
        starts = old_load is None and not self._sleep.level
        async with self._use.shared():  # a death while loading is not a suspect batch's fault
            new = await self._on_device(self._make, engine, drop_old_first)
        if starts:
            # Nothing waits for it: the batcher may not run yet.
            self._in_background(announce(new, None))
        else:
            await announce(new, old_load)
        self._loaded = new
        logger.info("serving %s at revision %s", engine.model, new.source.revision)

    def _make(self, engine: EngineConfig, drop_old_first: bool) -> Loaded:
        if self._loaded is None:
            return self._fresh(engine)
        if adapted := self._with_adapters(self._loaded, engine):
            return adapted
        if not drop_old_first:
            require_room(self._loaded.backend.info, engine)
            return self._fresh(engine)
        self._loaded = None
        gc.collect()
        self._loaded = self._fresh(engine)
        return self._loaded

    def _fresh(self, engine: EngineConfig) -> Loaded:
        """The weights of a checkpoint, or those that were published in their place."""
        backend = self._make_backend(engine)
        loaded = Loaded(backend, engine, backend.info.revision)
        try:
            update = self._update_of(loaded)
        except NotReady as error:
            return replace(loaded, refuses=error.message)
        return loaded if update is None else update.onto(loaded)

    def _update_of(self, loaded: Loaded) -> Update | None:
        """What `loaded` lacks of the published weights. Raises NotReady if that is lost."""
        published: Published | None = None if self._weights is None else self._weights.get()
        if published is None or not published.is_over(loaded.engine.model, loaded.checkpoint):
            return None
        if published.parts[-1].id in loaded.parts:
            return None
        return Update(published, published.fetch(loaded.parts))

    @staticmethod
    def _with_adapters(loaded: Loaded, engine: EngineConfig) -> Loaded | None:
        """The weights of `loaded` with other adapters; None if `engine` asks for more than that."""
        backend = loaded.backend
        if replace(loaded.engine, adapters=engine.adapters) != engine or "" in loaded.changed():
            return None
        if not isinstance(backend, TakesAdapters):
            return None
        kept = loaded.checkpoint, loaded.parts, loaded.refuses
        return Loaded(backend.with_adapters(engine), engine, *kept)

    def _changed(self) -> set[str]:
        """See `ReadsFiles`."""
        return set() if self._loaded is None else self._loaded.changed()

    async def score(self, batch: EncodedBatch, hold: str | None = None) -> BatchResult:
        """One forward over `batch`; waits for the previous one.

        hold: the token with which the batch runs alone; HoldLost if the hold has expired.
        """
        async with self._use.shared() if hold is None else self._use.alone(hold):
            if self._sleep.level:
                raise Asleep(ASLEEP)
            result: BatchResult = await self._on_device(self._forward, batch)
        return result

    async def score_bytes(self, batch: bytes, hold: str | None = None) -> bytes:
        """`score` for another process: its batch and its result as `bytes`."""
        return to_bytes(await self.score(from_bytes(batch), hold))

    async def hold(self) -> str:
        """Wait until every earlier batch has ended; later ones wait for the holder's."""
        return await self._use.hold()

    async def info(self) -> ModelInfo:
        """The model that serves. Raises NotReady while there is none."""
        return (await self.served()).info

    async def served(self) -> ServedModel:
        """The model that serves, and the config of its encoder. Raises NotReady."""
        if self._loaded is None and self._sleep.served is not None:
            return self._sleep.served
        if self._loaded is None:
            why = "the old weights are dropped and the new ones are not loaded yet"
            raise NotReady(ASLEEP if self._sleep.level else why)
        error = self._loaded.refuses or self._load_error
        info = replace(self._loaded.backend.info, load_error=error)
        return ServedModel(info, self._loaded.engine)

    async def prompt_cache(self) -> PromptCacheStats:
        """Prompt cache totals of the weights that serve; all 0 if no prompts are cached."""
        return prompt_stats(self._loaded and self._loaded.backend)

    async def disks(self) -> list[str]:
        """See `full_disks`."""
        return await asyncio.to_thread(full_disks)

    async def check_health(self) -> None:
        """Called by Serve; raises if the replica should be replaced."""
        if self._sink is not None:
            self._sink.repeat_gauges()
        self._following.begin()
        started = self._busy_since
        if started is not None and time.monotonic() - started > self._stuck_after_s:
            raise RuntimeError(f"device stuck: one forward is running for {self._stuck_after_s} s")

    async def follow(self) -> Response:
        """Fall asleep, wake up or take published weights, as the application does; returns once
        that is done. Also called by every health check, for a replica that no call has reached."""
        return await self._following.get_new()

    async def _follow(self) -> Response:
        if self._record is None:
            return Response(self._sleep.level)
        async with self._change:
            wanted = await asyncio.to_thread(self._record.read)
            if wanted.level:
                await self.fall_asleep(wanted)
            elif self._sleep.level:
                try:
                    await self.wake_up()
                except Exception as error:
                    logger.warning("cannot wake up yet: %s", error)
                    return Response(self._sleep.level, f"{type(error).__name__}: {error}")
            else:
                await self._take_published()
        if self._loaded is None:
            return Response(self._sleep.level)
        parts = self._loaded.parts
        return Response(self._sleep.level, self._loaded.refuses, parts[-1] if parts else "")

    async def base(self, shapes: Shapes, partial: bool) -> Base:
        """Empty if no model is here."""
        loaded = self._loaded
        if loaded is None:
            return Base("", "", "")
        why = "this backend takes no weights"
        if isinstance(loaded.backend, TakesWeights) and loaded.backend.shapes:
            why = misfit(shapes, loaded.backend.shapes, partial)
        return Base(loaded.engine.model, loaded.checkpoint, why)

    async def _take_published(self) -> None:
        """Between two batches; they are fetched before."""
        old = self._loaded
        if old is None:
            return
        try:
            update = await asyncio.to_thread(self._update_of, old)
        except NotReady as error:
            if error.message != old.refuses:
                logger.warning("nothing is scored: %s", error.message)
            self._loaded = replace(old, refuses=error.message)
            return
        if update is None:
            return
        version = update.published.version
        async with self._use.alone(await self._use.hold()):
            # Unless all of them are there, it refuses, and tries again at the next health check.
            why = f"the weights of version {version!r} could not be loaded"
            self._loaded = replace(old, refuses=why)
            try:
                self._loaded = new = await self._on_device(update.onto, old)
            except Exception as error:
                logger.exception("nothing is scored: %s", why)
                why += f" ({type(error).__name__}); the log of the deployment Replica says more"
                self._loaded = replace(old, refuses=why)
                return
            await announce(new, old.load)
        logger.info("serving version %s of %s", version, old.engine.model)

    async def fall_asleep(self, sleep: Sleep) -> None:
        """Finish the batches that are here, then give back the device's memory."""
        before = self._sleep.level
        if before < sleep.level:
            async with self._use.alone(await self._use.hold()):
                self._sleep = sleep  # from here on batches are refused
                await self._on_device(self._give_back, sleep.level == 1)
        self._sleep = sleep

    async def wake_up(self) -> None:
        """Serve what `reconfigure` last asked for. Raises what prevents that, and sleeps on."""
        if self._loaded is not None:
            await self._on_device(self._take_back)
        await self._serve(self._user_config)
        await self._take_published()
        self._sleep = Sleep()

    def _give_back(self, keep: bool) -> None:
        """keep: the weights, in host memory."""
        if self._loaded is not None and isinstance(self._loaded.backend, Sleeps):
            keep = _given_back(self._loaded.backend, keep)
        if not keep:
            self._loaded = None

    def _take_back(self) -> None:
        assert self._loaded is not None
        if isinstance(self._loaded.backend, Sleeps):
            self._loaded.backend.wake()

    async def _on_device(self, work: Any, *args: Any) -> Any:
        return await asyncio.get_running_loop().run_in_executor(self._device, work, *args)

    def _forward(self, batch: EncodedBatch) -> BatchResult:
        loaded = self._loaded  # once: the event loop may put other weights there meanwhile
        assert loaded is not None, "Serve calls reconfigure before anything else"
        if loaded.refuses:
            raise NotReady(loaded.refuses)
        started = self._busy_since = time.monotonic()
        try:
            before = prompt_stats(loaded.backend).computed_tokens
            scores = _score(loaded, batch)
            wall_s = time.monotonic() - started
            stats = prompt_stats(loaded.backend)
            if self._prompts is not None:
                self._prompts.show(stats)
            arithmetic = loaded.source.arithmetic
            result = BatchResult.from_scores(scores, loaded.load, arithmetic)
            computed = stats.computed_tokens - before
            return replace(result, wall_s=wall_s, computed_tokens=computed)
        except Exception as error:
            if isinstance(error, DeviceLost) or any(sign in str(error) for sign in FATAL_SIGNS):
                logger.exception("device lost; this replica ends and Serve starts another")
                os._exit(1)
            raise
        finally:
            self._busy_since = None

    def _show_refusal(self) -> None:
        if self._sink is not None:
            self._sink.record(WEIGHTS_REFUSED, float(self._load_error is not None), {})

    def _in_background(self, work: Any) -> None:
        task = asyncio.ensure_future(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)


def _score(loaded: Loaded, batch: EncodedBatch) -> list[Score | RewardError]:
    """Rewards for what was encoded for this model, errors for the rest."""
    errors = refused(batch, loaded.backend.info)
    accepted = {i: e for i, e in enumerate(batch.encodings()) if i not in errors}
    scored = loaded.backend.score(list(accepted.values())) if accepted else []
    results: dict[int, Score | RewardError] = {**errors, **dict(zip(accepted, scored, strict=True))}
    return [results[i] for i in range(len(batch))]


def _given_back(backend: Sleeps, keep: bool) -> bool:
    """Whether the weights are kept: on a host without room for them they are not."""
    try:
        backend.sleep(keep)
    except Exception:
        logger.exception("the weights are dropped, since they cannot be moved to host memory")
        backend.sleep(False)
        return False
    return keep


def _app_name() -> str:
    """Of the application that this process belongs to; "" outside Serve."""
    try:
        return str(serve.get_replica_context().app_name)
    except RayServeException:
        return ""


def _inside_serve() -> bool:
    return bool(_app_name())


# Loaded weights of a replica, and which encodings it refuses to score with them.
#
# A load is one loading of weights in one replica process, named by a random id. Answers that are
# kept for retries belong to a load and are dropped with it, even when an older revision comes back.
# Knows nothing of Serve, queues or callers. Shape legend: N sequences.

GIB = 2**30


@dataclass(frozen=True, slots=True)
class Loaded:
    """The weights that serve. engine: the config they were loaded from, encoder settings
    included. checkpoint: its revision. parts: ids of the updates that were published over it.
    refuses: why nothing may be scored by them, if so."""

    backend: Backend
    engine: EngineConfig
    checkpoint: str = ""
    parts: tuple[str, ...] = ()
    refuses: str = ""
    load: str = field(default_factory=lambda: uuid.uuid4().hex)

    def changed(self) -> set[str]:
        """See `ReadsFiles`."""
        return self.backend.changed() if isinstance(self.backend, ReadsFiles) else set()

    @property
    def source(self) -> Source:
        """What its rewards name as their source."""
        return self._source("")

    @property
    def adapters(self) -> dict[str, Source]:
        """The same of each adapter."""
        return {name: self._source(name) for name in self.backend.info.adapters}

    def _source(self, adapter: str) -> Source:
        info = self.backend.info
        arithmetic = f"{info.hardware} {info.compute_dtype} {info.forward}"
        return Source(*info.source(adapter), info.numerics, arithmetic)


class Update(NamedTuple):
    """Published weights, and those of their chunks that a replica lacks."""

    published: Published
    chunks: Sequence[Chunk]

    def onto(self, loaded: Loaded) -> Loaded:
        """Changes the weights of `loaded`."""
        assert isinstance(loaded.backend, TakesWeights), "they were checked against it"
        for chunk in self.chunks:
            loaded.backend.load_weights(chunk, self.published.version)
        parts = tuple(part.id for part in self.published.parts)
        return Loaded(loaded.backend, loaded.engine, loaded.checkpoint, parts)


def engine_of(engine: EngineConfig, weights: WeightsConfig) -> EngineConfig:
    """The engine section with the `user_config`'s model, revision and adapters."""
    if weights.adapters is not None:
        engine = replace(engine, adapters=weights.adapters)
    if weights.model is None and weights.revision is None:
        return engine
    return replace(engine, model=weights.model or engine.model, revision=weights.revision)


def require_room(old: ModelInfo, new: EngineConfig) -> None:
    """Raises ModelRefused if `new` would not fit on the device next to `old`.

    Passes if that cannot be known (no local files, no real device).
    """
    if not old.device.startswith(("cpu", "cuda")):
        return
    from cluster.engine.loading import free_bytes, weight_bytes

    need, free = weight_bytes(new), free_bytes(old.device)
    if need is not None and need > free:
        raise ModelRefused(
            f"the weights of {new.model!r} need about {need / GIB:.1f} GiB on {old.device} beside "
            f"those that serve, and {free / GIB:.1f} GiB are free. Set drop_old_first: true in the "
            "Replica's user_config: the old weights are dropped first, and this replica answers "
            "nothing until the new ones are loaded"
        )


def refused(batch: EncodedBatch, info: ModelInfo) -> dict[int, RewardError]:
    """The items of `batch` that this model must not score, by index, with the reason.

    An encoding of another tokenizer, template or limit; ids of the caller's own that are outside
    the vocabulary or too many.
    """
    errors: dict[int, RewardError] = {}
    foreign = [
        place
        for place, made_by in enumerate(batch.fingerprints)
        if made_by and info.encoder and made_by != info.encoder
    ]
    for i in np.flatnonzero(np.isin(batch.fingerprint_N, foreign)).tolist():
        errors[i] = EncoderChanged(
            f"encoded for another tokenizer, template or limit than {info.model!r} at revision "
            f"{info.revision} has; encode again",
            i,
        )
    for i, encoding in enumerate(batch.encodings()):
        if not encoding.fingerprint and (error := _own_ids(encoding, info)) is not None:
            errors[i] = error.at(i)
    return errors


def _own_ids(encoding: Encoding, info: ModelInfo) -> RewardError | None:
    ids = encoding.input_ids
    if not len(ids):
        return InvalidInput("the list of token ids is empty; give at least one id")
    if len(ids) > info.max_tokens:
        return TooLong(f"{len(ids)} tokens are more than {info.max_tokens}; shorten the ids")
    if ids.min() < 0 or ids.max() >= info.vocab_size:
        return InvalidInput(
            f"a token id is outside the vocabulary of {info.vocab_size}; encode with this model's "
            "own tokenizer"
        )
    return None


# Weights announcement: a replica tells its batchers that it now serves other weights.
#
# Sent before the first reward of the new weights, so that afterwards no answer of the old ones is
# given to a retry. A batcher that misses it sees the change in the next batch's answer.

PATIENCE_S = 2.0
"""Seconds for a batcher to answer; a frozen one must not keep new weights from serving."""


async def announce(new: Loaded, old_load: str | None) -> None:
    """Announce, from within a Serve replica, that `new` replaces `old_load`. Does nothing
    elsewhere."""
    try:
        app = serve.get_replica_context().app_name
    except RayServeException:
        return
    batcher: Any = on_this_loop(serve.get_deployment_handle(BATCHER, app, _check_exists=False))
    loads = [load for load in (old_load, new.load) if load is not None]
    sources = [new.source, *([new.adapters] if new.adapters else [])]
    await every_answer(batcher, "weights_loaded", loads, *sources, timeout_s=PATIENCE_S)


# Shared and exclusive access to a replica, granted before work begins.
#
# A suspect batch is only sent once it holds its replica alone: if the process then dies, nothing
# else can have been the cause, whichever batcher sent what. A hold expires if its batch does not
# arrive within `hold_s`, so a batcher that dies meanwhile blocks nobody. One event loop, no locks.

HOLD_S = 5.0


class HoldLost(NotBegun):
    """The hold expired before its batch arrived; the batch has not run."""


class ExclusiveAccess:
    """A holder waits for all earlier users; later ones wait for the holder."""

    def __init__(self, hold_s: float = HOLD_S) -> None:
        self._hold_s = hold_s
        self._n_shared = 0
        self._holder: str | None = None
        self._expiry: asyncio.TimerHandle | None = None
        self._waiters: list[asyncio.Future[None]] = []

    @asynccontextmanager
    async def shared(self) -> AsyncIterator[None]:
        """Use it together with others."""
        await self._until(lambda: self._holder is None)
        self._n_shared += 1
        try:
            yield
        finally:
            self._n_shared -= 1
            self._changed()

    async def hold(self) -> str:
        """Wait until nobody else uses it; returns the token for `alone`."""
        await self._until(lambda: self._holder is None)
        token = self._holder = uuid.uuid4().hex
        try:
            await self._until(lambda: self._n_shared == 0)
        except asyncio.CancelledError:
            self._release(token)
            raise
        loop = asyncio.get_running_loop()
        self._expiry = loop.call_later(self._hold_s, self._release, token)
        return token

    @asynccontextmanager
    async def alone(self, token: str) -> AsyncIterator[None]:
        """Use it exclusively, by the `token` of `hold`. Raises HoldLost if the hold has expired."""
        if token != self._holder or self._expiry is None:
            raise HoldLost(token)
        self._expiry.cancel()
        self._expiry = None
        try:
            yield
        finally:
            self._release(token)

    def _release(self, token: str) -> None:
        if self._holder == token:
            self._holder = self._expiry = None
            self._changed()

    def _changed(self) -> None:
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(None)

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            waiter = asyncio.get_running_loop().create_future()
            self._waiters.append(waiter)
            await waiter
