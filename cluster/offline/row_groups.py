"""Applies reward transforms to groups that span the rows of an annotation run.

The members of a group can be anywhere in the input, so this happens once all rows are scored. Only
the rewards and the group ids are held in memory.
"""

from __future__ import annotations

import json
from array import array
from collections.abc import Iterator, Sequence

import numpy as np

from cluster.config import TransformConfig
from cluster.data.files.jsonl import to_json_line
from cluster.data.group_ids import GroupId, read_group_id
from cluster.data.transforms import apply_by_group, record
from cluster.offline.shards import Shards


class RowGroups:
    """The rewards of the scored rows in `shards`, grouped by the ids in `column`."""

    def __init__(self, shards: Shards, column: str) -> None:
        self._shards = shards
        self._rewards = array("d")
        self._numbers = array("q")
        numbers: dict[GroupId, int] = {}
        for row in shards.rows():
            if not row.rejected:
                group = read_group_id(json.loads(row.line), column)
                self._rewards.extend(row.rewards)
                self._numbers.extend([numbers.setdefault(group, len(numbers))] * len(row.rewards))

    def rewards(self) -> Iterator[list[float]]:
        """Yield the raw rewards of each group."""
        ordered = np.asarray(self._rewards)[np.argsort(self._numbers, kind="stable")]
        start = 0
        for size in np.bincount(self._numbers):
            yield ordered[start : start + size].tolist()
            start += size

    def transform(self, steps: Sequence[TransformConfig]) -> Iterator[str]:
        """Yield the output lines in order, with `steps` applied to each group."""
        if not steps:
            yield from self._shards.kept()
            return
        transformed = apply_by_group(self._rewards, self._numbers, steps)
        start = 0
        for row in self._shards.rows():
            if not row.rejected:
                value = json.loads(row.line)
                end = start + len(row.rewards)
                # A dataset's own column, such as `rewards`, must not be taken for the new rewards.
                scored = {
                    name: one for name, one in value.items() if f"transformed_{name}" in value
                }
                yield to_json_line(value | record(scored, steps, transformed[start:end].tolist()))
                start = end
