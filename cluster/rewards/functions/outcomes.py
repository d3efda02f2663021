"""Converts what a reward function returns to a reward."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

from cluster.errors import RewardError, ScoringFailed

MAX_PARTS = 32
"""The most names under which a function reports other numbers. The history's size is quadratic in
them, so later names are ignored."""


class Outcome(float):
    """A function's reward with its details. As a float, it counts as a success of the function.

    Attributes:
        parts: The other numbers that the function returned, by name.
        applies: False if the function declined the sample. The value then has no meaning.
        members: The result of each response, if the function scored a group or a batch.
    """

    parts: Mapping[str, float] = {}
    applies = True
    members: Sequence[float | RewardError] = ()

    @classmethod
    def of(cls, reward: float = 0.0, **details: Any) -> Outcome:
        """Return `reward` with the given attributes."""
        outcome = cls(reward)
        vars(outcome).update(details)
        return outcome


class OutcomeReader:
    """Reads the results of one function.

    Args:
        score_key: The key of the reward in a dict.
        may_decline: Whether None and NaN mean that the function does not apply.
        may_add_details: Whether a tuple starts with the reward.
    """

    def __init__(
        self, score_key: str = "score", may_decline: bool = False, may_add_details: bool = False
    ) -> None:
        self._score_key = score_key
        self._may_decline = may_decline
        self._may_add_details = may_add_details
        self._part_names: set[str] = set()

    def read(self, value: Any) -> float:
        """Return the reward of one response. Raises ScoringFailed."""
        parts = {}
        if isinstance(value, Mapping):
            if self._score_key not in value:
                raise _make_error(f"a dict without the key {self._score_key!r}", "add that key")
            parts = self._select_parts(value)
            value = value[self._score_key]
        elif self._may_add_details and isinstance(value, tuple) and value:
            value = value[0]
        number = _to_number(value)
        if self._may_decline and (value is None or (number is not None and math.isnan(number))):
            return Outcome.of(applies=False)
        return Outcome.of(to_finite(value), parts=parts) if parts else to_finite(value)

    def read_members(self, values: Sequence[Any]) -> Outcome:
        """Return the outcome of a group or a batch, with a reward or an error for each value."""
        return Outcome.of(members=[self._read_member(value) for value in values])

    def _read_member(self, value: Any) -> float | RewardError:
        try:
            return self.read(value)
        except RewardError as error:
            return error

    def _select_parts(self, result: Mapping[Any, Any]) -> dict[str, float]:
        parts = {}
        for key, value in result.items():
            number = _to_number(value)
            if key == self._score_key or number is None or not math.isfinite(number):
                continue
            if len(self._part_names) < MAX_PARTS:
                self._part_names.add(str(key))
            if str(key) in self._part_names:
                parts[str(key)] = number
        return parts


def split_batch(result: Any, n: int) -> list[Any]:
    """Return the value for each of `n` responses. Raises ScoringFailed.

    `result` is a list, an array or a tensor, or OpenRLHF's dict of them.
    """
    if isinstance(result, Mapping) and "rewards" in result:
        others = {"scores": result.get("scores"), **(result.get("extra_logs") or {})}
        columns = {name: _to_list(values) for name, values in others.items()}
        columns = {name: values for name, values in columns.items() if len(values) == n}
        rewards = split_batch(_to_list(result["rewards"]), n)
        return [
            {**{name: values[i] for name, values in columns.items()}, "score": rewards[i]}
            for i in range(n)
        ]
    values = result.tolist() if hasattr(result, "tolist") else result
    remedy = "make it return a list with one reward per response"
    if not isinstance(values, list | tuple):
        raise _make_error(f"a {type(result).__name__} for a batch", remedy)
    if len(values) != n:
        raise _make_error(f"{len(values)} rewards for {n} responses", remedy)
    return list(values)


def to_finite(value: Any) -> float:
    """Convert a function's return value to a finite float, or raise ScoringFailed."""
    number = value if isinstance(value, Outcome) else _to_number(value)
    if number is None or not math.isfinite(number):
        what = repr(value) if isinstance(value, float) else f"a {type(value).__name__}"
        raise _make_error(
            f"{what}, not a finite number", "make it return a finite float for every response"
        )
    return number


def _to_number(value: Any) -> float | None:
    try:
        return None if isinstance(value, str | bytes) else float(value)
    except (TypeError, ValueError, OverflowError, RuntimeError):  # The last is torch's.
        return None


def _to_list(values: Any) -> list[Any]:
    values = values.tolist() if hasattr(values, "tolist") else values
    return list(values) if isinstance(values, list | tuple) else [values]


def _make_error(returned: str, remedy: str) -> RewardError:
    return ScoringFailed(f"the reward function returned {returned}; {remedy}").blame_sample(False)
