"""Chains: the runs of consecutive tokens that attention backends process as one sequence.

A batch is a prefix tree whose nodes are runs of tokens, called segments. A chain joins segments
that are adjacent in the batch and continue one another: a segment, its first child, that child's
first child, and so on.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from cluster.engine.batch.packing import Batch, IntArray, Segment
from cluster.types import TokenIds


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
    """Return the chains of the tokens that `batch` computes, in batch order."""
    chains = []
    for segments in split_into_chains(batch):
        first = segments[0]
        ranges = list_context_ranges(batch.segments, segments[-1])
        context = np.concatenate([np.arange(*run) for run in ranges])
        chains.append(Chain(first.start - batch.n_cached, first.depth, context))
    return chains


def split_into_chains(batch: Batch) -> Iterator[tuple[Segment, ...]]:
    """Yield the computed segments of each chain of `batch`."""
    segments = batch.segments
    first = batch.n_cached_segments
    for end in range(first + 1, len(segments) + 1):
        if end == len(segments) or segments[end].parent != end - 1:
            yield segments[first:end]
            first = end


def list_context_ranges(segments: tuple[Segment, ...], segment: Segment) -> list[tuple[int, int]]:
    """Return the (start, end) ranges of the batch's keys that `segment` attends to.

    The ranges of its ancestors in the batch's prefix tree come first, root first, then its own.
    """
    runs = [(segment.start, segment.end)]
    while segment.parent >= 0:
        segment = segments[segment.parent]
        runs.append((segment.start, segment.end))
    return runs[::-1]


def unpack_sequences(batch: Batch) -> Iterator[TokenIds]:
    """Yield the token ids of each sequence in `batch`, which must have no cached prefixes."""
    for last in batch.last_token_N.tolist():
        segment = next(s for s in batch.segments if s.start <= last < s.end)
        context = list_context_ranges(batch.segments, segment)
        yield np.concatenate([batch.input_ids_T[a : min(b, last + 1)] for a, b in context])
