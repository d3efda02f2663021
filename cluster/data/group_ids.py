"""Group ids: which conversations of a scoring call are compared with each other.

The caller's ids decide. A conversation without an id belongs with those that have the same prompt,
which is every message but the last. That separates the episodes of a multi-turn task, and a
conversation that is alone gets an advantage of 0. `check_grouping` reports such groups.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Hashable, Mapping, Sequence
from typing import Any, NamedTuple

from cluster.data.conversation import Reader
from cluster.data.converter import get_reading
from cluster.data.fields import get_named_column, to_builtin
from cluster.data.media import MEDIA_KEYS, has_media, without_places
from cluster.data.results import catch_invalid
from cluster.data.sample import Reading, Sample
from cluster.errors import InvalidInput
from cluster.types import ChatWithTools

GroupId = str | int
Groups = Sequence[GroupId] | None
"""The `groups` option of a call: a string or an integer per conversation, equal within a group."""

_REMEDY = (
    "Pass `groups` with one id per conversation, equal for all rollouts of a task (over HTTP, a "
    "`group` in each item), and send each group in one call"
)
# The warnings name no item, so that Python shows each once and not at every training step.
_ALL_ALONE_WARNING = (
    "every conversation of this call is alone in its group, so the transforms that compare rewards "
    f"give all of them 0. {_REMEDY}"
)
_SOME_ALONE_WARNING = (
    "some conversations are alone in their groups, so the transforms that compare rewards give "
    "them 0, although they may be rollouts of the same task as others: only equal prompts (every "
    f"message but the last) form a group, and token ids and unreadable text never do. {_REMEDY}"
)


def check_group_id(value: Any, name: str) -> GroupId:
    """Return `value` as a string or an integer, or raise an InvalidInput that calls it `name`."""
    value = to_builtin(value)
    if isinstance(value, float) and value.is_integer():  # as tables with empty cells store integers
        return int(value)
    if isinstance(value, bool) or not isinstance(value, str | int):
        actual = "null" if value is None else type(value).__name__
        raise InvalidInput(
            f"{name} must be a group id, which is a string or an integer, not {actual}"
        )
    return value


def check_groups(groups: Any, n: int) -> tuple[GroupId, ...]:
    """Check that `groups` has an id for each of `n` conversations. None becomes ()."""
    if groups is None:
        return ()
    ids = groups.tolist() if hasattr(groups, "tolist") else groups
    if isinstance(ids, str | bytes) or not isinstance(ids, Sequence):
        raise InvalidInput("`groups` must be a list with a string or an integer per conversation")
    if len(ids) != n:
        raise InvalidInput(
            f"`groups` has {len(ids)} ids for {n} conversations; pass one id per conversation"
        )
    return tuple(check_group_id(one, f"`groups[{i}]`") for i, one in enumerate(ids))


def read_group_id(row: Mapping[str, Any], column: str) -> GroupId:
    """Return the id in a row's `column`, which may be a dotted path. Raises InvalidInput."""
    value = to_builtin(get_named_column(row, column))
    if value is None or value == "":
        raise InvalidInput(
            f"the row has no group id in `{column}`; add one, or name another column with --groups"
        )
    return check_group_id(value, f"`{column}`")


def assign_groups(conversations: Sequence[Any], ids: Sequence[GroupId | None] = ()) -> list[int]:
    """Return a number for each conversation, which is equal for the members of a group.

    `ids` is empty, or has an id or None for each conversation.
    """
    numbers: dict[Hashable, int] = {}
    return [
        numbers.setdefault(member.group, len(numbers)) for member in _describe(conversations, ids)
    ]


