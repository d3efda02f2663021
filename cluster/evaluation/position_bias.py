"""Position bias: how a pairwise judge's verdicts depend on the order of the two responses."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import NamedTuple

from cluster.types import Score


class Orders(NamedTuple):
    """Totals over the pairs of one item that a judge saw in both orders."""

    n_pairs: int
    first_shares: float
    n_consistent: int


@dataclass(frozen=True, slots=True)
class PositionBias:
    """The position bias of one judge.

    Attributes:
        n_pairs: The number of pairs that it saw in both orders.
        first_share: The mean share of a verdict that went to the response shown first. It is 0.5
            without a bias.
        consistency: The fraction of pairs with the same winner, or a tie, in both orders.
    """

    n_pairs: int
    first_share: float
    consistency: float


def count_orders(group: Sequence[Score]) -> dict[str, Orders]:
    """Read the comparisons of a group's responses from each component's `parts`."""
    found = {}
    for name in group[0].components if group else ():
        components = [score.components.get(name) for score in group]
        if any(component is None or component.value is None for component in components):
            continue  # The members are numbered without one that failed.
        parts = [component.parts for component in components if component]
        pairs = [
            (_compute_first_share(parts, i, j), _compute_first_share(parts, j, i))
            for i, j in combinations(range(len(group)), 2)
            if f"first vs {j}" in parts[i] and f"first vs {i}" in parts[j]
        ]
        if pairs:
            n_consistent = sum((a > 0.5, a < 0.5) == (b < 0.5, b > 0.5) for a, b in pairs)
            found[name] = Orders(len(pairs), math.fsum(a + b for a, b in pairs) / 2, n_consistent)
    return found


def _compute_first_share(parts: Sequence[Mapping[str, float]], i: int, j: int) -> float:
    first = parts[i][f"first vs {j}"]
    second = parts[j][f"second vs {i}"]
    if math.isclose(first + second, 1):
        return first
    return (1 + (first > second) - (first < second)) / 2  # two scores instead of a probability


def measure_position_bias(items: Iterable[Mapping[str, Orders]]) -> dict[str, PositionBias]:
    """Return the bias of each judge, by name, over the results of `count_orders`."""
    by_judge: dict[str, list[Orders]] = defaultdict(list)
    for item in items:
        for name, orders in item.items():
            by_judge[name].append(orders)
    totals = {name: map(math.fsum, zip(*rows, strict=True)) for name, rows in by_judge.items()}
    return {
        name: PositionBias(int(n), shares / n, n_consistent / n)
        for name, (n, shares, n_consistent) in totals.items()
    }
