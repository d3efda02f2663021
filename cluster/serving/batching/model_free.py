"""The stand-in for the batcher in a service that has no reward model, and so no `Replica`."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import NoReturn

from cluster.calls.progress import Stages
from cluster.config import ClusterConfig
from cluster.errors import ConfigError
from cluster.rewards.plan import NO_MODEL_MESSAGE, RewardPlan
from cluster.runtime.ray_patches import use_single_event_loop
from cluster.serving.batching.load_tracker import QueueState
from cluster.serving.polled_parts import PolledParts
from cluster.serving.runs.host import StatisticsHost
from cluster.serving.stamp import StampedQueries
from cluster.serving.telemetry.metrics import ServingMetrics, Totals
from cluster.serving.telemetry.ray_metrics import RaySink
from cluster.types import SCORING_VERSION, ModelInfo

NO_MODEL_INFO = ModelInfo(
    "",
    "",
    "",
    "",
    "",
    "cpu",
    "reference",
    0,
    0,
    0,
    scoring_version=SCORING_VERSION,
    answer_only=False,
)


@use_single_event_loop
class Coordinator(StatisticsHost, StampedQueries, PolledParts):
    """Replaces the batcher in a service without a reward model.

    It tells clients the components and weights of the composite reward, and aggregates reward
    statistics. It is deployed under the batcher's name, so connected clients keep working after an
    update that adds or removes the model.
    """

    _metrics: ServingMetrics

    def __init__(self, config: ClusterConfig) -> None:
        self._plan = RewardPlan.from_config(config)
        self._sink = RaySink()
        super().__init__(config.recording, ServingMetrics(self._sink))

    async def plan(self) -> RewardPlan | None:
        """Return the components and weights of the composite reward, or None if there is none."""
        return self._plan

    async def model_info(self) -> ModelInfo:
        """Return a placeholder `ModelInfo` whose model name is empty."""
        return NO_MODEL_INFO

    async def state(self) -> QueueState:
        """Return the state of an empty queue, because nothing is queued without a model."""
        return QueueState(0, 0, 0, 0.0)

    async def progress(self) -> Stages:
        """Return no stages, because there is no model to wait for."""
        return {}

    async def totals(self) -> Totals:
        """Return the batch and token counters, which stay at zero without a model."""
        return self._metrics.totals

    async def autoscaling(self) -> None:
        """Return None, because there are no replicas to scale."""

    async def check_health(self) -> None:
        """Publish the Prometheus gauges again. Serve calls this health check every second."""
        self._metrics.record_queue(0, 0)
        self._runs.poll()
        self._sink.repeat_gauges()

    async def served(self) -> NoReturn:
        """Raise ConfigError, because this service has no model.

        A client that still expects a model reacts by fetching the current reward config.
        """
        raise ConfigError(NO_MODEL_MESSAGE)

    async def score_bytes(self, _: bytes) -> NoReturn:
        """Raise ConfigError, because this service has no model to score with."""
        await self.served()

    async def score_stream(self, _: bytes) -> AsyncIterator[None]:
        """Raise ConfigError, because this service has no model to score with."""
        yield await self.served()
