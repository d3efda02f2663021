"""Health of rewards in training: whether they still tell responses apart, and what explains them.

What is known of a step is sums over its responses. So every process adds up what it sees, sums of
several processes are added in turn, and no response is kept.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import reduce
from operator import add

import numpy as np
import numpy.typing as npt

LENGTH, REPETITION = "@length", "@repetition"
"""Columns for what is measured of the response itself: its characters, and the share of its
sequences of words that are repeated. No reward can have these names."""
KEPT_STEPS = 300
LATE = 3
"""Steps by which an answer may be reported late."""
LEAST_STEPS = 6
"""For a statement about a run."""

Matrix = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Moments:
    """Sums over responses. Shape legend: K names.

    n_KK: responses that have both of a pair.  sum_KK, square_KK: of the first one's values there.
    product_KK: of both.  top_K, n_top_K: the highest value, and how many responses have it.
    """

    names: tuple[str, ...]
    n_KK: Matrix
    sum_KK: Matrix
    square_KK: Matrix
    product_KK: Matrix
    top_K: Matrix
    n_top_K: Matrix

    @classmethod
    def of(cls, columns: Mapping[str, Sequence[float]]) -> Moments:
        """columns: as long as each other, NaN where a response has no value."""
        values = np.array(list(columns.values()), np.float64)
        known = (~np.isnan(values)).astype(np.float64)
        values = np.nan_to_num(values)
        top = np.where(known > 0, values, -np.inf).max(axis=1)
        return cls(
            tuple(columns),
            known @ known.T,
            values @ known.T,
            values**2 @ known.T,
            values @ values.T,
            top,
            ((values == top[:, None]) * known).sum(axis=1),
        )

    def __add__(self, other: Moments) -> Moments:
        names = tuple(dict.fromkeys(self.names + other.names))
        a, b = self._spread(names), other._spread(names)
        top = np.maximum(a.top_K, b.top_K)
        return Moments(
            names,
            a.n_KK + b.n_KK,
            a.sum_KK + b.sum_KK,
            a.square_KK + b.square_KK,
            a.product_KK + b.product_KK,
            top,
            a.n_top_K * (a.top_K == top) + b.n_top_K * (b.top_K == top),
        )

    def _spread(self, names: tuple[str, ...]) -> Moments:
        """With a place for each of `names`."""
        if names == self.names:
            return self
        at = [names.index(name) for name in self.names]
        k = len(names)

        def pairs(found: Matrix) -> Matrix:
            wide = np.zeros((k, k))
            wide[np.ix_(at, at)] = found
            return wide

        top, n_top = np.full(k, -np.inf), np.zeros(k)
        top[at], n_top[at] = self.top_K, self.n_top_K
        return Moments(
            names,
            pairs(self.n_KK),
            pairs(self.sum_KK),
            pairs(self.square_KK),
            pairs(self.product_KK),
            top,
            n_top,
        )

    def n(self, name: str, other: str | None = None) -> float:
        """Responses that have it, and the other one too."""
        i = self.names.index(name)
        return float(self.n_KK[i, i if other is None else self.names.index(other)])

    def mean(self, name: str) -> float:
        i = self.names.index(name)
        return float(self.sum_KK[i, i] / self.n_KK[i, i])

    def covariance(self, a: str, b: str) -> float:
        """Over the responses that have both; 0 without any."""
        i, j = self.names.index(a), self.names.index(b)
        n = self.n_KK[i, j]
        if not n:
            return 0.0
        return float(self.product_KK[i, j] / n - self.sum_KK[i, j] / n * self.sum_KK[j, i] / n)

    def correlations(self) -> Matrix:
        """Pearson's r of each pair; 0 where either does not vary."""
        n = np.maximum(self.n_KK, 1)
        mean, square = self.sum_KK / n, self.square_KK / n
        variance = square - mean**2
        std = np.sqrt(np.where(variance > 1e-12 * square, variance, 0.0))
        spread, together = std * std.T, self.product_KK / n - mean * mean.T
        r: Matrix = np.divide(together, spread, out=np.zeros_like(spread), where=spread > 0)
        return r.clip(-1.0, 1.0)

    def top_share(self, name: str) -> float:
        i = self.names.index(name)
        return float(self.n_top_K[i] / self.n_KK[i, i])


