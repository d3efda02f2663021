"""Packing: turns encodings into a `Batch` without padding, with each shared prefix stored once.

A batch is a prefix tree in flat arrays. Its unit is the segment: a run of tokens whose context is
its ancestors' tokens followed by its own. Prefixes that the prefix cache holds come first, as
segments that are not computed, so a batch has `n_cached` cached keys followed by its own T keys.

Invariant: reading a sequence's segments from the root down gives back exactly its ids, and
positions count from 0 along that path.

Shape legend: T computed tokens, N sequences.
"""

from __future__ import annotations

import sys
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, pairwise
from typing import Any

import numpy as np
import numpy.typing as npt

from cluster.data.common_prefix import count_common_prefix
from cluster.types import Encoding, Numerics, TokenIds

IntArray = npt.NDArray[np.int64]

NO_SHARING = sys.maxsize
"""The value of `min_shared_tokens` that disables prefix sharing. Identical sequences are still
computed only once."""


@dataclass(frozen=True, slots=True)
class Segment:
    """A node of a batch's prefix tree: consecutive tokens that one or more sequences share.

    Attributes:
        start: The index of the first token in the batch, counting cached tokens first.
        end: The index after the last token.
        depth: The position of the first token in its sequences.
        parent: The index of the parent segment, or -1 for a root.
        sequence: The index of one sequence that contains the segment, or -1 for padding.
    """

    start: int
    end: int
    depth: int
    parent: int
    sequence: int = -1


@dataclass(frozen=True, slots=True)
class Batch:
    """The input of one forward pass.

    Attributes:
        segments: The runs of tokens that form the batch's prefix tree. Those from the prefix cache
            come first, then those to compute. Parents precede their children.
        last_token_N: The index in `input_ids_T` of each sequence's last token.
        n_tokens: The total length of all sequences, before prefix sharing.
        n_cached_segments: How many leading segments come from the prefix cache.
        max_matmul_rows: If it is not 0, matmuls run in pieces of this many rows.
        images: The `PackedImages` or `ChatImages` of a batch with images.
    """

    input_ids_T: TokenIds
    position_ids_T: TokenIds
    segments: tuple[Segment, ...]
    last_token_N: IntArray
    n_tokens: int
    n_cached_segments: int = 0
    max_matmul_rows: int = 0
    images: Any = None

    @property
    def n_unique_tokens(self) -> int:
        return len(self.input_ids_T)

    @property
    def n_cached(self) -> int:
        """The number of tokens whose keys and values come from the prefix cache.

        They come first in attention's keys, so the key of computed token i has index n_cached + i.
        """
        return self.segments[self.n_cached_segments - 1].end if self.n_cached_segments else 0

    @property
    def cached(self) -> tuple[Segment, ...]:
        return self.segments[: self.n_cached_segments]

    @property
    def computed(self) -> tuple[Segment, ...]:
        return self.segments[self.n_cached_segments :]

    def find_rows(self, index: int, positions: IntArray) -> IntArray:
        """Map token `positions` in sequence `index` to indices in the packed `input_ids_T`.

        `positions` must be in ascending order.
        """
        last = int(self.last_token_N[index]) + self.n_cached
        at = bisect_right(self.segments, last, key=lambda segment: segment.start) - 1
        runs = []
        while at >= 0:
            segment = self.segments[at]
            here = positions >= segment.depth
            runs.append(positions[here] + (segment.start - segment.depth - self.n_cached))
            positions = positions[~here]
            at = segment.parent
        return np.concatenate(runs[::-1])

    def __len__(self) -> int:
        return len(self.last_token_N)


