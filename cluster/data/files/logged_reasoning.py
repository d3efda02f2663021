"""Restores the tag with which a chat template opened the reasoning, which TRL's log omits.

Without that tag, a response that was cut off in its reasoning would be rated as an answer. A run
has one template, so the responses that do close their reasoning show the tag of all others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from typing import Any, NamedTuple

from cluster.data.files.jsonl import BrokenRow, Row
from cluster.data.files.trainer_logs import find_logged_rollout
from cluster.data.response import ReasoningSplit, split_reasoning
from cluster.data.results import catch_invalid
from cluster.data.serialized import deserialize

N_INSPECTED_ROWS = 1024
MIN_CLOSING_SHARE = 0.05
"""Fewer closing tags than this are the policy's own slips, and say nothing about its template."""


class _Completion(NamedTuple):
    """A logged completion that ends in an assistant's text."""

    key: str
    messages: list[Any]
    split: ReasoningSplit


def restore_opening_tags(rows: Iterator[Row | BrokenRow]) -> Iterator[Row | BrokenRow]:
    """Yield the rows, with the opening tag before each response of a log that lacks it."""
    for row in rows:
        if _read_completion(row) is None:
            yield row
            continue
        first = [row, *islice(rows, N_INSPECTED_ROWS - 1)]
        tag = _find_opening_tag(first)
        for each in chain(first, rows):
            yield _with_tag(each, tag) if tag else each


def _read_completion(row: Row | BrokenRow) -> _Completion | None:
    """Return a log's completion if it is messages. With text, the logged prompt has the tag."""
    if isinstance(row, BrokenRow) or not (log := find_logged_rollout(row.value)):
        return None
    messages = catch_invalid(deserialize, row.value[log.response], True)
    if not (isinstance(messages, list) and messages):
        return None
    last = messages[-1]
    if not isinstance(last, dict) or last.get("role") != "assistant":
        return None
    if last.get("reasoning_content") or not isinstance(last.get("content"), str):
        return None
    return _Completion(log.response, messages, split_reasoning(last["content"]))


def _find_opening_tag(rows: Iterable[Row | BrokenRow]) -> str:
    """Return the tag that the template has written before these responses, or ""."""
    splits = [completion.split for completion in filter(None, map(_read_completion, rows))]
    closed = Counter(split.prefill for split in splits if split.prefill)
    if not closed:
        return ""
    [(tag, n_closed)] = closed.most_common(1)
    n_opened = sum(split.reasoning is not None and not split.prefill for split in splits)
    is_common = n_closed > 1 and n_closed >= MIN_CLOSING_SHARE * len(splits)
    # A policy that usually opens the tag itself has only forgotten it.
    return tag if is_common and n_closed > n_opened else ""


def _with_tag(row: Row | BrokenRow, tag: str) -> Row | BrokenRow:
    completion = _read_completion(row)
    if isinstance(row, BrokenRow) or completion is None:
        return row
    *earlier, last = completion.messages
    if last["content"].lstrip().startswith(tag):
        return row
    restored = last | {"content": tag + last["content"]}
    return Row(row.number, row.value | {completion.key: [*earlier, restored]})
