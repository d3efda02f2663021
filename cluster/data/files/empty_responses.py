"""Tells an empty response from a null in a CSV row, where both are an empty cell."""

from __future__ import annotations

from typing import Any

from cluster.data.fields import normalize_name
from cluster.data.files.columns import NAMES
from cluster.data.files.row_fields import (
    MAYBE_REFERENCE,
    RESPONSE_COLUMNS,
    SAMPLE_COLUMNS,
    has_response,
)
from cluster.data.files.scored_columns import read_record
from cluster.data.results import catch_invalid

_MAYBE_ANSWERS = (*MAYBE_REFERENCE, "prediction", "predictions", "predict")
"""Beside a response, these hold a reference or an extracted answer."""
_OTHER_RESPONSES = [name for name in RESPONSE_COLUMNS if name not in _MAYBE_ANSWERS]
_OTHER_RESPONSES += SAMPLE_COLUMNS
_SCORED_FIELDS = ("response", "responses", "chosen", "messages")


def restore_empty_response(row: dict[str, Any]) -> dict[str, Any]:
    """Return `row` with "" as its response, or as one side of its pair, if that cell is empty.

    A table may mix formats, so the cell stays null if the row has its response in another column.
    """
    if None not in row.values():
        return row
    record = catch_invalid(read_record, row)
    entries = record.values() if isinstance(record, dict) else ()
    if any(entry.get(name) for entry in entries for name in _SCORED_FIELDS):
        return row
    keys = {normalize_name(key): key for key in row}
    filled = {name for name, key in keys.items() if row[key] is not None}
    sides = [NAMES["chosen"], NAMES["rejected"]]
    empty_sides = [names for names in sides if filled.isdisjoint(names)]
    chats = (row[keys[name]] for name in filled.intersection(NAMES["messages"]))
    has_chat = any(catch_invalid(has_response, chat) for chat in chats)
    if not empty_sides or has_chat or not filled.isdisjoint(_OTHER_RESPONSES):
        return row
    names = empty_sides[0] if len(empty_sides) == 1 else NAMES["response"]
    key = next((keys[name] for name in names if name in keys), None)
    return row if key is None or row[key] is not None else row | {key: ""}
