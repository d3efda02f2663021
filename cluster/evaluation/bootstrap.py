"""Bootstrap confidence intervals of scores and their paired differences.

Items are resampled with replacement within each stratum, so every resample has the published
mixture. Models are compared on the same draws. The intervals are percentile intervals (Efron 1979),
paired as in Koehn 2004.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from cluster.evaluation.style_bias import Bin as Bin  # Earlier releases defined these two here.
from cluster.evaluation.style_bias import StyleReport as StyleReport
from cluster.evaluation.suite import Stratum

RESAMPLES = 2000
LEVEL = 0.95
_CHUNK = 4_000_000
"""Maximum number of resampling counts held in memory."""

Array = npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Interval:
    """The bounds of a confidence interval at `LEVEL`."""

    low: float
    high: float


@dataclass(frozen=True, slots=True)
class Comparison:
    """A comparison of models `a` and `b` on their `n` common units.

    Attributes:
        difference: The score of `a` minus the score of `b`.
        p_better: Fraction of resamples in which `a` is better. Ties count half.
    """

    a: str
    b: str
    n: int
    difference: float
    interval: Interval
    p_better: float


def interval(strata: Sequence[Stratum], seed: int, resamples: int = RESAMPLES) -> Interval | None:
    """Return the confidence interval of one model's score, or None if no item counts."""
    drawn = _resample_scores([strata], seed, resamples)
    return None if drawn is None else _percentile_interval(drawn[0])


def compare(
    a: tuple[str, Sequence[Stratum]],
    b: tuple[str, Sequence[Stratum]],
    seed: int,
    resamples: int = RESAMPLES,
) -> Comparison | None:
    """Compare two models by a paired bootstrap over the units (resampled items) that both scored.

    Returns None if they have no unit in common.
    """
    shared_a, shared_b = common(a[1], b[1])
    drawn = _resample_scores([shared_a, shared_b], seed, resamples)
    if drawn is None:
        return None
    difference = drawn[0] - drawn[1]
    better = (difference > 0).mean() + (difference == 0).mean() / 2
    return Comparison(
        a[0],
        b[0],
        sum(len(one.units) for one in shared_a),
        score(shared_a) - score(shared_b),
        _percentile_interval(difference),
        float(better),
    )


def score(strata: Sequence[Stratum]) -> float:
    """Return the weighted mean of the strata's means."""
    total = sum(one.weight for one in strata)
    return sum(one.weight * sum(one.units.values()) / len(one.units) for one in strata) / total


def common(a: Sequence[Stratum], b: Sequence[Stratum]) -> tuple[list[Stratum], list[Stratum]]:
    """Reduce both models' strata to their common units, and drop empty strata."""
    others = {one.name: one for one in b}
    kept: tuple[list[Stratum], list[Stratum]] = ([], [])
    for one in a:
        other = others.get(one.name)
        keys = [key for key in one.units if other and key in other.units]
        if other and keys:
            for side, mine in zip(kept, (one, other), strict=True):
                units = {key: mine.units[key] for key in keys}
                side.append(Stratum(mine.name, mine.weight, units))
    return kept


def _resample_scores(
    models: Sequence[Sequence[Stratum]], seed: int, resamples: int
) -> Array | None:
    """Return scores of shape [models, resamples]. All models must have the same units."""
    if not models[0]:
        return None
    rng = np.random.default_rng(seed)
    drawn = np.zeros((len(models), resamples))
    for parts in zip(*models, strict=True):
        values = np.array([list(one.units.values()) for one in parts]).T
        weight = parts[0].weight / sum(one.weight for one in models[0])
        drawn += weight * _means(values, rng, resamples)
    return drawn


def _means(values: Array, rng: np.random.Generator, resamples: int) -> Array:
    """Resample `values` of shape [units, models], and return means [models, resamples]."""
    n = len(values)
    step = max(1, _CHUNK // n)
    chances = np.full(n, 1 / n)
    sizes = [min(step, resamples - start) for start in range(0, resamples, step)]
    return np.concatenate([rng.multinomial(n, chances, size) @ values / n for size in sizes]).T


def _percentile_interval(drawn: Array) -> Interval:
    tail = 50 * (1 - LEVEL)
    low, high = np.percentile(drawn, [tail, 100 - tail])
    return Interval(float(low), float(high))
