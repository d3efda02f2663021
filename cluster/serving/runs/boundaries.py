"""Burst boundaries: the rule that divides a job's calls where the caller states no step.

`JobTracker` applies it to results, and `ArrivalLog` to calls as they arrive.
"""

from __future__ import annotations

QUIET_S = 10.0
"""Seconds without a call in flight after which a job's next call begins a new burst."""


def begins_burst(called_at: float, busy_until: float) -> bool:
    """Return whether a call begins a burst, given when its job last had a call in flight."""
    return called_at - busy_until >= QUIET_S
