"""Checks whether stored rewards changed when they were scored again after an upgrade."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

TOLERANCE = 1e-5
"""Rewards this close count as equal, because float32 rounding varies between machines."""


def is_unchanged(stored: Any, rescored: Any) -> bool:
    """Return whether two JSON values agree up to rounding. `rescored` may have additional keys."""
    if isinstance(stored, Mapping) and isinstance(rescored, Mapping):
        return all(is_unchanged(value, rescored.get(key)) for key, value in stored.items())
    if isinstance(stored, list) and isinstance(rescored, list):
        return len(stored) == len(rescored) and all(map(is_unchanged, stored, rescored))
    if isinstance(stored, float) and isinstance(rescored, float):
        return math.isclose(stored, rescored, rel_tol=TOLERANCE, abs_tol=TOLERANCE)
    return bool(stored == rescored)
