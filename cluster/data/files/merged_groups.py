"""Reads groups of scored responses that span several rows, such as the episodes of one task.

Rows with equal ids form a group, wherever they are, so the whole dataset is held in memory. All
responses of a group follow one prompt. A row with another prompt becomes a `Reject`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import starmap
from pathlib import Path

from cluster.data.conversation import Reader
from cluster.data.files.columns import CONTEXT_COLUMNS, REASONING_COLUMNS, Columns, column
from cluster.data.files.formats import ask_of
from cluster.data.files.groups import (
    Reject,
    Response,
    ResponseGroup,
    build_group,
    check_reward,
    parse_group,
    parse_rows,
    read_rewards,
)
from cluster.data.files.jsonl import Row
from cluster.data.files.scored_columns import find_scored_columns
from cluster.data.files.training_images import place_images
from cluster.data.group_ids import GroupId, count_opening, read_group_id
from cluster.errors import InvalidInput
from cluster.types import ChatWithTools

_IGNORED_COLUMNS = dict.fromkeys((*CONTEXT_COLUMNS, *REASONING_COLUMNS), "")
"""Columns for which scoring rejects a row. A row that has a reward was scored without them."""


@dataclass(frozen=True, slots=True)
class _Part:
    """The responses of one row.

    Attributes:
        is_whole_chat: Whether the row does not say where its prompt ends. The prompt is then
            provisionally the messages before the first assistant turn.
    """

    group: ResponseGroup
    is_whole_chat: bool


def read_merged_groups(
    source: str | Path, groups: str, component: str | None = None, columns: Columns | None = None
) -> Iterator[ResponseGroup | Reject]:
    """Yield a `Reject` for each invalid row, and then the groups in the order of their first rows.

    Args:
        source: The input; see `cluster.data.files.input_files.find_input`.
        groups: The column with each row's group id.
        component: The part of a composite reward to use instead of the total.
        columns: The columns that were scored, for rows that do not record them.
    """
    parts_by_id: dict[GroupId, list[_Part]] = {}

    def collect(row: Row) -> None:
        part = _parse_part(row, component, columns)
        parts = parts_by_id.setdefault(read_group_id(row.value, groups), [])
        first = parts[0].group if parts else part.group
        if difference := _name_difference(first, part.group):
            raise InvalidInput(
                f"the row has the same `{groups}` as line {first.number}, but {difference}; give "
                "each prompt its own group id, or put only the shared messages in `prompt`, and "
                "the rest in `completion`"
            )
        # One copy of its images and tools is held.
        shared = replace(part.group, prompt=first.prompt, tools=first.tools)
        parts.append(replace(part, group=shared))

    yield from filter(None, parse_rows(source, collect))
    yield from starmap(_merge, parts_by_id.items())


def _name_difference(first: ResponseGroup, other: ResponseGroup) -> str:
    if first.prompt != other.prompt:
        return "another prompt"
    if first.tools != other.tools:
        return "other `tools`"
    return "other `chat_template_kwargs`" if first.template_kwargs != other.template_kwargs else ""


def _parse_part(row: Row, component: str | None, columns: Columns | None) -> _Part:
    reward = column(row.value, "reward")
    if isinstance(reward, str):  # a cell of a CSV file
        with suppress(ValueError):
            reward = float(reward)
    named = {**_IGNORED_COLUMNS, **find_scored_columns(row.value, None, columns)}
    if reward is None or (query := ask_of(row.value, named, has_model=True)).keys != ("reward",):
        return _Part(parse_group(row, component, columns), False)
    if query.column != "messages":
        listed = replace(row, value=row.value | {"rewards": [reward]})
        return _Part(parse_group(listed, component, columns, is_single=True), False)
    chat = Reader(vocab_size=None)(query.conversations[0])
    messages = chat.messages if isinstance(chat, ChatWithTools) else chat
    if not isinstance(messages, list) or not any(m["role"] == "assistant" for m in messages[1:]):
        raise InvalidInput("`messages` must be a list of messages with a prompt and a response")
    if component is not None:
        reward = read_rewards(row.value, component)[0]
    start = count_opening(messages)
    placed = place_images(messages, row.folder)
    is_cut_off = 0 in query.parts.get_cut_off()
    response = Response(0, placed[start:], check_reward(reward, 0), is_cut_off=is_cut_off)
    return _Part(build_group(row.number, placed[:start], [response], query.parts), True)


def _merge(group_id: GroupId, parts: list[_Part]) -> ResponseGroup:
    first = parts[0].group
    responses = [
        replace(one, line=p.group.number, group_id=group_id)
        for p in parts
        for one in p.group.responses
    ]
    n_shared = _count_history(responses) if all(part.is_whole_chat for part in parts) else 0
    return replace(
        first,
        prompt=first.prompt + responses[0].messages[:n_shared],
        responses=tuple(replace(one, messages=one.messages[n_shared:]) for one in responses),
    )


def _count_history(responses: list[Response]) -> int:
    """Count the messages that all responses share before the assistant turn where they diverge."""
    n_shared = 0
    for i, turns in enumerate(zip(*(one.messages for one in responses), strict=False)):
        if all(turn["role"] == "assistant" for turn in turns):
            n_shared = i
        if any(turn != turns[0] for turn in turns):
            break
    return n_shared
