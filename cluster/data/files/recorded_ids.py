"""Recognizes the rows of a recording that have token ids, which commands skip with one notice.

A recording does not name the tokenizer of its ids, so another model's reward would be meaningless.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cluster.errors import InvalidInput

_REASON = "only the recorded model can read them; send text or messages to record text"


def has_recorded_ids(row: Mapping[str, Any]) -> bool:
    """Return whether the service recorded `row`, and some of its responses are token ids."""
    responses = row.get("responses") if "run" in row else None
    return isinstance(responses, list) and any(
        isinstance(one, list) and bool(one) and isinstance(one[0], int | float) for one in responses
    )


def reject_recorded_ids(row: Mapping[str, Any]) -> None:
    """Raise InvalidInput if `row` has recorded token ids."""
    if has_recorded_ids(row):
        raise InvalidInput(f"`responses` has token ids, and {_REASON}")


def describe_skipped(n_rows: int) -> list[str]:
    """Return the notice about skipped rows, or no line if there are none."""
    noun = "row" if n_rows == 1 else "rows"
    return [f"skipped {n_rows:,} {noun} of token ids, because {_REASON}"] if n_rows else []
