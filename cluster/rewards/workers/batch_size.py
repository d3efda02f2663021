"""The size of a function's batches, which falls while they exceed its memory or its time."""

from __future__ import annotations

from cluster.errors import RewardError

GROWTH_BATCHES = 32
"""The full batches that must succeed before the size doubles again."""
_TOO_LARGE = ("device_memory", "out_of_memory", "timeout")


class BatchSize:
    """The most samples that one process gets at once.

    Attributes:
        limit: That number, which is at most the reward's `batch`.
    """

    def __init__(self, maximum: int) -> None:
        self.limit = maximum
        self._maximum = maximum
        self._n_successes = 0

    def note_success(self, n_samples: int) -> None:
        if n_samples >= self.limit:
            self._n_successes += 1
        if self._n_successes == GROWTH_BATCHES:
            self._set(2 * self.limit)

    def note_failure(self, n_samples: int, error: RewardError) -> None:
        if error.kind in _TOO_LARGE and n_samples > 1:
            self._set(min(self.limit, n_samples // 2))

    def reset(self) -> None:
        """Return to the maximum, because one sample or an outage explains the failures."""
        self._set(self._maximum)

    def _set(self, limit: int) -> None:
        self.limit = min(limit, self._maximum)
        self._n_successes = 0
