"""The Batcher deployment: queues the sequences of all calls and sends them to replicas in batches.

`RequestTable` deduplicates the items of all calls, `Scheduler` forms batches, and `Dispatcher`
sends them to replicas. Every admitted item gets a reward or an error. The batcher does not depend
on models, tokenizers or HTTP.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import Context
from dataclasses import replace
from types import MappingProxyType
from typing import Any

from ray.serve.handle import DeploymentHandle

from cluster.calls.deadline import decode_deadline
from cluster.calls.options import check_call_options
from cluster.calls.progress import Progress, Stages, watch_progress
from cluster.config import ClusterConfig
from cluster.errors import DeadlineExceeded, NotReady, Overloaded, RewardError
from cluster.rewards.plan import RewardPlan
from cluster.runtime.cached_call import CachedCall
from cluster.runtime.ray_patches import route_on_current_loop, use_single_event_loop
from cluster.runtime.ray_private import has_autoscaling_stats_bug
from cluster.serving.autoscaling.summary import AutoscalingSummary
from cluster.serving.batching.affinity import PrefixAffinity
from cluster.serving.batching.autoscaling_metrics import AutoscalingMonitor
from cluster.serving.batching.dispatcher import Dispatcher
from cluster.serving.batching.fault_monitor import FaultMonitor
from cluster.serving.batching.image_store import ImageStore
from cluster.serving.batching.job_calls import JobCalls
from cluster.serving.batching.load_tracker import LoadTracker, QueueState, make_autoscaling_stats
from cluster.serving.batching.placement import Placement
from cluster.serving.batching.replica_starter import ReplicaStarter
from cluster.serving.batching.request_table import (
    PendingCall,
    QueuedSequence,
    RequestTable,
    SequenceResult,
)
from cluster.serving.batching.rounding_monitor import RoundingMonitor
from cluster.serving.batching.scheduler import Scheduler
from cluster.serving.polled_parts import PolledParts
from cluster.serving.protocol import BatchResult, ItemResult, ScoreRequest, ServedModel, Source
from cluster.serving.runs.host import StatisticsHost
from cluster.serving.runs.summary import AppUsage
from cluster.serving.runs.usage import UsageLog
from cluster.serving.stamp import StampedQueries, from_bytes, to_bytes
from cluster.serving.state.probes import ModelProbe
from cluster.serving.state.sleeping import ASLEEP_MESSAGE, SleepRecord
from cluster.serving.telemetry.logs import hide_retry_tracebacks
from cluster.serving.telemetry.metrics import ServingMetrics, Totals
from cluster.serving.telemetry.ray_metrics import RaySink
from cluster.types import ModelInfo

NO_ADAPTERS: Mapping[str, Source] = MappingProxyType({})
STALL_TIMEOUT_S = 30.0
"""Seconds without a dispatch, despite queued work and an idle replica, after which the batcher
fails its health check and is restarted."""
MODEL_WANTED_S = 10.0
"""Seconds for which a client that found no loaded model is assumed to be waiting for one."""
DEVICE_TTL_S = 2.0
LINGER_PER_STREAM_S = 0.04
"""Each other stream of its priority makes a part wait this long for the rest of its call. A batch
can have items of dozens of calls, and a message for each would swamp the Ingress."""
MAX_IDLE_LINGER_S = 2.0
"""A part leaves once nothing was scored for this long, before its caller's patience can end."""


