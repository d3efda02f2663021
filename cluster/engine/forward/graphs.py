"""CUDA graphs: a whole forward pass, with attention and the prefix cache's writes, in one launch.

A small forward pass is limited by the time that the host takes to launch its kernels. With `tree`
attention, those launches depend only on the number of tokens (rows). All else about a batch is in
one buffer on the device, even the address of the prefix cache. So one graph is captured for each of
a few row counts, and stays valid until the weights move.

Shape legend: T tokens, R rows that the head reads, N sequences, D hidden size.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from cluster.engine.batch.packing import Batch
from cluster.engine.batch.padding import pad_rows, round_up_to_bucket
from cluster.engine.device.transfers import count_joined_bytes, upload_into, view_parts
from cluster.engine.forward.capture import Launch, Recorder
from cluster.engine.kernels.attention import AttentionFn, tree

MIN_SEGMENT_ROWS = 32
"""A graph has room for one segment, and for one output, per this many rows. The room that a batch
leaves empty costs time."""
MIN_SEGMENTS = 16
MAX_TABLE_KEYS = 2**20
"""The most entries of a batch's table of keys. Only the used part of that table is uploaded."""


class Outputs(NamedTuple):
    """The result of a forward pass. A custom head runs outside the graph, and has no rewards."""

    hidden_RD: Tensor
    rewards_R: Tensor | None


ForwardFn = Callable[[Tensor, Tensor, Tensor, AttentionFn], Outputs]
"""A forward pass: (ids_T, positions_T, rows_R, attend) -> outputs."""


@dataclass(frozen=True, slots=True)
class GraphShape:
    """The largest batch that one graph runs."""

    n_rows: int
    n_segments: int
    n_outputs: int

    @classmethod
    def of(cls, n_rows: int, row_sizes: Sequence[int]) -> GraphShape:
        """Return the shape for `n_rows`. The last layer runs on one of `row_sizes`, if any."""
        n_segments = max(MIN_SEGMENTS, n_rows // MIN_SEGMENT_ROWS)
        return cls(n_rows, n_segments, round_up_to_bucket(n_segments, row_sizes))

    @property
    def n_spans(self) -> int:
        """Each segment, and the padding, may end with a span that is not full."""
        return self.n_rows // tree.SPAN_TOKENS + self.n_segments + 1

    def holds(self, batch: Batch) -> bool:
        return (
            batch.n_unique_tokens <= self.n_rows
            and len(batch.computed) <= self.n_segments
            and len(batch) <= self.n_outputs
        )

    def list_inputs(self, batch: Batch, slots: tree.CacheSlots) -> list[np.ndarray]:
        """Return the arrays that describe `batch`. Only the last one's size depends on it."""
        batch = pad_rows(batch, (self.n_rows,))
        index = tree.build_index(batch, slots)
        rows_R = np.zeros(self.n_outputs, np.int64)
        rows_R[: len(batch)] = batch.last_token_N
        spans_S5 = np.zeros((self.n_spans, 5), np.int64)
        spans_S5[: len(index.spans_S5)] = index.spans_S5
        tokens = (x.astype(np.int64) for x in (batch.input_ids_T, batch.position_ids_T))
        return [*tokens, rows_R, *index._replace(spans_S5=spans_S5)]


class ForwardGraphs:
    """The graphs of one model. They share their inputs and their memory, as one runs at a time.

    Attributes:
        shapes: What each graph holds, ascending.
        recorder: What captured them. Its memory pool lasts as long as one of its graphs.
    """

    def __init__(
        self,
        shapes: Sequence[GraphShape],
        forward: ForwardFn,
        n_layers: int,
        device: torch.device,
        recorder: Recorder,
    ) -> None:
        self.shapes = tuple(shapes)
        self.recorder = recorder
        self._no_slots = tree.make_empty_slots(n_layers)
        n_bytes = count_joined_bytes(self._list_blank_inputs(shapes[-1]))
        with torch.inference_mode(False):  # A replay writes it in any mode.
            self._inputs = torch.zeros(n_bytes, dtype=torch.uint8, device=device)
        # Smaller graphs reuse the largest one's memory.
        self._graphs = {shape: self._capture(shape, forward) for shape in reversed(shapes)}

    @property
    def sizes(self) -> tuple[int, ...]:
        return tuple(shape.n_rows for shape in self.shapes)

    def _list_blank_inputs(self, shape: GraphShape) -> list[np.ndarray]:
        blank_T = np.zeros(0, np.int32)
        blank = Batch(blank_T, blank_T, (), np.zeros(0, np.int64), 0)
        *fixed, table_C = shape.list_inputs(pad_rows(blank, (shape.n_rows,), 1), self._no_slots)
        return [*fixed, np.empty(MAX_TABLE_KEYS, table_C.dtype)]

    def _capture(self, shape: GraphShape, forward: ForwardFn) -> tuple[Launch, Outputs]:
        ids_T, positions_T, rows_R, *index = view_parts(
            self._inputs, self._list_blank_inputs(shape)
        )
        attend = tree.bind(tree.TreeIndex(*index), writes=True)
        return self.recorder.record(lambda: forward(ids_T, positions_T, rows_R, attend))

    def replay(self, batch: Batch, slots: tree.CacheSlots | None) -> Outputs | None:
        """Run `batch` in the smallest graph that holds it, or return None if none does.

        The first N rows of the outputs are the batch's. They are valid until the next replay of any
        graph in the same memory pool.
        """
        shape = next((shape for shape in self.shapes if shape.holds(batch)), None)
        if shape is None:
            return None
        arrays = shape.list_inputs(batch, slots or self._no_slots)
        if len(arrays[-1]) > MAX_TABLE_KEYS:
            return None
        upload_into(self._inputs, arrays)
        launch, outputs = self._graphs[shape]
        launch()
        return outputs
