"""The effect of each reward on training: its influence, its agreement and its clipped share.

A *term* is what a reward adds to the sum that the policy trains on: its clipped value times its
weight. Its *influence* in a group is the covariance of the term with that sum, over the variance of
the sum. Its *agreement* is the share of a group's pairs that it orders as the trainer's own reward
does, among those that the latter tells apart. A tie counts as a half. A component's substitutes
are not its own judgement, so they count only toward its influence and the total's figures.

The history, `rescore` and `verl_turns` all use this module. Its tables and sums are built-in types
and arrays.
"""

from __future__ import annotations

import math
from array import array
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt

from cluster.data.trainer_values import get_trainer_reward
from cluster.errors import IncompleteInput
from cluster.types import Score

if TYPE_CHECKING:
    from cluster.rewards.plan import RewardPlan

TOTAL = "reward"
"""The name of the service's total."""
TRAINER = "@trainer"
"""The trainer's own reward."""
SUM = "@sum"
"""The trainer's own reward plus the service's total."""
REST = "@rest"
"""What gates and `total.clip` add to the components' terms."""
LABELS = {TRAINER: "trainer's own", SUM: "trainer + service", REST: "gates, total.clip"}
MIN_VARIANCE = 1e-12
MAX_PAIR_DISTANCE = 63
"""A response is compared with at most this many later ones of its group."""

Column = npt.NDArray[np.float64]
Table = dict[tuple[str, str], npt.NDArray[Any]]
"""One row per response. A column's key is `_GROUP`, or `term` or `rank` and a reward's name."""
Sums = dict[str, dict[str, float]]
"""Sums over responses or groups, by reward and then by statistic."""
Effects = Mapping[str, Mapping[str, float]]
"""The results of `compute_effects`, by reward and then by figure."""
_GROUP = "group", ""


class EffectRows:
    """Collects scored responses, whose groups may be incomplete."""

    def __init__(self) -> None:
        self._groups = array("q")
        self._columns: dict[tuple[str, str], array[float]] = {}
        self._counts: Sums = defaultdict(lambda: defaultdict(int))

    def add(
        self, group: int, score: Score, fields: Mapping[str, Any], plan: RewardPlan | None
    ) -> None:
        """Add a response that got the total of `plan`. `group` must fit in a signed 64-bit int."""
        row = {("term", TOTAL): score.reward, ("rank", TOTAL): score.reward}
        own = get_trainer_reward(fields)
        if own is not None:
            row["term", TRAINER] = own
        row["term", SUM] = score.reward + (own or 0.0)
        if plan and score.components and score.plan in ("", plan.id):
            with suppress(IncompleteInput):  # The routes have changed since.
                row |= self._split_total(score, fields, plan)
        for key in row:
            if key not in self._columns:
                self._columns[key] = array("d", [math.nan]) * len(self._groups)
        for key, column in self._columns.items():
            column.append(row.get(key, math.nan))
        self._groups.append(group)

    @property
    def counts(self) -> Sums:
        """The numbers of clipped values and of substitutes."""
        return add_sums([self._counts])

    def to_table(self) -> Table:
        table: Table = {_GROUP: np.array(self._groups, np.int64)}
        return table | {key: np.array(column) for key, column in self._columns.items()}

    def measure(self) -> Effects:
        """Return the figures, given that all groups are complete."""
        return compute_effects(add_sums([self.counts, sum_groups([self.to_table()])]))

    def _split_total(
        self, score: Score, fields: Mapping[str, Any], plan: RewardPlan
    ) -> dict[tuple[str, str], float]:
        row = {}
        terms = []
        for name, weight in plan.get_route_weights(fields).items():
            if name not in score.components:
                continue
            config = plan.rewards[name]
            value = score.components[name].value
            counts = self._counts[name]
            counts.setdefault("n_substituted", 0)
            if value is None:
                counts["n_substituted"] += 1
                value = config.if_failed or 0.0
            elif config.clip is not None:
                counts["n_values"] += 1
                counts.setdefault("n_clipped", 0)
                if plan.clip(name, value) != value:
                    counts["n_clipped"] += 1
            clipped = plan.clip(name, value)
            terms.append(weight * clipped)
            shown = f"{name}_component" if name == TOTAL else name
            row["term", shown] = weight * clipped
            rank = -clipped if weight < 0 else clipped  # also for a weight of 0
            row["rank", shown] = math.nan if score.components[name].value is None else rank
        if rest := score.reward - math.fsum(terms):
            row["term", REST] = rest
        return row


def count_rows(table: Table) -> int:
    return len(table.get(_GROUP, ()))


