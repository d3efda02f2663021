"""Pieces: the runs of tokens that a scan processes at once, each from one initial state.

A state is named by the index, among the batch's tokens, of the last token that it has seen.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from cluster.engine.batch.packing import Batch, IntArray
from cluster.engine.kernels.attention.chains import Chain, find_chains

BEFORE_START = -1
"""The index of a token before the start of a chat, and the name of the empty state."""


@dataclass(frozen=True, slots=True)
class Piece:
    """The positions from `start` to `stop` of a chain's sequence."""

    chain: Chain
    start: int
    stop: int

    @property
    def initial_state(self) -> int:
        return int(self.chain.context[self.start - 1]) if self.start else BEFORE_START

    @property
    def final_state(self) -> int:
        return int(self.chain.context[self.stop - 1])

    @property
    def n_replayed(self) -> int:
        """The number of leading tokens that only rebuild the state, and have no output."""
        return min(max(self.start, self.chain.depth), self.stop) - self.start

    @property
    def rows(self) -> range:
        """The computed tokens whose outputs this piece produces."""
        offset = self.chain.row - self.chain.depth
        return range(offset + self.start + self.n_replayed, offset + self.stop)

    def list_tokens(self, n_earlier: int, length: int) -> IntArray:
        """Return the indices of `n_earlier` tokens before the piece, then of `length` of its own.

        The last token is repeated to reach that length.
        """
        positions = np.arange(self.start - n_earlier, self.start + length)
        tokens = self.chain.context[positions.clip(0, self.stop - 1)]
        return np.where(positions < 0, BEFORE_START, tokens)


def split_into_pieces(batch: Batch, step: int, longest: int) -> list[Piece]:
    """Return pieces that cover `batch`, each after the piece that produces its initial state.

    They start at multiples of `step`, and have at most `longest` tokens, a multiple of `step`.
    """
    chains = find_chains(batch)
    is_fork = _mark_forks(chains, step, batch.n_cached + batch.n_unique_tokens)
    is_reached = np.zeros_like(is_fork)
    pieces = []
    for chain in chains:
        forks = np.flatnonzero(is_fork[chain.context]) + 1
        reached = forks[is_reached[chain.context[forks - 1]]]
        start = int(reached[reached <= chain.depth].max(initial=0))
        for end in [*forks[forks > start].tolist(), len(chain.context)]:
            starts = range(start, end, longest)
            pieces += [Piece(chain, at, min(at + longest, end)) for at in starts]
            start = end
        is_reached[chain.context[forks - 1]] = True
    return pieces


def _mark_forks(chains: Sequence[Chain], step: int, n_tokens: int) -> np.ndarray:
    """Mark the tokens after which a branch can resume: the last of the last whole step."""
    is_fork = np.zeros(n_tokens, bool)
    for chain in chains:
        jumps = np.flatnonzero(np.diff(chain.context) != 1) + 1
        positions = np.append(jumps, chain.depth) // step * step
        is_fork[chain.context[positions[positions > 0] - 1]] = True
    return is_fork


class States:
    """The states of one layer's scan. Each is freed after the last piece that starts from it."""

    def __init__(self, pieces: Sequence[Piece], empty: Tensor) -> None:
        self._n_uses = Counter(piece.initial_state for piece in pieces)
        self._states = {BEFORE_START: empty}

    def take(self, piece: Piece) -> Tensor:
        """Return the initial state of `piece`, which must not be changed."""
        name = piece.initial_state
        self._n_uses[name] -= 1
        return self._states[name] if self._n_uses[name] else self._states.pop(name)

    def take_all(self, pieces: Sequence[Piece]) -> Tensor:
        """Return the initial states of `pieces` in one tensor."""
        states = [*map(self.take, pieces)]
        if all(state is states[0] for state in states):  # One kernel serves any number of chats.
            return states[0].repeat(len(states), 1, 1, 1)
        return torch.stack(states)

    def is_needed(self, piece: Piece) -> bool:
        """Return whether a later piece starts from the final state of `piece`."""
        return self._n_uses[piece.final_state] > 0

    def put(self, piece: Piece, state: Tensor) -> None:
        self._states[piece.final_state] = state
