"""The errors of a conversation that runs out of memory alone. This module imports no torch."""

from __future__ import annotations

from cluster.errors import RewardError, ScoringFailed

_PREFIX = "out of memory on"


def make_memory_error(n_tokens: int, longest_scored: int) -> ScoringFailed:
    """Return an error that blames the sample only if it is longer than any that has fitted."""
    if n_tokens <= longest_scored:
        return make_full_device_error(n_tokens, f"although {longest_scored} tokens fit earlier")
    return ScoringFailed(
        f"{_PREFIX} {n_tokens} tokens alone: this conversation does not fit even in a batch of its "
        "own; lower max_tokens, or use a device with more memory"
    )


def make_full_device_error(n_tokens: int, evidence: str) -> ScoringFailed:
    """Return an error that does not blame the sample. The clause `evidence` says why."""
    return ScoringFailed(
        f"{_PREFIX} {n_tokens} tokens alone, {evidence}; check which other process has taken the "
        "device's memory"
    ).blame_sample(False)


def is_memory_error(error: RewardError) -> bool:
    """Return whether `error` is one of this module's."""
    return isinstance(error, ScoringFailed) and str(error.message).startswith(_PREFIX)