@np.errstate(all="ignore")  # A function may return 1e300.
def sum_groups(tables: Sequence[Table]) -> Sums:
    """Return the sums for influence and agreement. A group may be spread over the tables."""
    if not any(map(count_rows, tables)):
        return {}
    table = _join_by_group(tables)
    _, group_N, sizes_G = np.unique(table[_GROUP], return_inverse=True, return_counts=True)

    def average(values_N: Column) -> Column:
        return np.divide(np.bincount(group_N, values_N), sizes_G)

    def centre(values_N: Column) -> Column:
        known_N = np.nan_to_num(values_N)
        return known_N - average(known_N)[group_N]

    advantage_N = centre(table["term", SUM])
    variance_G = average(advantage_N**2)
    teaches_G = (variance_G > MIN_VARIANCE) & np.isfinite(variance_G)
    own_N = table.get(("term", TRAINER))
    sums: Sums = defaultdict(dict)
    for (kind, name), column_N in table.items():
        if kind == "term":
            covariances = average(centre(column_N) * advantage_N)[teaches_G]
            sums[name]["covariance"] = float(covariances.sum())
            sums[name]["share"] = float((covariances / variance_G[teaches_G]).sum())
        elif kind == "rank" and own_N is not None:
            sums[name] |= _count_pairs(group_N, own_N, column_N)
    return dict(sums)


def add_sums(parts: Iterable[Sums | None]) -> Sums:
    total: Sums = {}
    for part in filter(None, parts):
        for name, sums in part.items():
            known = total.setdefault(name, {})
            for statistic, value in sums.items():
                known[statistic] = known.get(statistic, 0) + value
    return total


def compute_effects(sums: Sums) -> Effects:
    """Return the figures of each reward, without those that are undefined.

    `influence` is for advantages that are divided by their group's deviation, as in GRPO, and
    `centred_influence` for those that are not. The others are `agreement` over `n_pairs`, `clipped`
    among `n_values`, and `n_substituted`.
    """
    whole = sums.get(SUM, {})  # Its share is 1 in every group, and its covariance the variance.
    effects = {}
    for name, own in sums.items():
        ratios = {
            "influence": (own.get("share"), whole.get("share")),
            "centred_influence": (own.get("covariance"), whole.get("covariance")),
            "agreement": (own.get("n_alike"), own.get("n_pairs")),
            "clipped": (own.get("n_clipped"), own.get("n_values")),
        }
        figures: dict[str, float] = {
            key: own[key] for key in own if key in ("n_pairs", "n_values", "n_substituted")
        }
        for figure, (part, total) in ratios.items():
            if total and part is not None and math.isfinite(part / total):
                figures[figure] = part / total
        if figures and name != SUM:
            effects[name] = figures
    return effects


def has_trainer_reward(effects: Effects) -> bool:
    return "n_pairs" in effects.get(TOTAL, {})


def list_unrivalled(effects: Effects) -> list[str]:
    """Return the rewards whose influence is 1 only because no other term is known."""
    if has_trainer_reward(effects):
        return []
    terms = [name for name in effects if name != TOTAL and "influence" in effects[name]]
    return [TOTAL, *terms] if len(terms) == 1 else [TOTAL]


def _join_by_group(tables: Sequence[Table]) -> Table:
    """Return one table in which the members of a group are adjacent."""
    tables = [table for table in tables if count_rows(table)]
    joined = {}
    for key in dict.fromkeys(key for table in tables for key in table):
        parts = [t[key] if key in t else np.full(count_rows(t), math.nan) for t in tables]
        joined[key] = np.concatenate(parts)
    order_N = np.argsort(joined[_GROUP], kind="stable")
    return {key: column_N[order_N] for key, column_N in joined.items()}


def _count_pairs(group_N: npt.NDArray[Any], own_N: Column, rank_N: Column) -> dict[str, float]:
    n_pairs = 0
    n_alike = 0.0
    for distance in range(1, MAX_PAIR_DISTANCE + 1):
        is_pair = group_N[distance:] == group_N[:-distance]
        if not is_pair.any():
            break
        own_gap = own_N[distance:] - own_N[:-distance]
        gap = rank_N[distance:] - rank_N[:-distance]
        counts = is_pair & (np.abs(own_gap) > 0) & ~np.isnan(gap)
        signs = np.sign(own_gap[counts]) * np.sign(gap[counts])
        n_pairs += len(signs)
        n_alike += float((signs + 1).sum()) / 2
    return {"n_pairs": n_pairs, "n_alike": n_alike}