def check_grouping(
    conversations: Sequence[Any], ids: Sequence[GroupId | None] = (), strict: bool = True
) -> str:
    """Look for conversations that are alone in their group by accident.

    Args:
        conversations: The conversations of a call whose transforms compare rewards within groups.
        ids: Empty, or an id or None for each conversation.
        strict: Whether to raise instead of only returning a warning.

    Returns:
        A warning for the caller, or "" if the groups look intended.

    Raises:
        InvalidInput: Every conversation is alone, although some may be rollouts of one task.
    """
    members = {i: one for i, one in enumerate(_describe(conversations, ids)) if one.is_valid}
    group_sizes = Counter(member.group for member in members.values())
    task_sizes = Counter(member.task for member in members.values())
    alone = [i for i, member in members.items() if group_sizes[member.group] == 1]
    doubtful = [i for i in alone if members[i].task is _UNKNOWN or task_sizes[members[i].task] > 1]
    if len(alone) < len(members):
        return _SOME_ALONE_WARNING if doubtful else ""
    split = [i for i in doubtful if task_sizes[members[i].task] > 1]
    if not (strict and split):
        return _ALL_ALONE_WARNING if members else ""
    task = members[split[0]].task
    first, second, *_ = (i for i in split if members[i].task == task)
    cause = (
        "are token ids or unreadable text, whose prompt is unknown"
        if task is _UNKNOWN
        else "begin alike, but differ before their last message"
    )
    raise InvalidInput(
        "the transforms that compare rewards would give every conversation 0, because each is "
        f"alone in its group: conversations {first} and {second} {cause}. {_REMEDY}"
    )


def count_opening(messages: Sequence[Mapping[str, Any]]) -> int:
    """Return the number of messages before the first assistant turn, not counting the last one."""
    turns = (i for i, message in enumerate(messages) if message["role"] == "assistant")
    return next(turns, len(messages) - 1)


def hash_prompt(messages: Sequence[Mapping[str, Any]], salt: str = "") -> bytes:
    """Return a key that is equal for the rollouts of one prompt, for statistics without ids.

    The prompt ends before the first use of a tool, or else before the last assistant turn.
    """
    turns = [i for i, message in enumerate(messages) if message["role"] == "assistant"]
    end = turns[-1] if turns else len(messages) - 1
    for i, message in enumerate(messages):
        if message.get("tool_calls") or (i and message["role"] == "tool"):
            end = i - (message["role"] == "tool")
            break
    text = "\0".join([salt, *(str(message.get("content")) for message in messages[:end])])
    if has_media(messages[:end]):
        text += repr([message.get(key) for message in messages[:end] for key in MEDIA_KEYS])
    return hashlib.sha256(text.encode(errors="surrogatepass")).digest()[:8]


_UNKNOWN = ("unknown",)
"""The task of token ids, and of text that was not read back into messages."""


class _Member(NamedTuple):
    """The keys of a conversation's group, and of the task that it seems to belong to."""

    group: Hashable
    task: Hashable
    is_valid: bool = True


def _describe(conversations: Sequence[Any], ids: Sequence[GroupId | None]) -> list[_Member]:
    reader = Reader(vocab_size=None)
    known: dict[Hashable, tuple[Reading, _Member]] = {}  # The reading keeps its ids in use.

    def describe(conversation: Any, index: int) -> _Member:
        sample = Sample.of(conversation)
        # A pair's prompt counts as it was sent, because its messages lack the prefill, which can
        # switch reasoning off. So does a text whose template only the service may know.
        reading = None if sample.form == "pair" else get_reading(sample, reader)
        if not isinstance(reading, Reading):
            reading = catch_invalid(lambda: Reading(reader(sample)))
        if isinstance(reading, InvalidInput):
            return _Member(index, index, is_valid=False)
        if not reading.messages:
            return _Member(index, _UNKNOWN)
        chat = reading.chat
        messages = reading.messages
        options = (chat.tools, chat.template_kwargs) if isinstance(chat, ChatWithTools) else ()
        # Responses to one prompt share its objects, which are serialized only for the first.
        key = tuple(id(part) for part in (*messages[:-1], *options) if part)
        if key not in known:
            if has_media(messages):
                messages = [*map(without_places, messages)]
            prompt, task = (
                json.dumps([messages[:end], *(part or None for part in options)], default=str)
                for end in (-1, count_opening(messages))
            )
            known[key] = reading, _Member(prompt, task)
        return known[key][1]

    return [
        describe(conversation, i)
        if not ids or ids[i] is None
        else _Member(("id", ids[i]), ("id", ids[i]))
        for i, conversation in enumerate(conversations)
    ]
