"""Decides whether it is useless to request a judge's cut-off reply again.

Batching can change even greedy replies, so only the server's own repetitions count as evidence.
"""

from __future__ import annotations

from cluster.rewards.judges.replies import Completion

MIN_REPETITIONS = 64
"""How many cut-off replies must recur. Some do by chance, above all if the reasoning is hidden."""
CHECK_INTERVAL = 8
"""One in this many is still requested again afterwards, so that a variation can be noticed."""


class Determinism:
    """Whether a server repeats its cut-off replies. One variation disproves that for good."""

    def __init__(self, is_possible: bool) -> None:
        self._is_possible = is_possible
        self._n_repetitions = 0
        self._n_predictions = 0

    def note(self, first: Completion | None, second: Completion) -> None:
        """Compare two consecutive replies to one prompt."""
        if first is None or not first.is_cut_off or second.server_fault:
            return
        self._n_repetitions += 1
        if first.message_hash != second.message_hash:
            self._is_possible = False

    def predict_recurrence(self) -> bool:
        """Return whether to assume that a cut-off reply would be cut off again."""
        if not self._is_possible or self._n_repetitions < MIN_REPETITIONS:
            return False
        self._n_predictions += 1
        return self._n_predictions % CHECK_INTERVAL != 0
