"""How a client actor reaches a service on its own Ray cluster. Only the actor imports this."""

from __future__ import annotations

import gc
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

import ray

from cluster.calls import wire
from cluster.calls.options import CallOptions, EmitPart, ScoreResult
from cluster.calls.progress import Progress
from cluster.client.actor_facade import is_in_facade
from cluster.client.object_refs import resolve_refs
from cluster.serving.actor.node_drain import leave_draining_node
from cluster.serving.scoring.call import ScoringCall
from cluster.serving.state.job_workplace import enter_workplace
from cluster.serving.state.release import record_release
from cluster.serving.state.worker_logs import limit_worker_logs
from cluster.serving.telemetry.serve_counters import follow_setting
from cluster.types import ModelInfo

if TYPE_CHECKING:
    from cluster.rewards.plan import RewardPlan
    from cluster.serving.scoring.batcher_client import BatcherClient
    from cluster.serving.scoring.scorer import CompositeScorer


class RayBackend:
    """Tokenizes in this process, and calls the deployments of `app`.

    Deadlines are `time.monotonic` values. Code is imported on first use, to keep idle actors small.
    """

    def __init__(self, app: str) -> None:
        from cluster.encoding.tokenizer import import_transformers_without_torch

        if is_in_facade():  # A user's process keeps its metrics and its logs.
            follow_setting(app)
            limit_worker_logs()
        record_release()
        enter_workplace()
        import_transformers_without_torch()
        self._app = app

    def prepare(self) -> None:
        """Load the scoring code, which saves the first call about a second."""
        assert self._scorer

    def leave_draining_node(self, is_idle: Callable[[], bool]) -> None:
        leave_draining_node(self._app, is_idle)

    async def score(
        self, conversations: Sequence[Any], options: CallOptions
    ) -> tuple[Sequence[Any], list[ScoreResult]]:
        """Return the conversations, with references resolved, and their results."""
        call = _make_call(conversations, options)
        return call.items, await self._scorer.score(call)

    async def score_each(
        self, conversations: Sequence[Any], options: CallOptions, emit: EmitPart
    ) -> None:
        await self._scorer.score_each(_make_call(conversations, options), emit)

    async def wait_until_ready(self, deadline: float | None) -> ModelInfo:
        plan = await self.fetch_plan(deadline)
        if plan is None or plan.has_model:
            await self._scorer.encoder.get(deadline)
        return await self.fetch_model(deadline)

    async def fetch_model(self, deadline: float | None) -> ModelInfo:
        return await self._batcher.fetch_model_info(deadline)

    async def fetch_plan(self, deadline: float | None) -> RewardPlan | None:
        return await self._batcher.fetch_reward_plan(deadline)

    async def sleep(self, level: int, deadline: float | None) -> None:
        from cluster.serving.state.sleeping import fall_asleep

        await fall_asleep(self._app, level, deadline)

    async def wake(self, deadline: float | None) -> None:
        from cluster.serving.state.sleeping import wake_up

        await wake_up(self._app, deadline)

    async def is_sleeping(self) -> bool:
        from cluster.serving.state.sleeping import is_asleep

        return await is_asleep(self._app)

    async def update_weights(
        self, tensors: Any, version: str, is_partial: bool, deadline: float | None
    ) -> None:
        from cluster.calls.weight_chunks import pack_into_chunks
        from cluster.serving.state.published_weights import publish

        if isinstance(tensors, Mapping):
            tensors = [ray.put(chunk) for chunk in pack_into_chunks(tensors)]
        await publish(self._app, tensors, version, is_partial, deadline)

    async def fetch_status(self, timeout_s: float) -> wire.Record:
        from cluster.serving.status.snapshots import as_record
        from cluster.serving.status.status import read_status

        return as_record(await read_status(self._app, timeout_s))

    async def fetch_function_inputs(self, deadline: float | None) -> wire.Record:
        from cluster.serving.scoring.components.function_inputs import fetch_function_inputs

        return await fetch_function_inputs(self._app, await self.fetch_plan(deadline), deadline)

    async def fetch_reward_state(self, deadline: float | None) -> wire.Record:
        from cluster.serving.scoring.components.function_inputs import fetch_reward_state

        return await fetch_reward_state(self._app, await self.fetch_plan(deadline), deadline)

    async def fetch_progress(self) -> list[Progress]:
        from cluster.serving.scoring.waits import waits

        return await waits.fetch_progress()

    async def flush_reports(self) -> None:
        from cluster.serving.runs.reporter import flush_reports

        await flush_reports()

    @cached_property
    def _batcher(self) -> BatcherClient:
        from cluster.serving.scoring.batcher_client import BatcherClient

        return BatcherClient(self._app)

    @cached_property
    def _scorer(self) -> CompositeScorer:
        from cluster.serving.scoring.batcher_client import BatcherClient
        from cluster.serving.scoring.components.component_fetcher import ComponentFetcher
        from cluster.serving.scoring.scorer import CompositeScorer

        gc.freeze()  # otherwise large calls make the collector rescan all imported modules
        return CompositeScorer(self._batcher, ComponentFetcher(self._app, BatcherClient))


def _make_call(conversations: Sequence[Any], options: CallOptions) -> ScoringCall:
    from cluster.serving.scoring.waits import waits

    arrivals = resolve_refs(conversations, options.patience.seconds, partial(waits.watch, ()))
    return ScoringCall(len(conversations), arrivals, options)
