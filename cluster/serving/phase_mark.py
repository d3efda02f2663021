"""The mark `reward_phase`, by which a dataset says that its samples are for evaluation."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from cluster.data.fields import to_builtin
from cluster.serving.calls import check_phase
from cluster.types import Phase

MARK = "reward_phase"


def find_marked_phase(rows: Iterable[Any]) -> Phase | None:
    """Return the phase that all rows are marked with, if any. Raises InvalidInput."""
    found: Phase | None = None
    for row in rows:
        mark = to_builtin(row.get(MARK)) if isinstance(row, Mapping) else None
        phase = check_phase(mark or None, f"`{MARK}` in the dataset")
        if phase is None or found not in (None, phase):
            return None
        found = phase
    return found


def unwrap_label(label: Any) -> Any:
    """Return the label inside `{"reward_phase": ..., "label": ...}`, or any other label itself."""
    is_wrapped = isinstance(label, Mapping) and MARK in label and label.keys() <= {MARK, "label"}
    return label.get("label") if is_wrapped else label
