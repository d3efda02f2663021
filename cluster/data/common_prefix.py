"""The common prefix of two sequences of token ids."""

from __future__ import annotations

from cluster.types import TokenIds


def count_common_prefix(a: TokenIds, b: TokenIds) -> int:
    """Return the length of the longest common prefix of two id arrays."""
    n = min(len(a), len(b))
    differs = a[:n] != b[:n]
    first = int(differs.argmax()) if n else 0
    return first if n and differs[first] else n
