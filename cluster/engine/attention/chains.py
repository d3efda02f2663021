"""Chains: the runs of consecutive tokens that attention backends process as one sequence.

A batch is a prefix tree whose nodes are runs of tokens, called segments. A chain joins segments
that are adjacent in the batch and continue one another: a segment, its first child, that child's
first child, and so on.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from cluster.engine.packing import Batch, IntArray, Segment


@dataclass(frozen=True, slots=True)
class Chain:
    """A stretch of one sequence whose tokens are also stored next to each other in the batch.

    Attributes:
        row: The index of the first token among the batch's computed tokens.
        depth: The position of the first token in its sequence.
        context: The indices, among the batch's keys, of the sequence's tokens from position 0
            through the chain's last token.
    """

    row: int
    depth: int
    context: IntArray

    @property
    def n_rows(self) -> int:
        return len(self.context) - self.depth


def find_chains(batch: Batch) -> list[Chain]:
    """Split the tokens that `batch` computes into chains, in batch order.

    A chain is a stretch of one sequence whose tokens are stored next to each other in the batch.
    """
    segments = batch.segments
    chains = []
    first = batch.n_cached_segments
    for index in range(first, len(segments)):
        if index + 1 < len(segments) and segments[index + 1].parent == index:
            continue
        context = np.concatenate(
            [np.arange(*run) for run in list_context_ranges(segments, segments[index])]
        )
        chains.append(Chain(segments[first].start - batch.n_cached, segments[first].depth, context))
        first = index + 1
    return chains


def list_context_ranges(segments: tuple[Segment, ...], segment: Segment) -> list[tuple[int, int]]:
    """Return the (start, end) ranges of the batch's keys that `segment` attends to.

    The ranges of its ancestors in the batch's prefix tree come first, root first, then its own.
    """
    runs = [(segment.start, segment.end)]
    while segment.parent >= 0:
        segment = segments[segment.parent]
        runs.append((segment.start, segment.end))
    return runs[::-1]
