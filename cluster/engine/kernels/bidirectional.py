"""The attention of an encoder on packed sequences: each token sees its whole sequence.

Shape legend: T rows of keys, Q rows of queries, H heads, D head size, P relative positions.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention

from cluster.engine.device.transfers import upload
from cluster.engine.kernels import gpu

TILE_QUERIES = 64
BLOCK_KEYS = 32


class RelativeScores(NamedTuple):
    """DeBERTa's terms for the distance of a query from a key.

    Attributes:
        query_HQP: Each query's product with the key of each relative position.
        key_HTP: Each key's product with the query of each relative position.
        places: The relative position of each distance. Distance 0 is in the middle.
    """

    query_HQP: Tensor
    key_HTP: Tensor
    places: Tensor


@dataclass(frozen=True, slots=True)
class Sequences:
    """Where the sequences of one forward pass lie.

    Attributes:
        keys: The rows of each sequence's keys.
        queries: The rows of its queries: those of all its tokens, or only of its first.
        tiles: For the Triton kernel, or None to run each sequence alone in plain torch.
    """

    keys: Sequence[slice]
    queries: Sequence[slice]
    tiles: Tensor | None

    @classmethod
    def of(
        cls, bounds: Sequence[int], kernel_device: torch.device | None, has_all_queries: bool
    ) -> Sequences:
        keys = [slice(start, end) for start, end in pairwise(bounds)]
        queries = keys if has_all_queries else [slice(row, row + 1) for row in range(len(keys))]
        if kernel_device is None:
            return cls(keys, queries, None)
        tiles = [
            (
                row,
                min(TILE_QUERIES, rows.stop - row),
                row - rows.start,
                span.start,
                span.stop - span.start,
            )
            for rows, span in zip(queries, keys, strict=True)
            for row in range(rows.start, rows.stop, TILE_QUERIES)
        ]
        return cls(keys, queries, upload(np.array(tiles, np.int64), kernel_device))

    def attend(
        self,
        query_QHD: Tensor,
        key_THD: Tensor,
        value_THD: Tensor,
        scale: float,
        window: int | None = None,
        relative: RelativeScores | None = None,
    ) -> Tensor:
        """Return the output [Q, H * D], which is zero in rows of padding.

        Args:
            window: The greatest distance at which a token sees another. It needs the kernel.
            relative: It also needs the kernel.
        """
        n_rows, n_heads, size = query_QHD.shape
        out = query_QHD.new_zeros(n_rows, n_heads * size)
        if self.tiles is None:
            assert window is None
            assert relative is None
            for rows, span in zip(self.queries, self.keys, strict=True):
                out[rows] = _attend_alone(query_QHD[rows], key_THD[span], value_THD[span])
            return out
        assert query_QHD.stride() == key_THD.stride() == value_THD.stride()
        constants = {
            "ROW": query_QHD.stride(0),
            "WIDTH": n_heads * size,
            "D": size,
            "P": relative.query_HQP.shape[2] if relative else 0,
            "BLOCK_M": TILE_QUERIES,
            "BLOCK_N": BLOCK_KEYS,
            "BLOCK_D": max(16, gpu.round_up_to_power_of_two(size)),
            "num_warps": 4,
            "num_stages": 2,
        }
        tensors = query_QHD, key_THD, value_THD, out, self.tiles, *(relative or (None,) * 3)
        center = len(relative.places) // 2 if relative else 0
        arguments = *tensors, n_rows, len(key_THD), center, window, float(scale)
        gpu.launch("attend_both_ways", (len(self.tiles), n_heads), arguments, constants)
        return out


def _attend_alone(*states_LHD: Tensor) -> Tensor:
    query, key, value = (x[None].transpose(1, 2) for x in states_LHD)
    return scaled_dot_product_attention(query, key, value)[0].transpose(0, 1).flatten(1)
