"""Decides which CUDA graphs a model and its adapters get, and keeps them in one memory pool."""

from __future__ import annotations

import time
from collections.abc import Sequence

from cluster import progress
from cluster.config import EngineConfig
from cluster.engine.forward.capture import CudaRecorder, Recorder
from cluster.engine.forward.model import PackedRewardModel
from cluster.engine.forward.prefix_cache import Layout
from cluster.engine.startup.activations import resolve_graph_rows
from cluster.engine.startup.footprint import is_below_default_limit
from cluster.engine.startup.self_checks import capture_graphs, list_graph_sizes

MAX_ADAPTER_GRAPHS = 24
"""A new adapter gets this many graphs divided by the number of adapters, which bounds the time of a
start. They have the smallest sizes, where a graph saves most."""


class GraphSetup:
    """Captures the graphs of models on the same weights, during one load or wake.

    Args:
        models: The loaded models, whose memory pool the new graphs join.
        max_rows: The most tokens of a new graph.
        max_sizes: The most graphs of each new model, or None for all sizes.
    """

    def __init__(
        self, models: Sequence[PackedRewardModel], max_rows: int = 0, max_sizes: int | None = None
    ) -> None:
        self._models = list(models)
        self._max_rows = max_rows
        self._max_sizes = max_sizes

    @classmethod
    def plan(
        cls,
        config: EngineConfig,
        base: PackedRewardModel,
        models: Sequence[PackedRewardModel] = (),
        n_adapters: int = 0,
    ) -> GraphSetup:
        """Return the setup for the model `base`, or for `n_adapters` adapters of it."""
        if base.device.type != "cuda":
            return cls(models)
        if config.cuda_graph_rows is None and _has_tight_limit(config):
            return cls(models)
        max_rows = resolve_graph_rows(config, base.module.config.get_text_config())
        return cls(models, max_rows, MAX_ADAPTER_GRAPHS // n_adapters if n_adapters else None)

    def enable(self, model: PackedRewardModel, layout: Layout, max_tokens: int) -> tuple[int, ...]:
        """Capture and check the graphs of a new model, and return their sizes."""
        sizes = list_graph_sizes(model, self._max_rows)[: self._max_sizes]
        if not sizes:
            return ()
        started = time.monotonic()
        capture_graphs(model, sizes, self._find_recorder(model), layout, max_tokens)
        if model.graphs is None:
            return ()
        self._models.append(model)
        seconds = time.monotonic() - started
        progress.log.info("Captured and checked %d CUDA graphs in %.1f s.", len(sizes), seconds)
        return sizes

    def restore(
        self, model: PackedRewardModel, sizes: Sequence[int], layout: Layout, max_tokens: int
    ) -> None:
        """Capture the graphs that `model` had before its weights moved."""
        if sizes and model.graphs is None:
            recorder = self._find_recorder(model)
            capture_graphs(model, sizes, recorder, layout, max_tokens, is_proven=True)

    def _find_recorder(self, model: PackedRewardModel) -> Recorder:
        recorders = (each.graphs.recorder for each in self._models if each.graphs)
        usable = next((each for each in recorders if not each.is_broken), None)
        return usable or CudaRecorder(model.device)


def _has_tight_limit(config: EngineConfig) -> bool:
    """Return whether a memory limit is lower than the default one, which has room for graphs."""
    return config.max_memory_gib is not None and is_below_default_limit(config)
