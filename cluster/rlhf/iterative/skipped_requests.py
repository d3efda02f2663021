"""The requests of a stage that a generation server has rejected or keeps aborting."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

from cluster.errors import InvalidInput

MAX_ROUNDS = 2
"""How often a request is aborted before it stays skipped. The server may recover in between."""


class SkippedRequests:
    """Requests are sent in *rounds*, each of which ends after more than `max_aborted` aborts.

    Attributes:
        errors: Why each request was skipped, by its index.
        aborted: The indices of the requests that were aborted in this round.
    """

    def __init__(self, max_aborted: int) -> None:
        self.errors: dict[int, InvalidInput] = {}
        self.aborted: list[int] = []
        self._max_aborted = max_aborted
        self._n_rounds: Counter[int] = Counter()

    @property
    def ends_round(self) -> bool:
        """Whether so many requests were aborted that the server may be broken."""
        return len(self.aborted) > self._max_aborted

    def add_aborted(self, index: int, error: InvalidInput) -> None:
        self.errors[index] = error
        self.aborted.append(index)
        self._n_rounds[index] += 1

    def begin_round(self) -> None:
        """Let the aborted requests be sent again, unless they have had their rounds."""
        for index in self.aborted:
            if self._n_rounds[index] < MAX_ROUNDS:
                del self.errors[index]
        self.aborted.clear()


def select_controls(completed: Iterable[int], total: int) -> set[int]:
    """Return the indices of the requests that test whether the server still works.

    Until one has been completed, they are spread out, because any prompt may be at fault.
    """
    for index in completed:
        return {index}
    return {total // 3, 2 * total // 3, total - 1}
