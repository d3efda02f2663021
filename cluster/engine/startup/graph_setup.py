"""Decides which CUDA graphs a model and its adapters get, and keeps them in one memory pool."""

from __future__ import annotations

import gc
import time
from collections.abc import Sequence

import torch

from cluster import progress
from cluster.config import EngineConfig
from cluster.engine.device.out_of_memory import is_out_of_memory
from cluster.engine.forward.capture import CudaRecorder, Recorder
from cluster.engine.forward.interface import Forward
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.prefix_cache import Layout
from cluster.engine.invariance import has_experts
from cluster.engine.startup.activations import resolve_graph_rows
from cluster.engine.startup.footprint import is_below_default_limit
from cluster.engine.startup.record import Startup
from cluster.engine.startup.self_checks.cuda_graphs import check_graphs, run_trials
from cluster.engine.startup.self_checks.trials import summarize_error
from cluster.engine.weights.loaded_model import LoadedModel

SMALLEST_SIZE = 128
SIZE_STEP = 256
"""Sizes grow by this many rows, or by at most a quarter if that is more."""
MAX_ADAPTER_GRAPHS = 24
"""A new adapter gets this many graphs divided by the number of adapters, which bounds the time of a
start. They have the smallest sizes, where a graph saves most."""


class GraphSetup:
    """Captures the graphs of models on the same weights, during one load or wake.

    Args:
        forwards: The passes of the loaded models, whose memory pool the new graphs join.
        max_rows: The most tokens of a new graph.
        max_sizes: The most graphs of each new model, or None for all sizes.
    """

    def __init__(
        self, forwards: Sequence[Forward], max_rows: int = 0, max_sizes: int | None = None
    ) -> None:
        self._forwards = [each for each in forwards if isinstance(each, PackedForward)]
        self._max_rows = max_rows
        self._max_sizes = max_sizes

    @classmethod
    def plan(
        cls,
        config: EngineConfig,
        base: LoadedModel,
        forwards: Sequence[Forward] = (),
        n_adapters: int = 0,
    ) -> GraphSetup:
        """Return the setup for the model `base`, or for `n_adapters` adapters of it."""
        if base.device.type != "cuda":
            return cls(forwards)
        if config.cuda_graph_rows is None and _has_tight_limit(config):
            return cls(forwards)
        max_rows = resolve_graph_rows(config, base.module.config.get_text_config())
        return cls(forwards, max_rows, MAX_ADAPTER_GRAPHS // n_adapters if n_adapters else None)

    def enable(self, forward: PackedForward, layout: Layout, startup: Startup) -> PackedForward:
        """Return `forward` with checked graphs, or as it is if it can have none."""
        sizes = list_graph_sizes(forward, self._max_rows)[: self._max_sizes]
        if not sizes:
            return forward
        started = time.monotonic()
        candidate = forward.vary(graph_sizes=sizes)
        if not self._capture(candidate, sizes, layout, startup):
            return forward
        self._forwards.append(candidate)
        seconds = time.monotonic() - started
        progress.log.info("Captured and checked %d CUDA graphs in %.1f s.", len(sizes), seconds)
        return candidate

    def restore(self, forward: PackedForward, layout: Layout, startup: Startup) -> None:
        """Capture the graphs that `forward` had before its weights moved. Check the smallest."""
        if forward.plan.graph_sizes and forward.graphs is None:
            self._capture(forward, forward.plan.graph_sizes[:1], layout, startup)

    def _capture(
        self, forward: PackedForward, checked: Sequence[int], layout: Layout, startup: Startup
    ) -> bool:
        """Give `forward` the graphs of its plan, or none if one fails. Return which."""
        max_tokens = startup.max_tokens
        recorder = self._find_recorder(forward.model.device)
        try:
            started = time.monotonic()
            # This also compiles and loads the kernels, which must not happen during a capture.
            plain = run_trials(forward, checked, layout, max_tokens)
            if forward.model.device.type == "cuda":
                gc.collect()  # Freeing a dead graph would end a capture.
                torch.cuda.empty_cache()  # During a capture, torch cannot release cached memory.
            forward.capture_graphs(recorder)
            startup.add_seconds("graph capture", started)
            reason = startup.check(check_graphs, forward, plain, layout, max_tokens)
        except Exception as error:  # Drivers raise many types.
            is_full = is_out_of_memory(error)
            reason = "too little memory was free" if is_full else summarize_error(error)
        if reason:
            forward.release_graphs()
            startup.record_fallback(f"Running without CUDA graphs: {reason}")
        return not reason

    def _find_recorder(self, device: torch.device) -> Recorder:
        recorders = (each.graphs.recorder for each in self._forwards if each.graphs)
        usable = next((each for each in recorders if not each.is_broken), None)
        return usable or CudaRecorder(device)


def list_graph_sizes(forward: PackedForward, max_rows: int) -> tuple[int, ...]:
    """Return the padded batch sizes, up to `max_rows` tokens, to capture CUDA graphs for.

    The launches of a scan and of a mixture of experts depend on the batch, so they get none. Nor
    does a tensor-parallel model, whose ranks would have to capture together.
    """
    model = forward.model
    plan = forward.plan
    is_packed = forward.path == "packed" and plan.attention == "tree"
    if not is_packed or plan.scan or model.n_devices > 1 or has_experts(model.module):
        return ()
    sizes = [SMALLEST_SIZE, SIZE_STEP]
    while sizes[-1] < max_rows:
        sizes.append(sizes[-1] + max(SIZE_STEP, 1 << (sizes[-1].bit_length() - 3)))
    allowed = plan.row_sizes or sizes
    return tuple(size for size in sizes if size <= max_rows and size in allowed)


def _has_tight_limit(config: EngineConfig) -> bool:
    """Return whether a memory limit is lower than the default one, which has room for graphs."""
    return config.max_memory_gib is not None and is_below_default_limit(config)