def pack(
    encodings: Sequence[Encoding],
    numerics: Numerics = "fast",
    min_shared_tokens: int = 16,
    cached: Sequence[int] = (),
) -> Batch:
    """Pack tokenized conversations into one batch, in which a common prefix is computed once.

    The batch's `last_token_N` is in the order of `encodings`.

    Args:
        numerics: With `reference`, only identical sequences are computed once. `invariant` and
            `fast` also share common prefixes.
        min_shared_tokens: The shortest run of common tokens to share. A shorter one is computed for
            each sequence.
        cached: For each encoding, the length of its prefix in the prefix cache. It must be less
            than the encoding's length.
    """
    min_shared = NO_SHARING if numerics == "reference" else min_shared_tokens
    sequences = _deduplicate([encoding.input_ids for encoding in encodings])
    lengths = list(cached) or [0] * len(encodings)
    n_cached = [min(lengths[i] for i in sequence.indices) for sequence in sequences]
    builder = _BatchBuilder(len(encodings))
    hits = [
        _Sequence(sequence.ids[:n], sequence.indices)
        for sequence, n in zip(sequences, n_cached, strict=True)
        if n
    ]
    if hits:
        prefixes = _deduplicate([hit.ids for hit in hits])
        for prefix in prefixes:
            prefix.indices[:] = [i for hit in prefix.indices for i in hits[hit].indices]
        _build_tree(builder, prefixes, 1, -1)
    n_cached_segments = len(builder.segments)
    parents = builder.last_segments.copy()

    def find_parent(sequence: _Sequence) -> int:
        return parents[sequence.indices[0]]

    for parent, children in groupby(sorted(sequences, key=find_parent), find_parent):
        _build_tree(builder, list(children), min_shared, parent)
    return builder.build(sum(encoding.n_tokens for encoding in encodings), n_cached_segments)


def group_by_token_budget(
    encodings: Sequence[Encoding],
    numerics: Numerics,
    token_budget: int,
    min_shared_tokens: int = 16,
    cached: Callable[[Encoding], int] = lambda _: 0,
    all_fit: Callable[[], bool] = lambda: False,
) -> Iterator[list[int]]:
    """Split `encodings` into batches of at most `token_budget` computed tokens; yield the indices.

    Sequences that share a prefix stay together. The limit has one exception: a sequence that
    exceeds it alone starts a new batch. Later sequences join that batch as long as the batch's
    tokens, not counting the prefix that they share, fit the budget.

    Args:
        cached: Returns the length of an encoding's cached prefix. It is called lazily, so if the
            caller runs each batch before requesting the next, later batches get its cache hits.
        all_fit: Returns whether all encodings fit one batch. Planning slightly overestimates the
            token count, so it asks before it splits a call that may fit.
    """
    min_shared = NO_SHARING if numerics == "reference" else min_shared_tokens
    group: list[int] = []
    spent = 0
    oversized = False
    previous_cached = 0
    previous: TokenIds = np.zeros(0, np.int32)
    sequences = _deduplicate([encoding.input_ids for encoding in encodings])
    is_first = True
    for sequence in sequences:
        members = [encodings[i] for i in sequence.indices]
        n_cached = min(map(cached, members))
        # The tree may stop up to min_shared - 1 tokens short of the common prefix.
        shared = count_common_prefix(previous, sequence.ids) - min_shared + 1
        shared = max(0, shared - n_cached) if n_cached == previous_cached else 0
        cost = len(sequence.ids) - n_cached - shared
        if group and spent + cost - (shared if oversized else 0) > token_budget:
            if is_first and _may_fit(sequences, encodings, token_budget, cached) and all_fit():
                yield list(range(len(encodings)))
                return
            yield group
            is_first = False
            group = []
            spent = 0
            n_cached = min(map(cached, members))
            cost = len(sequence.ids) - n_cached
        oversized = oversized if group else cost > token_budget
        group += sequence.indices
        spent = spent + cost
        previous = sequence.ids
        previous_cached = n_cached
    if group:
        yield group


