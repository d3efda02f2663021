"""The capture of CUDA graphs, and the recovery from one that fails."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Protocol, TypeVar

import torch

from cluster.engine.device.host_memory import release_cuda_cache
from cluster.engine.device.torch_private import require_private

Launch = Callable[[], None]
Result = TypeVar("Result")

_used_streams: set[Any] = set()


class Recorder(Protocol):
    """The interface for capturing kernels as a graph."""

    is_broken: bool = False
    """Whether a failed capture has left the memory pool unable to take another graph."""

    def record(self, run: Callable[[], Result]) -> tuple[Launch, Result]:
        """Return a function that replays the kernels of `run`, and the outputs that it fills."""


class CudaRecorder:
    """Captures CUDA graphs into one memory pool."""

    def __init__(self, device: torch.device) -> None:
        self.is_broken = False
        self._pool = torch.cuda.graph_pool_handle()
        self._stream = _take_stream(device)

    def record(self, run: Callable[[], Result]) -> tuple[Launch, Result]:
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.stream(self._stream):
            graph.capture_begin(self._pool, capture_error_mode="thread_local")
            try:
                result = run()
            except BaseException:
                with suppress(RuntimeError):  # It would hide the cause.
                    self._end(graph)
                raise
            self._end(graph)
        return graph.replay, result

    def _end(self, graph: torch.cuda.CUDAGraph) -> None:
        try:
            graph.capture_end()
        except RuntimeError:
            self._undo()
            raise

    def _undo(self) -> None:
        """Reset what torch leaves behind if CUDA rejects a capture."""
        self.is_broken = True
        # The allocator would go on recording, and assert when memory runs out.
        with suppress(RuntimeError):
            for name in ("endAllocateToPool", "releasePool"):
                call = require_private(f"_C._cuda_{name}", "undo a capture")
                call(self._stream.device_index, self._pool)
        # The random generator would refuse all use until some capture has ended well.
        graph = torch.cuda.CUDAGraph()
        graph.capture_begin(capture_error_mode="thread_local")
        torch.zeros(1, device=self._stream.device)
        graph.capture_end()


def _take_stream(device: torch.device) -> Any:
    """Return a stream that has no cuBLAS workspace yet.

    The workspace is then allocated in the graphs' own pool, where no other code can free it.
    """
    create_stream: Any = torch.cuda.Stream
    stream = create_stream(device, priority=-1)
    if stream in _used_streams:  # torch hands out a few streams in turn.
        release_cuda_cache()
        _used_streams.clear()
    _used_streams.add(stream)
    return stream
