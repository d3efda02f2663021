"""Compiled forward passes: piecewise CUDA graphs, and `torch.compile` for decoder layers.

A small forward pass is limited by the time that the host takes to launch its kernels. The work
between two attention calls depends only on the number of tokens (rows), so it is captured once for
each of a few token counts and replayed as one graph, as in vLLM. Attention, whose shapes depend on
the batch, runs between the graphs. This works for any model that uses Transformers'
`AttentionInterface` and never reads a device value on the host. A self-check at load verifies that
a graph's result is bitwise equal to the eager result.

Shape legend: T tokens, H query heads, K key/value heads, D head size.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor
from transformers import AttentionInterface

from cluster.engine.attention import IMPLEMENTATION, AttentionFn, LayerAttention
from cluster.engine.checkpoint.formats import get_text_model
from cluster.engine.kernels.gpu import find_missing_requirement
from cluster.engine.torch_private import has_cpp_compiler, require_private
from cluster.engine.transformers_attention import set_attention

Launch = Callable[[], None]
HiddenFn = Callable[[Tensor, Tensor, AttentionFn], Tensor]
"""A forward pass: (ids_T, positions_T, attend) -> hidden_TD."""
UNTRACED_ATTENTION = "segments-opaque"
"""The name, in Transformers' registry, of packed attention that `torch.compile` does not trace."""


class Recorder(Protocol):
    """The interface for capturing the kernels between `begin` and `end` as a replayable graph."""

    def begin(self) -> None: ...

    def end(self) -> Launch: ...


@dataclass(frozen=True, slots=True)
class RecordedAttention:
    """The buffers of one attention call, which runs between two CUDA graphs.

    The graph before the call writes the queries, keys and values. The graph after it reads
    `out_THD`.
    """

    query_HTD: Tensor
    key_KTD: Tensor
    value_KTD: Tensor
    layer: LayerAttention
    out_THD: Tensor


class ForwardGraph:
    """The piecewise CUDA graphs of one forward pass over a fixed number of tokens, `n_rows`.

    Graph i ends at attention call i, and the last graph ends at the hidden states. The queries,
    keys and values of all layers stay allocated, which takes 12 KiB per token and layer for
    Llama-3-8B.
    """

    def __init__(self, n_rows: int, device: torch.device) -> None:
        self._ids_T, self._positions_T = torch.zeros(2, n_rows, dtype=torch.long, device=device)
        self._launches: list[Launch] = []
        self._attentions: list[RecordedAttention] = []
        self._hidden_TD: Tensor | None = None

    def __call__(self, ids_T: Tensor, positions_T: Tensor, attend: AttentionFn) -> Tensor:
        """Replay the graphs. The returned hidden states are valid until the next call."""
        assert self._hidden_TD is not None
        self._ids_T.copy_(ids_T)
        self._positions_T.copy_(positions_T)
        for launch, at in zip(self._launches, self._attentions, strict=False):
            launch()
            at.out_THD.copy_(attend(at.query_HTD, at.key_KTD, at.value_KTD, at.layer))
        self._launches[-1]()
        return self._hidden_TD

    def record(self, forward: HiddenFn, recorder: Recorder) -> None:
        """Capture `forward` with `recorder` as a series of graphs, split at each attention call."""

        def attend(
            query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
        ) -> Tensor:
            self._launches.append(recorder.end())
            like = value_KTD if layer.recurrence is None else query_HTD
            out_THD = self._get_output_buffer(query_HTD, like)
            at = RecordedAttention(query_HTD, key_KTD, value_KTD, layer, out_THD)
            self._attentions.append(at)
            recorder.begin()
            return out_THD

        recorder.begin()
        try:
            self._hidden_TD = forward(self._ids_T, self._positions_T, attend)
        except Exception:
            with contextlib.suppress(Exception):  # Ending a failed capture may raise again.
                recorder.end()
            raise
        self._launches.append(recorder.end())

    def _get_output_buffer(self, query_HTD: Tensor, value_KTD: Tensor) -> Tensor:
        """Return a buffer for attention's output.

        Layers of the same shape share one, because the next graph reads it before it is reused.
        """
        heads, rows, _ = query_HTD.shape
        shape = rows, heads, value_KTD.shape[-1]
        for at in self._attentions:
            if at.out_THD.shape == shape and at.out_THD.dtype is value_KTD.dtype:
                return at.out_THD
        return value_KTD.new_empty(shape)


class WarmUpRecorder:
    """A recorder for warm-up runs, which executes kernels instead of capturing them.

    One-time work, such as compiling kernels, must be finished before a capture.
    """

    def begin(self) -> None:
        """Do nothing, because a warm-up run captures no graph."""

    def end(self) -> Launch:
        """Return a no-op in place of the function that would replay a captured graph."""
        return lambda: None


class CudaRecorder:
    """Captures CUDA graphs. A model's graphs share a memory pool, as only one runs at a time."""

    def __init__(self) -> None:
        self._pool = torch.cuda.graph_pool_handle()
        self._graph: Any = None

    def begin(self) -> None:
        self._graph = torch.cuda.CUDAGraph()
        self._graph.capture_begin(self._pool, capture_error_mode="thread_local")

    def end(self) -> Launch:
        try:
            self._graph.capture_end()
        except RuntimeError:
            # torch 2.11 leaves its allocator recording, which then asserts when memory runs out.
            with contextlib.suppress(RuntimeError):
                require_private("_C._cuda_endAllocateToPool", "undo a capture")(
                    torch.cuda.current_device(), self._pool
                )
            raise
        launch: Launch = self._graph.replay
        return launch


def has_compiler(device: torch.device) -> bool:
    """Return whether `torch.compile` has a compiler: C++ for a CPU, or Triton and C for a GPU."""
    return has_cpp_compiler() if device.type == "cpu" else find_missing_requirement() is None


def compile_layers(module: Any, backend: Any = "inductor") -> None:
    """Wrap each decoder layer of `module` in `torch.compile`, which compiles on first use.

    `module` must use this package's packed attention. Compiling speeds up the architectures that
    `llama_layers` has no fused kernels for. The graph breaks at attention, all layers share the
    code compiled for the first, and row counts are dynamic.
    """
    registry: Any = AttentionInterface
    attention = registry()[IMPLEMENTATION]
    opaque = torch.compiler.disable(attention)  # type: ignore[no-untyped-call]
    registry.register(UNTRACED_ATTENTION, opaque)
    set_attention(module, UNTRACED_ATTENTION)
    for layer in get_text_model(module).layers:
        layer.compile(dynamic=True, backend=backend)


def uncompile_layers(module: Any) -> None:
    """Undo `compile_layers`."""
    set_attention(module, IMPLEMENTATION)
    for layer in get_text_model(module).layers:
        layer._compiled_call_impl = None
