"""Repeats the reward functions of a recording, with the values that the trainer gave them."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from functools import cache
from typing import Any, NamedTuple

from cluster.data.serialized import deserialize
from cluster.data.trainer_values import add_trainer_values
from cluster.errors import IncompleteInput, RewardError
from cluster.offline.plurals import format_count
from cluster.offline.rescoring import is_unchanged
from cluster.types import Score


class Recorded(NamedTuple):
    """What a recording holds about one response. `values` is None if they were not recorded."""

    fields: Mapping[str, Any]
    values: Mapping[str, Any] | None
    components: Mapping[str, Any]


def read_recorded(row: Mapping[str, Any], n: int, given: Mapping[str, Any]) -> list[Recorded]:
    """Describe each of a row's `n` responses. The fields in `given` replace recorded ones."""

    def read(name: str) -> list[Mapping[str, Any] | None]:
        cells = deserialize(row.get(name)) if "run" in row else None
        if not (isinstance(cells, list) and len(cells) == n):
            return [None] * n
        return [each if isinstance(each, Mapping) else None for each in cells]

    columns = read("fields"), read("trainer_values"), read("reward_components")
    return [
        Recorded(
            {**(fields or {}), **given},
            values and {name: values[name] for name in values if name not in given},
            components or {},
        )
        for fields, values, components in zip(*columns, strict=True)
    ]


class RecordedFunctions:
    """Sends recorded values to a service, and compares its functions' results with the recording.

    Args:
        fetch_inputs: Returns which of a trainer's values each function needs, by its `source`.
    """

    def __init__(self, fetch_inputs: Callable[[], Mapping[str, Collection[str]]]) -> None:
        self._get_inputs = cache(fetch_inputs)
        self._n_different: Counter[str] = Counter()

    def build_fields(self, recorded: Recorded) -> Mapping[str, Any]:
        """Return the fields to send with a response."""
        if recorded.values and any(self._get_inputs().values()):
            return add_trainer_values(recorded.fields, recorded.values)
        return recorded.fields

    def check(self, recorded: Recorded, result: Score | RewardError) -> Score | RewardError:
        """Return `result`, or an error if derived inputs have changed a function's reward."""
        for name, now in result.components.items() if isinstance(result, Score) else ():
            then = recorded.components.get(name)
            if not (isinstance(then, Mapping) and now.source.startswith("call ")):
                continue
            value = then.get("value")
            if then.get("source") != now.source or value is None or is_unchanged(value, now.value):
                continue
            if recorded.values is None and self._get_inputs().get(now.source):
                return IncompleteInput(
                    f"the reward {name!r} cannot be repeated: it gave {value} and now gives "
                    f"{now.value}, and the row lacks the `trainer_values` that its function got, "
                    "because they were too large or an earlier release recorded it. Record the run "
                    "again, or rescore with a service that lacks this function"
                )
            self._n_different[name] += 1
        return result

    def describe_differences(self) -> list[str]:
        """Return a line for each function that gave other rewards for its recorded inputs."""
        return [
            f"The function of the reward {name!r} gave {format_count(n, 'response')} another "
            "reward than in the recording: its code, settings or group have changed, or it is not "
            "deterministic."
            for name, n in self._n_different.items()
        ]