def _may_fit(
    sequences: Sequence[_Sequence],
    encodings: Sequence[Encoding],
    token_budget: int,
    cached: Callable[[Encoding], int],
) -> bool:
    """Return whether the sorted `sequences` fit the budget if every common token is shared."""
    previous: TokenIds = np.zeros(0, np.int32)
    for sequence in sequences:
        n_cached = min(cached(encodings[i]) for i in sequence.indices)
        n_known = max(n_cached, count_common_prefix(previous, sequence.ids))
        token_budget -= len(sequence.ids) - n_known
        if token_budget < 0:
            return False
        previous = sequence.ids
    return True


@dataclass(frozen=True, slots=True)
class _Sequence:
    """One distinct sequence of token ids, and the indices of the encodings that equal it."""

    ids: TokenIds
    indices: list[int]


def _deduplicate(sequences: Sequence[TokenIds]) -> list[_Sequence]:
    """Return the distinct sequences in lexicographic order, so shared prefixes are neighbours."""
    distinct: dict[bytes, _Sequence] = {}
    for index, ids in enumerate(sequences):
        key = ids.astype(">i4").tobytes()  # Big-endian bytes sort as the ids do.
        distinct.setdefault(key, _Sequence(ids, [])).indices.append(index)
    return [distinct[key] for key in sorted(distinct)]


class _BatchBuilder:
    """Builds a `Batch` by adding runs of tokens (segments) to its prefix tree, one at a time.

    It also tracks the last segment of each sequence.
    """

    def __init__(self, n_sequences: int) -> None:
        self.segments: list[Segment] = []
        self.last_segments = [-1] * n_sequences
        self._runs: list[TokenIds] = []

    def find_child_depth(self, parent: int) -> int:
        """Return the token position just after the segment with index `parent`, or 0 for -1."""
        if parent < 0:
            return 0
        segment = self.segments[parent]
        return segment.depth + segment.end - segment.start

    def append(self, sequence: _Sequence, stop: int, parent: int) -> int:
        """Add a run of tokens (a segment) to the prefix tree below `parent`; return its index.

        The segment holds the tokens of `sequence` from the end of `parent` to position `stop`.
        """
        depth = self.find_child_depth(parent)
        index = len(self.segments)
        start = self.segments[-1].end if self.segments else 0
        self._runs.append(sequence.ids[depth:stop])
        end = start + stop - depth
        self.segments.append(Segment(start, end, depth, parent, sequence.indices[0]))
        if stop == len(sequence.ids):
            for i in sequence.indices:
                self.last_segments[i] = index
        return index

    def build(self, n_tokens: int, n_cached_segments: int) -> Batch:
        computed = self.segments[n_cached_segments:]
        positions = [np.arange(s.depth, s.depth + s.end - s.start) for s in computed]
        ends = np.array([self.segments[i].end for i in self.last_segments], np.int64)
        return Batch(
            np.concatenate(self._runs[n_cached_segments:], dtype=np.int32),
            np.concatenate(positions, dtype=np.int32),
            tuple(self.segments),
            ends - 1 - computed[0].start,
            n_tokens,
            n_cached_segments,
        )


def _build_tree(
    builder: _BatchBuilder, sequences: list[_Sequence], min_shared: int, root: int
) -> None:
    """Add the sorted `sequences` to `builder` as a radix tree below the segment `root`.

    The tree is built depth first, with an explicit stack because it can be deep. `shared[i]` is the
    length of the prefix that sequence i shares with its predecessor. For consecutive sequences, the
    smallest of these lengths is the prefix that they all share.
    """
    shared = [0] + [count_common_prefix(a.ids, b.ids) for a, b in pairwise(sequences)]
    stack = [(0, len(sequences), root)]
    while stack:
        low, high, parent = stack.pop()
        needed = builder.find_child_depth(parent) + min_shared
        bounds = [low, *(i for i in range(low + 1, high) if shared[i] < needed), high]
        if len(bounds) > 2:
            stack += [(a, b, parent) for a, b in pairwise(bounds)][::-1]
            continue
        first = sequences[low]
        stop = min(shared[low + 1 : high], default=len(first.ids))
        segment = builder.append(first, stop, parent)
        low += stop == len(first.ids)
        if low < high:
            stack.append((low, high, segment))
