"""Evaluation on any file of preference pairs, optionally grouped by a column.

The score is the fraction of pairs whose chosen response has the higher reward. A tie is incorrect.
Rows have `chosen` and `rejected`, and `prompt` unless both are complete conversations. The other
pair formats of `cluster.data.files.formats` work too. With several rejected responses, each is
compared.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from cluster.data.files.columns import Columns
from cluster.data.files.formats import ask_of
from cluster.data.files.image_paths import with_absolute_paths
from cluster.data.files.jsonl import Row
from cluster.data.media import contains_media
from cluster.errors import InvalidInput
from cluster.evaluation.row_parsing import build_pair_item, parse_pair
from cluster.evaluation.sources import SourcedRow, get_file_stem
from cluster.evaluation.suite import Item, Suite


class Pairs(Suite):
    """Generic preference pairs.

    Args:
        by: The column that names each row's subset. By default, each file is a subset.
        columns: Custom column names. See `cluster.data.files.formats`.
    """

    name = "pairs"
    title = "preference pairs"

    def __init__(self, by: str | None = None, columns: Columns | None = None) -> None:
        self.by = by
        self._columns = columns

    def settings(self) -> dict[str, Any]:
        return {"by": self.by} | ({"columns": dict(self._columns)} if self._columns else {})

    def recognises(self, row: Mapping[str, Any]) -> bool:
        try:
            return ask_of(row).is_pair
        except InvalidInput:
            return {"chosen", "rejected"} <= row.keys()

    def item(self, sourced: SourcedRow, row: Row) -> Item:
        if self.by is None:
            subset = get_file_stem(sourced)
        else:
            label = row.value.get(self.by)
            subset = "(none)" if label is None else str(label)
        pair = parse_pair(row.value, self._columns)
        if any(contains_media(side.conversation) for side in pair):
            pair = parse_pair(with_absolute_paths(row, self._columns).value, self._columns)
        return build_pair_item(sourced, row, subset, pair)

    def check_unread(self, row: Row, sent: Sequence[str]) -> None:
        ask_of(row.value, self._columns, has_model=True, sent=sent)
