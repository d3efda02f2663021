"""Style bias: a model's accuracy and preferences by response length and Markdown use.

Style bias is measured over all (better, worse) response pairs of a benchmark. The pairs of one data
row share a total weight of 1. A pair with equal rewards counts as ranked incorrectly. Length is the
number of characters in the response. Format is the fraction of its lines that are Markdown: a
heading, list item, table row, quotation, code fence or bold text.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from cluster.evaluation.suite import Judged

_MARKDOWN = re.compile(r"\s*(#{1,6}\s|[-*+]\s|\d+[.)]\s|\||>|```|~~~)|.*\*\*\S")
LENGTH_EDGES = (0.5, 0.8, 1.25, 2.0)
"""Bin edges for the length of the better response divided by that of the worse one."""
LENGTH_BINS = ("under 1/2", "1/2 to 4/5", "about equal", "5/4 to 2", "over 2")
FORMAT_EDGE = 0.05
"""Two responses count as equally formatted if their shares of Markdown differ by at most this."""
FORMAT_BINS = ("less Markdown", "alike", "more Markdown")


@dataclass(frozen=True, slots=True)
class Bin:
    """The accuracy on response pairs with a similar difference in length or format.

    Attributes:
        label: The bin's name in reports.
        n: Number of items in the bin. An item with several pairs counts in proportion.
        accuracy: Fraction of the pairs that are ranked correctly, or None for an empty bin.
    """

    label: str
    n: float
    accuracy: float | None


@dataclass(frozen=True, slots=True)
class StyleReport:
    """A model's accuracy and preferences by response length and Markdown use.

    Attributes:
        by_length: Accuracy by the better response's relative length, from much shorter to much
            longer than the worse response.
        by_format: Accuracy by whether the better response has less, as much, or more Markdown.
        prefers_longer: Among comparisons of unequal length, the fraction in which the longer
            response has the higher reward. Ties count half.
        better_longer: The fraction in which the longer response is the better one, which is what a
            perfect model would prefer.
        prefers_markdown: Like `prefers_longer`, for the response with more Markdown.
        better_markdown: Like `better_longer`, for the response with more Markdown.
    """

    by_length: tuple[Bin, ...]
    by_format: tuple[Bin, ...]
    prefers_longer: float | None
    better_longer: float | None
    prefers_markdown: float | None
    better_markdown: float | None


def markdown_share(text: str) -> float:
    """Return the fraction of nonblank lines that are Markdown, or 0 if there are none."""
    lines = [line for line in text.splitlines() if line.strip()]
    return sum(bool(_MARKDOWN.match(line)) for line in lines) / len(lines) if lines else 0.0


def measure_style_bias(judged: Iterable[Judged]) -> StyleReport:
    """Measure how response length and Markdown use affect a model's ranking of the scored items."""
    rows = np.array([row for one in judged for row in _measure_pairs(one)]).reshape(-1, 4)
    ratio, markdown_gap, gap, weight = rows.T
    lengths = np.digitize(ratio, LENGTH_EDGES)
    formats = np.where(markdown_gap < -FORMAT_EDGE, 0, np.where(markdown_gap > FORMAT_EDGE, 2, 1))
    longer = np.sign(np.log(ratio))
    return StyleReport(
        _build_bins(LENGTH_BINS, lengths, gap, weight),
        _build_bins(FORMAT_BINS, formats, gap, weight),
        *_measure_preference(longer, gap, weight),
        *_measure_preference(formats - 1.0, gap, weight),
    )


def _measure_pairs(judged: Judged) -> list[tuple[float, float, float, float]]:
    """Compare the two responses of each (better, worse) pair in a scored benchmark item.

    Each tuple has the ratio of their lengths, the difference in their fractions of Markdown lines,
    the difference in their rewards, and the pair's weight, which is 1 / the number of pairs.
    """
    candidates = judged.item.candidates
    lengths = [max(1, len(one.text)) for one in candidates]
    shares = [markdown_share(one.text) for one in candidates]
    return [
        (
            lengths[i] / lengths[j],
            shares[i] - shares[j],
            judged.rewards[i] - judged.rewards[j],
            1 / len(judged.item.pairs),
        )
        for i, j in judged.item.pairs
    ]


Floats = npt.NDArray[np.float64]


def _build_bins(
    labels: Sequence[str], bin_indices: npt.NDArray[np.int64], gap: Floats, weight: Floats
) -> tuple[Bin, ...]:
    bins = []
    for place, label in enumerate(labels):
        inside = bin_indices == place
        n = float(weight[inside].sum())
        right = float(weight[inside & (gap > 0)].sum())
        bins.append(Bin(label, n, right / n if n else None))
    return tuple(bins)


def _measure_preference(
    sign: Floats, gap: Floats, weight: Floats
) -> tuple[float | None, float | None]:
    """Return how often the model prefers the longer (or more Markdown-heavy) response of a pair.

    The second value is the same fraction for the ground truth. For each pair, `sign` is 1 if the
    better response is longer (or has more Markdown), -1 if the worse response is, and 0 to ignore
    the pair. `gap` is the better response's reward minus the worse one's.
    """
    differs = weight * (sign != 0)
    total = float(differs.sum())
    if not total:
        return None, None
    preferred = (np.sign(gap) * sign + 1) / 2
    return float(differs @ preferred) / total, float(differs @ (sign > 0)) / total
