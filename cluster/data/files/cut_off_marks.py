"""Finds the responses that a row marks as cut off, as with `finish_reason: length`.

A mark is in a column, in the response itself if that is an object, or in a recording's `fields`.
A column has one value for the whole row, or a list with one for each response.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from cluster.data.cut_off_turn import make_cut_off_turn
from cluster.data.fields import normalize_name
from cluster.data.files.columns import FINISH_REASON, Columns, is_blank
from cluster.data.response import CUT_OFF_REASONS
from cluster.data.serialized import deserialize
from cluster.errors import InvalidInput

_REASONS = (*CUT_OFF_REASONS, "max_tokens", "max_output_tokens", "truncated")
_TRUE = ("true", "1", "1.0")
_REASON_NAMES = ("finish_reason", "finish_reasons", "done_reason")
"""vLLM's `stop_reason` is not among them, because it is null for a response that was cut off."""
_MARKS = {
    **dict.fromkeys(_REASON_NAMES, _REASONS),
    "stop_reason": _REASONS,
    "incomplete_details": _REASONS,
    "status": ("truncated",),
    "is_truncated": _TRUE,
    "truncated": _TRUE,
}
"""The names that hold a mark, each with the values that mean cut off, in lower case."""


def find_cut_off(row: Mapping[str, Any], replies: Sequence[Any], columns: Columns) -> set[int]:
    """Return the indices of the `replies` that are marked as cut off.

    If `columns` has `finish_reason`, the column that it names replaces all other marks.

    Raises:
        InvalidInput: A list has a mark, but another length than `replies`.
    """
    last_turns = [_get_last(deserialize(reply, only_messages=True)) for reply in replies]
    found = {i for i, turn in enumerate(last_turns) if turn == make_cut_off_turn()}
    if (named := columns.get(FINISH_REASON)) is not None:
        cell = row.get(named) if named else None
        return found | _read_column(cell, named, (*_REASONS, *_TRUE), len(replies))
    found.update(i for i, turn in enumerate(last_turns) if _has_mark(turn))
    ignored = {normalize_name(name) for name, source in columns.items() if not source}
    if _states_reason(row):  # It is about the response. `truncated` may be about the prompt.
        ignored.add("truncated")
    for key, cell in row.items():
        name = normalize_name(key)
        if name in ignored:
            continue
        if name in _MARKS:
            found |= _read_column(cell, key, _MARKS[name], len(replies))
        elif name == "fields" and isinstance(fields := deserialize(cell), list):
            found.update(i for i, entry in enumerate(fields) if _has_mark(entry))
    return found


def with_marks(
    fields: Sequence[Mapping[str, Any]], cut_off: Collection[int]
) -> list[Mapping[str, Any]]:
    """Return the fields of a row's responses, each with the `finish_reason` that rules read."""
    marked = []
    for i, own in enumerate(fields):
        given = own.get(FINISH_REASON)
        reason = given
        if isinstance(given, list) and len(given) == len(fields):
            reason = given[i]
        if i in cut_off and reason not in CUT_OFF_REASONS:
            reason = CUT_OFF_REASONS[0]
        marked.append(own if reason is given else {**own, FINISH_REASON: reason})
    return marked


def _states_reason(row: Mapping[str, Any]) -> bool:
    return any(
        normalize_name(key) in _REASON_NAMES and not is_blank(cell) for key, cell in row.items()
    )


def _read_column(cell: Any, key: str, marks: Collection[str], n_responses: int) -> set[int]:
    value = deserialize(cell)
    values = value if isinstance(value, list) else [value] * n_responses
    found = {i for i, each in enumerate(values) if _is_mark(each, marks)}
    if found and n_responses and len(values) != n_responses:
        raise InvalidInput(
            f"`{key}` has {len(values)} values for {n_responses} responses; give one for each "
            f"response, or ignore the column with --columns {key}="
        )
    return found


def _get_last(reply: Any) -> Any:
    return reply[-1] if isinstance(reply, list) and reply else reply


def _has_mark(value: Any) -> bool:
    return isinstance(value, dict) and any(
        _is_mark(value[name], _MARKS[name]) for name in value.keys() & _MARKS.keys()
    )


def _is_mark(value: Any, marks: Collection[str]) -> bool:
    if isinstance(value, dict):  # as SGLang and the Responses API write it
        value = value.get("type") or value.get("reason")
    return str(value).lower() in marks
