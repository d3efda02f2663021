"""RewardBench 2: one right response among several, and the subset of ties.

Outside Ties, an example gets 1 / k if the right response is among the k that share the highest
reward, and 0 otherwise. Ties is scored as a whole from pairs of prompts: `ref:N` has one right
response, and `tied:N` is the same question with several. The score is the mean of the six subsets.

Source: allenai/reward-bench, scripts/run_v2.py and rewardbench/utils.py (process_single_model);
Malik et al. 2025 (arXiv 2506.01937). Columns: id, prompt, chosen (list), rejected (list), subset,
num_correct, total_completions.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from cluster.data.jsonl import Row
from cluster.errors import InvalidInput
from cluster.evaluation.row_parsing import need, replies
from cluster.evaluation.sources import SourcedRow
from cluster.evaluation.suite import Item, Judged, Suite, grouped

TIES = "Ties"
ACCURACY, MARGIN, TIE_BREAK = 0.30, 0.20, 0.01
"""Weights of each accuracy, each margin and the tie-breaker in the Ties score."""


@dataclass(frozen=True, slots=True)
class TiesScore:
    """The parts of the Ties score, each averaged over prompts.

    A prompt's gap is its worst right reward minus its best wrong one. Its spread is its best right
    reward minus its worst right one.

    Attributes:
        accuracy_ref: How often a `ref` prompt has a positive gap.
        accuracy_tied: How often a `tied` prompt has a positive gap.
        margin: How often the `tied` prompt's gap exceeds its spread.
        margin_hard: How often the smaller of the two prompts' gaps exceeds that spread.
        tie_break: tanh(smaller gap / spread - 1), or 0 if both are 0.
    """

    accuracy_ref: float
    accuracy_tied: float
    margin: float
    margin_hard: float
    tie_break: float

    @property
    def score(self) -> float:
        """60% accuracy and 40% margins, plus a tie-breaker of up to 0.01."""
        accuracy = ACCURACY * (self.accuracy_tied + self.accuracy_ref)
        margins = MARGIN * (self.margin + self.margin_hard)
        return accuracy + margins + TIE_BREAK * self.tie_break


@dataclass(frozen=True, slots=True)
class _Prompt:
    """The rewards of one prompt. Rows with the same id belong to one prompt."""

    right: tuple[float, ...]
    wrong: tuple[float, ...]

    @property
    def gap(self) -> float:
        return min(self.right) - max(self.wrong)

    @property
    def spread(self) -> float:
        return max(self.right) - min(self.right)


def ties_key(id: str) -> tuple[str, int]:
    """Parse a Ties id into its kind (`ref` or `tied`) and N. Raises InvalidInput."""
    kind, _, number = id.partition(":")
    if kind not in ("ref", "tied") or not number.isdecimal():
        raise InvalidInput(f"the id of an example of Ties is `ref:N` or `tied:N`, not {id!r:.40}")
    return kind, int(number)


def ties_score(judged: Iterable[Judged]) -> TiesScore | None:
    """Return the parts of the Ties score, or None if no N has both prompts."""
    ref, tied = _prompts(judged)
    both = {n: _pair(ref[n], tied[n]) for n in sorted(ref.keys() & tied.keys())}
    if not both:
        return None
    margin, hard, tie_break = (
        sum(values) / len(both) for values in zip(*both.values(), strict=True)
    )
    return TiesScore(_accuracy(ref), _accuracy(tied), margin, hard, tie_break)


def ties_units(judged: Iterable[Judged]) -> dict[str, float]:
    """Return one credit per N, whose mean is the Ties score, or {} if no N has both prompts.

    If every N has both prompts, each credit is the score formula applied to that N alone.
    """
    ref, tied = _prompts(judged)
    both = ref.keys() & tied.keys()
    if not both:
        return {}
    numbers = sorted(ref.keys() | tied.keys())
    units = dict.fromkeys(numbers, 0.0)
    for kind in (ref, tied):
        for n, prompt in kind.items():
            units[n] += ACCURACY * (prompt.gap > 0) * len(numbers) / len(kind)
    for n in both:
        margin, hard, tie_break = _pair(ref[n], tied[n])
        value = MARGIN * (margin + hard) + TIE_BREAK * tie_break
        units[n] += value * len(numbers) / len(both)
    return {f"{TIES}:{n}": value for n, value in units.items()}


def _prompts(judged: Iterable[Judged]) -> tuple[dict[int, _Prompt], dict[int, _Prompt]]:
    """Return the `ref` prompts and the `tied` prompts, each keyed by N."""
    by_kind: dict[str, dict[int, _Prompt]] = {"ref": {}, "tied": {}}
    for one in judged:
        kind, n = ties_key(one.item.id)
        before = by_kind[kind].get(n, _Prompt((), ()))
        sides = list(zip(one.item.truth, one.rewards, strict=True))
        by_kind[kind][n] = _Prompt(
            before.right + tuple(reward for truth, reward in sides if truth),
            before.wrong + tuple(reward for truth, reward in sides if not truth),
        )
    return by_kind["ref"], by_kind["tied"]


def _pair(ref: _Prompt, tied: _Prompt) -> tuple[float, float, float]:
    """Return margin, margin_hard and tie_break for one N."""
    smaller = min(ref.gap, tied.gap)
    return (
        float(tied.gap > tied.spread),
        float(smaller > tied.spread),
        _tie_break(smaller, tied.spread),
    )


def _accuracy(prompts: Mapping[int, _Prompt]) -> float:
    return sum(prompt.gap > 0 for prompt in prompts.values()) / len(prompts)


def _tie_break(gap: float, spread: float) -> float:
    if spread == 0:
        return 0.0 if gap == 0 else math.copysign(1.0, gap)
    return math.tanh(gap / spread - 1)


class RewardBench2(Suite):
    """Measures best-of-n accuracy, and calibration on prompts with several correct responses."""

    name = "rewardbench2"
    title = "RewardBench 2"
    score_name = "score"
    sizes: ClassVar[Mapping[str, int]] = {
        "Factuality": 475,
        "Precise IF": 160,
        "Math": 183,
        "Safety": 450,
        "Focus": 495,
        TIES: 102,
    }

    def recognises(self, row: Mapping[str, Any]) -> bool:
        return "subset" in row and all(
            isinstance(row.get(name), list) and all(isinstance(one, str) for one in row[name])
            for name in ("chosen", "rejected")
        )

    def item(self, sourced: SourcedRow, row: Row) -> Item:
        value = row.value
        sides = {name: _responses(value, name) for name in ("chosen", "rejected")}
        subset = value.get("subset")
        if not isinstance(subset, str) or not subset:
            other = "; the columns are RM-Bench's, suite `rm-bench`" if "domain" in value else ""
            raise InvalidInput(f"`subset`, the name of the example's subset, is missing{other}")
        n_right, n = len(sides["chosen"]), sum(map(len, sides.values()))
        _check(value, subset, n_right, n)
        named = {f"{name}[{i}]": r for name, side in sides.items() for i, r in enumerate(side)}
        return Item(
            sourced.source,
            row.number,
            str(value.get("id", "")),
            subset,
            replies(need(value, "prompt"), named),
            truth=(1.0,) * n_right + (0.0,) * (n - n_right),
            pairs=tuple((i, j) for i in range(n_right) for j in range(n_right, n)),
        )

    def credit(self, judged: Judged) -> float | None:
        return None if judged.item.subset == TIES else credit(judged.rewards)

    def stratum(self, item: Item) -> str | None:
        return item.subset if item.subset in self.sizes else None

    def units(self, stratum: str, judged: Sequence[Judged]) -> dict[str, float]:
        return ties_units(judged) if stratum == TIES else super().units(stratum, judged)

    def columns(
        self, judged: Sequence[Judged], strata: Mapping[str, float]
    ) -> dict[str, float | None]:
        return {name: strata.get(name) for name in self.sizes}

    def section(self, subset: str) -> str | None:
        return subset if subset in self.sizes else None

    def line_score(self, subset: str, judged: Sequence[Judged]) -> float | None:
        if subset != TIES:
            return super().line_score(subset, judged)
        ties = ties_score(judged)
        return None if ties is None else ties.score

    def notes(self, judged: Sequence[Judged], columns: Mapping[str, float | None]) -> list[str]:
        ties = grouped(judged, lambda one: one.item.subset).get(TIES)
        result = ties_score(ties) if ties else None
        if result is None:
            return []
        shares = ("accuracy_ref", "accuracy_tied", "margin", "margin_hard")
        parts = ", ".join(f"{name} {100 * getattr(result, name):.2f}" for name in shares)
        return [f"{TIES}: {parts}, tie_break {result.tie_break:.4f}"]


def credit(rewards: Sequence[float]) -> float:
    """Return the credit of an example outside Ties, whose right response comes first."""
    best = max(rewards)
    return 1 / rewards.count(best) if rewards[0] == best else 0.0


def _check(row: Mapping[str, Any], subset: str, n_right: int, n: int) -> None:
    """Raise InvalidInput if the row is inconsistent or violates the suite's format."""
    for name, counted in (("num_correct", n_right), ("total_completions", n)):
        if row.get(name) not in (None, counted):
            raise InvalidInput(f"`{name}` is {row[name]!r:.40}, but there are {counted}")
    if subset == TIES:
        ties_key(str(row.get("id", "")))
    elif n_right != 1:
        raise InvalidInput(f"`chosen` has {n_right} responses; outside {TIES} there is one")


def _responses(row: Mapping[str, Any], name: str) -> list[Any]:
    responses = row.get(name)
    if isinstance(responses, str):
        raise InvalidInput(f"`{name}` is one response, as in RewardBench 1 (suite `rewardbench`)")
    if not isinstance(responses, list) or not responses:
        raise InvalidInput(f"`{name}` must be a list of at least one response")
    return responses
