"""Failures of single items that their replica may have caused: NaN, or a lack of memory.

Such an item is tried on another replica. Invariant: its final error blames the sample only if every
replica that had memory did so. For lack of memory, it must also be longer than any that has fitted.
"""

from __future__ import annotations

from cluster.engine.device.memory_errors import (
    is_memory_error,
    make_full_device_error,
    make_memory_error,
)
from cluster.errors import NotFinite, RewardError, ScoringFailed
from cluster.serving.batching.request_table import QueuedSequence
from cluster.serving.protocol import ItemResult

CONFIRMING_REPLICAS = 2
"""The number of replicas on which a sample must fail before no other is tried."""


class ItemFailures:
    """Decides whether a failed item is worth another attempt, and which error it finally gets."""

    def __init__(self) -> None:
        self._longest: dict[str, tuple[str, int]] = {}  # the model and its tokens, by adapter

    def record_success(self, sequence: QueuedSequence, result: ItemResult) -> None:
        """Remember the longest sequence that has fitted on any replica."""
        encoding = sequence.encoding
        model, n_tokens = self._longest.get(encoding.adapter, ("", 0))
        if model != result.source.model or encoding.n_tokens > n_tokens:
            self._longest[encoding.adapter] = (result.source.model, encoding.n_tokens)

    def resolve(
        self, sequence: QueuedSequence, error: RewardError, lacks_memory: bool, can_retry: bool
    ) -> RewardError | None:
        """Return the sequence's final error, or None if it is to be tried on another replica.

        Args:
            lacks_memory: Whether the replica had no memory even for its known-answer check.
            can_retry: Whether a replica that has not tried the sequence is serving.
        """
        if not isinstance(error, NotFinite | ScoringFailed):
            return error
        if lacks_memory and is_memory_error(error):
            evidence = "and also on a few short test chats"
            error = make_full_device_error(sequence.encoding.n_tokens, evidence)
        else:
            sequence.errors += (error,)
        errors = [self._review_blame(sequence, each) for each in sequence.errors]
        n_confirming = sum(each.sample_fault or not is_memory_error(each) for each in errors)
        if can_retry and n_confirming < CONFIRMING_REPLICAS:
            return None
        return min(errors, key=lambda each: each.sample_fault, default=error)

    def _review_blame(self, sequence: QueuedSequence, error: RewardError) -> RewardError:
        if not error.sample_fault or not is_memory_error(error):
            return error
        _, longest = self._longest.get(sequence.encoding.adapter, ("", 0))
        n_tokens = sequence.encoding.n_tokens
        return error if n_tokens > longest else make_memory_error(n_tokens, longest)
