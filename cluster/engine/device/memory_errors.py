"""The errors of a conversation that runs out of memory alone. This module imports no torch."""

from __future__ import annotations

from cluster.errors import RewardError, ScoringFailed


def make_memory_error(n_tokens: int, longest_scored: int) -> ScoringFailed:
    """Return an error that blames the sample only if it is longer than any that has fitted."""
    if n_tokens <= longest_scored:
        return make_full_device_error(n_tokens, f"although {longest_scored} tokens fit earlier")
    return ScoringFailed(
        f"out of memory on {n_tokens} tokens alone: this conversation does not fit even in a batch "
        "of its own; lower max_tokens, or use a device with more memory",
        kind="device_memory",
    )


def make_full_device_error(n_tokens: int, evidence: str) -> ScoringFailed:
    """Return an error that does not blame the sample. The clause `evidence` says why."""
    return ScoringFailed(
        f"out of memory on {n_tokens} tokens alone, {evidence}; check which other process has "
        "taken the device's memory",
        kind="device_memory",
    ).blame_sample(False)


def is_memory_error(error: RewardError) -> bool:
    """Return whether `error` is one of this module's."""
    return error.kind == "device_memory"
