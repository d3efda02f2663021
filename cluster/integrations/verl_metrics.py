"""Returns the other numbers of a function in the service, such as `acc`, to verl.

verl's older trainer stops if the samples of a batch have different keys, and they come from several
processes. It therefore gets only the keys that are known before any sample has been scored.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Collection, Mapping
from functools import cache

from cluster.data.trainer_values import ALL_COLUMNS, PROMPT, QUERY, TEXT
from cluster.errors import RewardError
from cluster.integrations.verl_settings import KEEP_VERLS_MANAGER, TOTAL_KEYS
from cluster.types import Component, Score

logger = logging.getLogger(__name__)


class FunctionMetrics:
    """Gives every sample the keys that the service's functions for verl have returned.

    Args:
        required: The keys that verl's algorithm reads.
        are_fixed: Whether only `acc` and `required` may be passed.
    """

    def __init__(self, required: Collection[str] = (), are_fixed: bool = True) -> None:
        self._required = frozenset(required) - TOTAL_KEYS
        self._are_fixed = are_fixed
        self._keys = dict.fromkeys(["acc", *sorted(self._required)])

    def add(
        self,
        values: Mapping[str, float | None],
        result: Score | RewardError,
        inputs: Mapping[str, Collection[str]],
    ) -> dict[str, float | None]:
        """Return `values`, which have the total as `score`, with the functions' numbers.

        `inputs` has what each function of the service needs, by its source.
        """
        sources = {source for source, names in inputs.items() if _is_for_verl(names)}
        if not sources:
            return dict(values)
        ran = {name: one for name, one in result.components.items() if one.source in sources}
        scores = [one.value for one in ran.values()]
        has_failed_earlier = not ran and isinstance(result, RewardError)
        has_failed = None in scores or has_failed_earlier
        acc: float | None
        if has_failed:
            acc = 0.0
        elif len(ran) == 1:
            acc = scores[0]
        else:
            acc = values["score"]
        numbers = {"acc": acc, **_merge_parts(ran)}
        for key in sorted(numbers.keys() - self._keys.keys() - values.keys()):
            if self._are_fixed or key in TOTAL_KEYS:
                _warn_about_dropped(key)
            else:
                self._keys[key] = None
        if has_failed or not ran:
            numbers = {**dict.fromkeys(self._required, 0.0), **numbers}
        # verl leaves None out of its metrics. It reports a required key that no function returns.
        keys = [key for key in self._keys if key in numbers or key not in self._required]
        return {**{key: numbers.get(key) for key in keys}, **values}


def _is_for_verl(names: Collection[str]) -> bool:
    return TEXT in names and {PROMPT, QUERY, ALL_COLUMNS}.isdisjoint(names)


def _merge_parts(functions: Mapping[str, Component]) -> dict[str, float]:
    """Return all numbers. A key that several functions return becomes `NAME.KEY`."""
    counts = Counter(key for one in functions.values() for key in one.parts)
    merged = {}
    for name, function in functions.items():
        for key, value in function.parts.items():
            unique_key = key if counts[key] == 1 else f"{name}.{key}"
            merged[unique_key] = value
    return merged


@cache
def _warn_about_dropped(key: str) -> None:
    logger.warning(
        "A function in the service returns the number %r, which is in the service's history but "
        "cannot be passed to verl. To get all its keys, leave the function in verl, and %s.",
        *(key, KEEP_VERLS_MANAGER),
    )
