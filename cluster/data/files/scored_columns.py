"""The record of which columns earned a row's rewards, if `--columns` named them.

It is a column of the row, so it survives pipes, concatenation and the way into a browser. It has an
entry per reward column, because a row may keep its `rewards` when a later run adds a `reward`:

    "scored_columns": {"rewards": {"responses": "code"}}

If it has an entry of an earlier run, `latest` names the last run's reward column.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cluster.data.files.columns import Columns, column, normalize_name
from cluster.data.serialized import deserialize
from cluster.errors import InvalidInput

RECORD_COLUMN = "scored_columns"
_RESPONSES = frozenset(("response", "responses"))
_KEYS = ("rewards", "reward", "chosen_reward")


def with_record(row: Mapping[str, Any], key: str, columns: Columns | None) -> dict[str, Any]:
    """Return `row` with the record that its reward column `key` was scored from `columns`."""
    earlier = read_record(row)
    if not earlier and not columns:
        return dict(row)
    record: dict[str, Any] = {key: dict(columns)} if columns else {}
    if others := {name: entry for name, entry in earlier.items() if entry and name != key}:
        record |= {**others, "latest": key}
    kept = {name: cell for name, cell in row.items() if name != RECORD_COLUMN}
    return kept | {RECORD_COLUMN: record} if record else kept


def read_record(row: Mapping[str, Any]) -> dict[str, Columns]:
    """Return the named columns of each reward column, the latest first."""
    record = deserialize(column(row, RECORD_COLUMN))
    if not isinstance(record, Mapping):
        return {}
    latest: dict[str, Columns] = {key: {} for key in _KEYS if key == record.get("latest")}
    return latest | {
        # Parquet adds a null for each name that only other rows have.
        key: {name: source for name, source in entry.items() if isinstance(source, str)}
        for key, entry in record.items()
        if key in _KEYS and isinstance(entry, Mapping)
    }


def reject_other_response(row: Mapping[str, Any], key: str, named: Columns) -> None:
    """Raise InvalidInput if `named` gives the rewards in `key` to texts that did not earn them."""
    recorded = read_record(row).get(key, {})
    scored, asked = (each.get("responses") or each.get("response") for each in (recorded, named))
    if asked and scored in row and asked != scored:
        raise InvalidInput(
            f"the row's rewards belong to `{scored}`, not `{asked}`; omit --columns, or score "
            f"`{asked}` first"
        )


def find_scored_columns(row: Mapping[str, Any], key: str | None, named: Columns | None) -> Columns:
    """Return the columns that earned the rewards in `key`, or the latest ones if it is None.

    The caller's `named` columns take precedence over the record.

    Raises:
        InvalidInput: `key` is the user's own column, which may or may not derive from the rewards.
    """
    record = read_record(row)
    has_target = key is not None and row.get(key, column(row, key)) is not None
    key = normalize_name(key) if key else next(iter(record), "")
    key = key.removeprefix("transformed_").removeprefix("other_")
    found = dict(named or {})
    replaced = set(found)
    if any(found.get(name) for name in (*_RESPONSES, "chosen")):
        replaced |= _RESPONSES
    if any(found.get(name) for name in _RESPONSES):
        replaced |= {"chosen", "rejected"}
    scored = [entry[name] for entry in record.values() for name in _RESPONSES & entry.keys()]
    if scored and has_target and key not in _KEYS and replaced.isdisjoint(_RESPONSES):
        raise InvalidInput(
            f"the row's rewards belong to `{scored[0]}`, but it does not say which text `{key}` "
            "belongs to; name that column with --columns response=NAME or responses=NAME"
        )
    for name, source in record.get(key, {}).items():
        if source and source not in row:  # An export may have changed the letter case.
            source = next((k for k in row if normalize_name(k) == normalize_name(source)), source)
        standard = _RESPONSES if name in _RESPONSES else {name}
        was_renamed = source and source not in row and not standard.isdisjoint(row)
        if name not in replaced and not was_renamed:
            found[name] = source
    return found
