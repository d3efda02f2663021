"""Chains: the units in which attention backends process a batch.

A chain is a run of consecutive rows that continue one another: a segment, its first child, that
child's first child, and so on.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from cluster.engine.packing import Batch, IntArray, Segment


@dataclass(frozen=True, slots=True)
class Chain:
    """Consecutive rows of a batch that hold consecutive tokens of one sequence.

    Attributes:
        row: The batch row of the first token.
        depth: The position of the first token in its sequence.
        context: For each position of the sequence up to the chain's last token, the index of its
            key among the batch's keys.
    """

    row: int
    depth: int
    context: IntArray

    @property
    def n_rows(self) -> int:
        return len(self.context) - self.depth


def find_chains(batch: Batch) -> list[Chain]:
    """Return chains that cover the rows of `batch` in order."""
    segments, chains, first = batch.segments, [], batch.n_cached_segments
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
    """Return the key ranges of a segment's ancestors, root first, followed by its own."""
    runs = [(segment.start, segment.end)]
    while segment.parent >= 0:
        segment = segments[segment.parent]
        runs.append((segment.start, segment.end))
    return runs[::-1]