@use_single_event_loop
class Batcher(StatisticsHost, StampedQueries, PolledParts):
    """Collects calls into batches for the replicas. Everything runs on one event loop."""

    _metrics: ServingMetrics

    def __init__(self, replicas: DeploymentHandle[Any], config: ClusterConfig) -> None:
        hide_retry_tracebacks()
        self._config = config
        self._plan = RewardPlan.from_config(config)
        route_on_current_loop(replicas)
        self._probe = ModelProbe(replicas)
        share_prompts = config.engine.numerics != "reference"
        self._sink = RaySink()
        super().__init__(config.recording, ServingMetrics(self._sink))
        self._scheduler: Scheduler[QueuedSequence] = Scheduler(
            config.scheduler, config.engine.token_budget, share_prompts
        )
        self._table = RequestTable(config.scheduler.dedupe_s, self._scheduler)
        self._images = ImageStore()
        self._jobs = JobCalls()
        self._usage = UsageLog(config.engine.tensor_parallel)
        self._load_tracker = LoadTracker(self._metrics, config.engine.token_budget, share_prompts)
        has_prefix_cache = share_prompts and config.engine.prompt_cache_mib != 0
        self._affinity = PrefixAffinity(has_prefix_cache)
        self._starter = ReplicaStarter(replicas, self._table.has_waiters, self._may_start_replica)
        self._dispatcher: Dispatcher = Dispatcher(
            replicas,
            self._scheduler,
            self._form_batch,
            self._settle,
            config.scheduler.max_attempts,
            self._load_tracker,
            config.replica.stuck_after_s,
            self._starter,
        )
        self._sleep_record = SleepRecord(replicas.app_name)
        self._sleep_level = 0
        self._n_streams: Counter[int] = Counter()  # by priority
        self._sleep_sync = CachedCall(self._read_sleep_state, 0.0)
        self._device: str = config.engine.device
        self._device_sync = CachedCall(self._read_device, DEVICE_TTL_S)
        self._autoscaling = AutoscalingMonitor()
        self._faults = FaultMonitor(replicas.app_name, self._exclude)
        self._rounding = RoundingMonitor()
        self._stalled_since = time.monotonic()
        self._app = replicas.app_name
        self._scored_at = self._model_missed_at = -math.inf
        self._dispatch_task: asyncio.Task[None] | None = None
        if has_autoscaling_stats_bug():
            self.record_autoscaling_stats = None  # type: ignore[method-assign, assignment]

    async def score_batch(self, request: ScoreRequest) -> BatchResult:
        """Score all items. A failed item is an error in the result.

        Raises:
            InvalidInput: The priority or the deadline is invalid.
            Overloaded: The queue is full.
        """
        call = self._admit(request)
        with self._track(call, request):
            async for _ in call.iter_completed():
                pass
        return self._make_result(call.get_all_results())

    async def score_bytes(self, message: bytes | bytearray) -> bytes:
        """Run `score_batch` on a serialized request, and return the serialized result."""
        return to_bytes(await self.score_batch(_take_request(message)))

    async def score_stream(self, message: bytes | bytearray) -> AsyncIterator[bytes]:
        """Like `score_bytes`, but yield serialized (indices, results) as batches complete."""
        request = _take_request(message)
        call = self._admit(request)
        self._n_streams[request.priority] += 1
        try:
            with self._track(call, request):
                async for index in call.iter_completed():
                    index += await self._linger(call, request.priority)
                    yield to_bytes((index, self._make_result(call.get_results(index))))
        finally:
            self._n_streams[request.priority] -= 1

    async def _linger(self, call: PendingCall, priority: int) -> list[int]:
        until = time.monotonic() + LINGER_PER_STREAM_S * (self._n_streams[priority] - 1)
        indices: list[int] = []
        while not call.is_finished:
            wait_s = min(until, self._scored_at + MAX_IDLE_LINGER_S) - time.monotonic()
            if wait_s <= 0.001:  # The event loop's timers are no finer.
                break
            indices += await call.wait_for_rest(wait_s)
        return indices

    @contextmanager
    def _track(self, call: PendingCall, request: ScoreRequest) -> Iterator[None]:
        try:
            with (
                self._jobs.track(request.job, call),
                self._load_tracker.track_call(request.job_name or request.job, call),
                watch_progress(request.patience_s, self._read_progress, call.fail_remaining),
            ):
                yield
        finally:
            self._table.remove(call)

    async def plan(self) -> RewardPlan | None:
        """Return the components and weights of the composite reward, or None if there is none."""
        return self._plan

    async def usage(self) -> AppUsage:
        """Return the GPU time that the replicas have held and used since this process started."""
        totals = self._metrics.totals
        n_replicas = len(self._dispatcher.pool.list_running())
        self._usage.add(time.time(), totals.forward_s, n_replicas)
        queued = self._scheduler.queued_tokens
        return self._usage.report(n_replicas, totals.items, totals.tokens, queued)

    def _has_scored(self) -> bool:
        # A call for the model's raw reward is in no history.
        return super()._has_scored() or self._metrics.totals.items > 0

    async def model_info(self) -> ModelInfo:
        """Return the model that a replica has loaded. Raises NotReady if none responds."""
        return await self._probe.fetch_info()

    async def state(self) -> QueueState:
        """Return the current state of the queue."""
        now = time.monotonic()
        tokens = self._scheduler.queued_tokens
        queued = min(tokens, self._config.scheduler.max_queued_tokens)
        return QueueState(
            queued_items=len(self._scheduler),
            queued_tokens=queued,
            running_tokens=self._load_tracker.running_tokens,
            replica_tokens_per_s=self._load_tracker.drain_rate.tokens_per_s,
            oldest_s=self._table.measure_oldest_age_s(now),
            since_dispatch_s=now - self._dispatcher.last_sent_at,
            struck=tuple(self._dispatcher.pool.list_unresponsive()),
            waiting_tokens=tokens - queued,
            asleep=self._sleep_level,
        )

    async def progress(self) -> Stages:
        """Return when the model last scored a sequence, and what calls are waiting for."""
        now = time.monotonic()
        name = f"the model of application {self._app!r}"
        cause = ""
        if self._table.has_waiters():
            cause = self._read_progress().cause
        elif now - self._model_missed_at < MODEL_WANTED_S:
            cause = f"no replica has responded with {name} loaded"
        return {name: (now - self._scored_at, cause)}

    async def totals(self) -> Totals:
        """Return the batch, token and error counters since this process started."""
        return self._metrics.totals

    async def record_autoscaling_stats(self) -> dict[str, float]:
        """Report the load to `cluster.serving.autoscaling`. Serve calls this."""
        if self._config.engine.device == "auto":
            self._device_sync.start()
        on_cpu = self._config.replica.backend != "sleep" and self._device == "cpu"
        forward_s = self._metrics.totals.forward_s
        demand = self._starter.report_demand()
        stats = make_autoscaling_stats(
            await self.state(),
            forward_s,
            on_cpu,
            waiting_calls=demand,
            gpus=self._config.engine.tensor_parallel,
        )
        return stats | self._load_tracker.report_bursts()

    async def _read_device(self) -> None:
        """Only a replica knows what the device `auto` has turned out to be."""
        with suppress(NotReady):
            self._device = (await self._probe.fetch_info()).device

    async def autoscaling(self) -> AutoscalingSummary | None:
        """Return the state of the autoscaling policy, or None if there is no such policy."""
        return self._autoscaling.summary

    async def check_health(self) -> None:
        """Raise if this process should be replaced. Serve calls this every second."""
        await self._starter.wait_for_first_load()  # The first check is part of the start.
        if self._dispatch_task is not None and self._dispatch_task.done():
            raise RuntimeError(
                "the batcher's dispatch loop has exited, so it cannot send batches; Serve will "
                "replace this batcher"
            )
        state = await self.state()
        pool = self._dispatcher.pool
        self._metrics.record_queue(state.queued_items, state.queued_tokens)
        self._metrics.record_progress(state.oldest_s, state.since_dispatch_s, len(state.struck))
        self._metrics.record_asleep(self._sleep_level > 0)
        self._sleep_sync.start()
        self._autoscaling.poll()
        self._faults.poll()
        self._starter.poll()
        self._runs.poll()
        self._usage.add(time.time(), self._metrics.totals.forward_s, len(pool.list_running()))
        self._drop_unconfirmed_results()
        self._sink.repeat_gauges()
        now = time.monotonic()
        if state.queued_items and 0 in pool.get_loads().values() and not self._sleep_level:
            self._stalled_since = max(self._stalled_since, self._dispatcher.last_progress_at)
        else:
            self._stalled_since = now
        if now - self._stalled_since > STALL_TIMEOUT_S and await pool.ping_available():
            raise RuntimeError(
                f"the batcher is stalled: {state.queued_items} items are queued for an idle "
                f"replica, but no batch was sent for {STALL_TIMEOUT_S:g} s; Serve will replace "
                "this batcher if the stall continues"
            )

    async def follow(self) -> None:
        """Stop sending batches if the application is in sleep mode, and resume if it is awake.

        `fall_asleep` and `wake_up` call this. Every health check also reads the sleep state, in
        case this batcher missed their call.
        """
        await self._sleep_sync.get_fresh()

    async def _read_sleep_state(self) -> None:
        self._sleep_level = (await asyncio.to_thread(self._sleep_record.read)).level
        self._dispatcher.set_paused(self._sleep_level > 0)

    def _read_progress(self) -> Progress:
        cause = f"samples are waiting for the model of application {self._app!r}"
        return Progress(self._scored_at, cause + self._explain_timeout())

    def _explain_timeout(self) -> str:
        if self._may_start_replica():
            return ": no replica was running; allow for the time that one takes to start"
        return f": {ASLEEP_MESSAGE}" if self._sleep_level else ""

    def _may_start_replica(self) -> bool:
        return not self._sleep_level and not self._dispatcher.pool.list_running()

    def _drop_unconfirmed_results(self) -> None:
        """Drop cached results while no replica runs, because none would announce new weights."""
        if not self._dispatcher.pool.list_running():
            self._table.clear_cached_results()

    async def request_replica(self) -> None:
        """Have a replica started or kept for a few seconds, although no tokens are queued."""
        self._starter.request()

    async def served(self) -> ServedModel:
        """Return the served model and the config from which clients load its tokenizer.

        Raises:
            NotReady: No replica has responded with a loaded model.
        """
        try:
            return await self._probe.fetch_served()
        except NotReady:
            self._model_missed_at = time.monotonic()
            raise

    async def adapters(self) -> set[str]:
        """Return the names of the LoRA adapters that at least one replica has loaded.

        Replicas can have different adapters during a rolling update.
        """
        return await self._probe.fetch_adapters()

    async def weights_loaded(
        self, loads: Sequence[str], source: Source, adapters: Mapping[str, Source] = NO_ADAPTERS
    ) -> None:
        """Drop cached rewards from old weights. A replica calls this before using new weights.

        Args:
            loads: The ids of the replica's previous weights, if any, and of its new weights. A
                replica picks a random id whenever its weights change.
            source: The new model and revision.
            adapters: The model and revision of each adapter, by name.
        """
        self._table.record_load(loads, {"": source, **adapters})

    async def clear_cached_results(self) -> None:
        """Drop cached results, because the weights were replaced while the replicas slept."""
        self._table.clear_cached_results()

    async def exclude_replica(self, replica_id: str) -> None:
        """Stop using a replica that has failed its known-answer check, and drop cached results."""
        self._exclude(replica_id)

    def _exclude(self, replica_id: str) -> None:
        if not self._dispatcher.pool.is_excluded(replica_id):
            self._dispatcher.pool.exclude(replica_id)
            self._table.clear_cached_results()

    def _admit(self, request: ScoreRequest) -> PendingCall:
        """Register a call and queue its new sequences. If this raises, nothing is queued."""
        batch = request.batch
        check_call_options(request.priority)
        self._drop_unconfirmed_results()
        self._images.deduplicate(batch)
        now = time.monotonic()
        call = PendingCall(
            len(batch), decode_deadline(request.deadline), now, self._explain_timeout
        )
        tokens_per_s = self._load_tracker.estimate_drain_rate(
            max(1, self._dispatcher.pool.count_busy())
        )
        try:
            self._table.admit(
                call,
                batch.encodings(),
                request.priority,
                now,
                wait=request.wait,
                tokens_per_s=tokens_per_s,
            )
        except RewardError as error:
            self._metrics.record_error(error.code)
            if self._sleep_level and isinstance(error, Overloaded):
                full = f"{ASLEEP_MESSAGE}. Its queue is full: {error.message}"
                raise Overloaded(full, retry_after_s=error.retry_after_s) from None
            raise
        if len(self._scheduler):
            self._load_tracker.bursts.set_backlog(True, now)
            self._dispatcher.notify_work()
        if self._dispatch_task is None:
            # In the request's context, Serve would cancel the dispatcher's calls with the request.
            self._dispatch_task = asyncio.create_task(self._dispatcher.run(), context=Context())
        return call

    def _make_result(self, items: Sequence[ItemResult | RewardError]) -> BatchResult:
        result = BatchResult.from_items(items)
        return result if self._plan is None else replace(result, plan=self._plan.id)

    def _form_batch(self, loads: Mapping[str, int]) -> tuple[str, list[QueuedSequence]] | None:
        """Fail the expired sequences, then form the next batch and choose its replica."""
        now = time.monotonic()
        for sequence in self._scheduler.expire(now):
            self._settle(
                sequence,
                DeadlineExceeded(
                    "the deadline passed while the item was queued for a replica; allow a longer "
                    "deadline, or add replicas"
                ),
            )
        rate = self._load_tracker.compute_rate.tokens_per_s
        placed = Placement(self._scheduler, self._affinity, loads, now, rate).take()
        self._load_tracker.bursts.set_backlog(len(self._scheduler) > 0, now)
        if placed:
            _, sequences = placed
            for sequence in sequences:
                sequence.sent_at = now
        return placed

    def _settle(self, sequence: QueuedSequence, result: SequenceResult) -> None:
        now = time.monotonic()
        if isinstance(result, RewardError):
            self._metrics.record_error(result.code)
        else:
            self._scored_at = now
            self._rounding.observe(result.source)
        self._table.settle(sequence, result, now)


def _take_request(message: bytes | bytearray) -> ScoreRequest:
    """Read a request. A `bytearray` is emptied, as Serve would hold it until the call returns."""
    request: ScoreRequest = from_bytes(message)
    if isinstance(message, bytearray):
        message.clear()
    return request
