"""Row padding: makes every matmul of a forward pass run at one of a few bucket sizes.

A row is one token of a batch. The number of rows selects the matmul kernel, and with it how each
row is rounded. So a batch is padded to one of the bucket sizes that `engine.invariance` has found
to give identical results. A batch beyond the largest bucket size runs its matmuls in pieces, each
of which has a bucket size.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import partial
from itertools import pairwise

import numpy as np
import torch
from torch import Tensor, nn

from cluster.engine.batch.packing import Batch, Segment

MAX_PADDING_SEGMENT = 128
"""A batch's padding is divided into independent sequences of at most this many tokens. As one long
sequence, it would cost as much attention as a long conversation."""


def round_up_to_bucket(n_rows: int, sizes: Sequence[int]) -> int:
    """Round `n_rows` up to one of the ascending `sizes`. With no `sizes`, return it unchanged.

    Beyond the largest size, the result is a multiple of that size, plus the remainder rounded up to
    one of `sizes`.
    """
    if not sizes:
        return n_rows
    whole = (n_rows - 1) // sizes[-1] * sizes[-1]
    return whole + sizes[bisect_left(sizes, n_rows - whole)]


def pad_rows(batch: Batch, sizes: Sequence[int], min_rows: int = 0) -> Batch:
    """Pad `batch` with dummy tokens, so that its token count is one of `sizes`.

    The smallest size that holds the batch and is at least `min_rows` is used. The dummy tokens have
    id 0 and position 0. A batch beyond the largest size is padded as `round_up_to_bucket`
    describes, and marked to run its matmuls in pieces.
    """
    n_rows = batch.n_unique_tokens
    size = round_up_to_bucket(max(n_rows, min_rows), sizes)
    if sizes and size > sizes[-1]:
        batch = replace(batch, max_matmul_rows=sizes[-1])
    if size == n_rows:
        return batch
    zeros = np.zeros(size - n_rows, np.int32)
    bounds = [batch.n_cached + row for row in (*range(n_rows, size, MAX_PADDING_SEGMENT), size)]
    return replace(
        batch,
        input_ids_T=np.concatenate([batch.input_ids_T, zeros]),
        position_ids_T=np.concatenate([batch.position_ids_T, zeros]),
        segments=(*batch.segments, *(Segment(*run, 0, -1) for run in pairwise(bounds))),
    )


def map_rows(
    function: Callable[..., Tensor],
    max_rows: int,
    *inputs: Tensor | None,
    spare: Tensor | None = None,
) -> Tensor:
    """Apply a row-wise `function` to at most `max_rows` rows at once, or to all if that is 0.

    Only the result is whole. The function gets views of `inputs`, and may update them in place.
    The result may overwrite `spare`, an input that the caller no longer needs.
    """
    n_rows = next(len(x) for x in inputs if x is not None)
    if not 0 < max_rows < n_rows:
        return function(*inputs)
    out = None
    for start in range(0, n_rows, max_rows):
        rows = slice(start, start + max_rows)
        piece = function(*(None if x is None else x[rows] for x in inputs))
        if out is None:
            shape = (n_rows, *piece.shape[1:])
            if spare is not None and (spare.shape, spare.dtype) == (shape, piece.dtype):
                out = spare.contiguous()
            else:
                out = piece.new_empty(shape)
        out[rows] = piece
        del piece
    assert out is not None
    return out


def split_matmuls(layers: Iterable[nn.Module], max_rows: int) -> AbstractContextManager[None]:
    """Within the `with` block, make the linear `layers` process at most `max_rows` rows at once."""
    forwards = {layer: partial(_run_in_pieces, layer.forward, max_rows) for layer in layers}
    return replace_forwards(forwards)


@contextmanager
def replace_forwards(forwards: Mapping[nn.Module, Callable[..., Tensor]]) -> Iterator[None]:
    """Within the `with` block, give each module its function in `forwards` as its `forward`."""
    previous_forwards = {layer: vars(layer).get("forward") for layer in forwards}
    for layer, new in forwards.items():
        vars(layer)["forward"] = new
    try:
        yield
    finally:
        for layer, forward in previous_forwards.items():
            del vars(layer)["forward"]
            vars(layer).update({"forward": forward} if forward else {})


def _run_in_pieces(forward: Callable[[Tensor], Tensor], max_rows: int, inputs: Tensor) -> Tensor:
    pieces = torch.split(inputs.flatten(0, -2), max_rows)
    return torch.unflatten(torch.cat([forward(piece) for piece in pieces]), 0, inputs.shape[:-1])
