"""What a proposed reward would have taught in an earlier run, for `rescore`."""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import numpy as np

from cluster.data.files.trainer_logs import parse_number
from cluster.data.serialized import deserialize
from cluster.data.trainer_values import add_trainer_rewards
from cluster.errors import RewardError, escape_controls
from cluster.rewards.effect import EffectRows, has_trainer_reward
from cluster.rewards.effect_table import format_effects
from cluster.rewards.plan import RewardPlan
from cluster.rewards.substitutes import SubstituteCounts, describe_substitutes
from cluster.types import Score

SHARE_COLUMN = "reward_cluster"
"""The column of a trainer's log that has the service's total."""


class Proposal:
    """Collects the new scores of an earlier run's responses.

    Args:
        plan: The composite reward that gives the new scores, if any.
        by: The stored reward that the user has chosen, if not the total.
    """

    def __init__(self, plan: RewardPlan | None, by: str | None) -> None:
        self._plan = plan
        self._by = by
        self._rows = EffectRows()
        self._substitutes = SubstituteCounts()
        self._values: dict[str, array[float]] = defaultdict(lambda: array("d"))
        self._is_recording = False
        self._has_share = False

    def add(
        self,
        row: Mapping[str, Any],
        group: Hashable,
        stored: Sequence[float | None],
        fields: Sequence[Mapping[str, Any]],
        results: Sequence[Score | RewardError],
    ) -> None:
        """Add the responses of a row."""
        own = self._find_own_rewards(row, stored)
        fields = add_trainer_rewards(fields, own, len(results))
        for sent, result in zip(fields, results, strict=True):
            self._substitutes.add(result)
            if not isinstance(result, Score):
                continue
            self._rows.add(hash(group), result, sent, self._plan)
            if not result.components:
                self._values[result.model].append(result.reward)
            for name, component in result.components.items():
                if component.value is not None and component.source.startswith("model "):
                    self._values[name].append(component.value)

    def lines(self) -> list[str]:
        """Return the table of effects, and the range of each model's values."""
        effects = self._rows.measure()
        lines = format_effects(effects)
        if lines:
            lines.insert(0, self._write_heading(has_trainer_reward(effects)))
        warning = describe_substitutes(self._substitutes.to_sums(), "this log")
        if warning and not self._is_recording:  # A recording favours failed groups.
            lines.append(f"WARNING: {escape_controls(warning)}")
        if self._has_share:
            lines.append(
                f"The log has the column {SHARE_COLUMN}, so its reward may include the service's. "
                "To compare with the trainer's own, name its column with --by."
            )
        for name, values in self._values.items():
            lowest, low, high, highest = np.percentile(values, [0, 1, 99, 100])
            lines.append(
                f"{escape_controls(name)} gave values from {lowest:.3g} to {highest:.3g}, and 98% "
                f"of them from {low:.3g} to {high:.3g}."
            )
        return lines

    def _write_heading(self, has_own: bool) -> str:
        if self._is_recording:
            return "What the new reward would teach in the recorded groups, which favour extremes:"
        if has_own:
            return "What the new reward would teach, with the stored one as the trainer's own:"
        return "What the new reward would teach:"

    def _find_own_rewards(
        self, row: Mapping[str, Any], stored: Sequence[float | None]
    ) -> Sequence[float | None] | None:
        if "run" in row and "kept" in row:  # The stored rewards of a recording are the service's.
            self._is_recording = True
            cells = deserialize(row.get("trainer_rewards"))
            is_valid = isinstance(cells, list) and len(cells) == len(stored)
            return [parse_number(cell) for cell in cells] if is_valid else None
        if SHARE_COLUMN in row and self._by is None:
            self._has_share = True
            return None
        return stored