@dataclass(frozen=True, slots=True)
class RewardHealth:
    """One reward in one step.

    std: 0 teaches nothing.  saturated: share of the responses that have the highest value.
    by_length, by_repetition: correlations.  agrees: correlation with each other reward that was
    given to the same responses by the same calls.
    """

    n: int
    mean: float
    std: float
    saturated: float
    by_length: float
    by_repetition: float
    agrees: Mapping[str, float] = field(default_factory=dict, hash=False)


Step = tuple[str, int]
"""A training step, ("step", 12), or a minute since 1970 for calls that name none."""


@dataclass(slots=True)
class Health:
    """Of the latest steps."""

    steps: dict[Step, Moments] = field(default_factory=dict)

    def tell(self, found: Mapping[Step, Moments]) -> None:
        """Add what a process has just seen. A step well before the latest is of a new run, or of
        one that was resumed: what is known from there on is forgotten."""
        for unit, first in sorted(found):
            newest = max((n for of, n in self.steps if of == unit), default=first)
            if first < newest - LATE:
                self.steps = {s: m for s, m in self.steps.items() if s[0] != unit or s[1] < first}
        self.add(found)

    def add(self, found: Mapping[Step, Moments]) -> None:
        """Add what is known elsewhere."""
        for step, moments in found.items():
            known = self.steps.get(step)
            self.steps[step] = moments if known is None else known + moments
        for step in sorted(self.steps, key=lambda step: step[1])[:-KEPT_STEPS]:
            del self.steps[step]

    def latest(self) -> dict[int, Moments]:
        """By step, or by minute if no call has named one."""
        unit = "step" if any(unit == "step" for unit, _ in self.steps) else "minute"
        return {n: self.steps[unit, n] for of, n in sorted(self.steps) if of == unit}


def report(moments: Moments) -> dict[str, RewardHealth]:
    """Of each reward."""
    names = [name for name in moments.names if name not in (LENGTH, REPETITION) and moments.n(name)]
    rows = moments.correlations().tolist()
    found = {}
    for name in names:
        r = dict(zip(moments.names, rows[moments.names.index(name)], strict=True))
        found[name] = RewardHealth(
            n=int(moments.n(name)),
            mean=moments.mean(name),
            std=math.sqrt(max(0.0, moments.covariance(name, name))),
            saturated=moments.top_share(name),
            by_length=r.get(LENGTH, 0.0),
            by_repetition=r.get(REPETITION, 0.0),
            agrees={o: r[o] for o in names if o != name and moments.n(name, o)},
        )
    return found


def remarks(steps: Mapping[int, Moments]) -> list[str]:
    """A sentence for each reward whose rise is explained by longer responses.

    Within a step, the policy is the same and only its responses differ: what a longer one gets more
    there, times how much longer they have become, is the part of the rise that length explains.
    """
    found = []
    if len(steps) < LEAST_STEPS:
        return []
    numbers, third = list(steps), len(steps) // 3
    before = _sum(steps[n] for n in numbers[:third])
    after = _sum(steps[n] for n in numbers[-third:])
    for name in set(before.names) & set(after.names) - {LENGTH, REPETITION}:
        having = [m for m in steps.values() if name in m.names and m.n(name)]
        if not (before.n(name) and after.n(name)):
            continue
        spread = sum(m.n(name) * m.covariance(LENGTH, LENGTH) for m in having)
        together = sum(m.n(name) * m.covariance(name, LENGTH) for m in having)
        rise = after.mean(name) - before.mean(name)
        noise = math.sqrt(max(0.0, before.covariance(name, name)) / before.n(name))
        longer = after.mean(LENGTH) - before.mean(LENGTH)
        explained = together / spread * longer / rise if spread and rise else 0.0
        if rise > 3 * noise and longer > 0 and explained > 0.5:
            found.append(
                f"{name} rose by {rise:.3g}, and longer responses explain {min(1, explained):.0%} "
                f"of it: they grew from {before.mean(LENGTH):,.0f} to {after.mean(LENGTH):,.0f} "
                "characters. Put a length rule beside it."
            )
    return sorted(found)


def _sum(moments: Iterable[Moments]) -> Moments:
    return reduce(add, moments)
