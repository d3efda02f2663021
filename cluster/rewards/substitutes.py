"""Counts the samples that get a substitute instead of a reward, and says what that teaches."""

from __future__ import annotations

from collections import Counter, defaultdict
from typing import NamedTuple

from cluster.data.failures import component_error
from cluster.errors import RewardError, TooLong
from cluster.rewards.effect import TOTAL, Sums
from cluster.types import Score

MAX_SHARE = 0.1
MIN_RESULTS = 8
"""A step has at least this many samples. Fewer are someone's trial of the service."""


class _Advice(NamedTuple):
    cause: str
    lesson: str
    remedy: str


_ADVICE = {
    "n_unfinished": _Advice(
        "Most ended in their reasoning",
        "the run teaches brevity",
        "allow longer responses (TRL: max_completion_length, verl: data.max_response_length, "
        "OpenRLHF: --rollout.max_new_tokens), or set the chat template's enable_thinking to false",
    ),
    "n_overlong": _Advice(
        "Most were too long to rate",
        "the run teaches brevity",
        "set engine.answer_only, raise engine.max_tokens, or use a model with a longer context",
    ),
    "n_other": _Advice(
        "Most failed for what they contain",
        "the run teaches the policy to avoid those failures",
        "fix their cause, which the trainer's log names",
    ),
}


class SubstituteCounts:
    """Counts each reward's results, and its substitutes by their cause."""

    def __init__(self) -> None:
        self._counts: dict[str, Counter[str]] = defaultdict(Counter)

    def add(self, result: Score | RewardError) -> None:
        for name, component in result.components.items():
            is_substituted = component.substitute is not None
            self._count(name, component_error(component) if is_substituted else None)
        if isinstance(result, RewardError) and result.sample_fault:
            self._count(TOTAL, result)
        elif TOTAL not in result.components:
            self._count(TOTAL, None)

    def to_sums(self) -> Sums:
        return {name: dict(counts) for name, counts in self._counts.items()}

    def _count(self, name: str, failure: RewardError | None) -> None:
        counts = self._counts[name]
        counts["n_results"] += 1
        if failure is None:
            return
        if failure.kind == "unfinished_reasoning":
            counts["n_unfinished"] += 1
        elif isinstance(failure, TooLong):
            counts["n_overlong"] += 1
        else:
            counts["n_other"] += 1


def describe_substitutes(sums: Sums, place: str, expected: Sums | None = None) -> str:
    """Return a warning if over a tenth of a reward's results are substitutes, or else "".

    Args:
        sums: The counts of a step or a file.
        place: Its name.
        expected: The counts of a whole step, if this one may be incomplete.
    """
    for name, counts in sums.items():
        n_results = counts.get("n_results", 0)
        n_expected = (expected or {}).get(name, {}).get("n_results", 0)
        n_replaced = sum(counts.get(cause, 0) for cause in _ADVICE)
        if n_results < MIN_RESULTS or n_replaced <= MAX_SHARE * max(n_results, n_expected):
            continue
        advice = _ADVICE[max(_ADVICE, key=lambda each: counts.get(each, 0))]
        outcome = f"got the substitute rewards.{name}.if_failed. {advice.cause}, so"
        if name == TOTAL:  # Only the caller knows what it does with an error.
            outcome = f"got no reward. {advice.cause}. If the trainer gives them a substitute,"
        return (
            f"{n_replaced:,.0f} of {n_results:,.0f} samples in {place} {outcome} "
            f"{advice.lesson}. If you do not want that, {advice.remedy}."
        )
    return ""
