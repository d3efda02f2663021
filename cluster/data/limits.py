"""Limits on the nesting, the messages and the tools of one sample.

Templates, serializers and `pickle` recurse into a sample, so one that nests too deeply would fail
its whole call. The checks here do not recurse, and visit a shared prompt only once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import accumulate
from numbers import Number
from typing import Any

from cluster.data.sample import Sample
from cluster.errors import InvalidInput, TooLong
from cluster.types import ChatWithTools

MAX_NESTING = 128
"""The maximum levels of lists and objects in a message, the tools, the template variables or the
`fields` of a sample. pydantic's serializer stops at 255, and Python's stack at about 300."""
MAX_PARSED_NESTING = MAX_NESTING + 16
"""The maximum levels in a request or a row, which wraps its samples in a few of its own."""
MAX_TOOLS = 2048
"""The maximum number of tool definitions in a conversation."""
MAX_MESSAGES = 16384
"""The maximum number of messages in a conversation."""
MAX_VALUES = 300_000
"""The maximum number of JSON values in the messages, the tools or the template variables."""

_SCALARS = frozenset((str, int, float, bool, type(None)))


def is_too_deep(value: Any, limit: int = MAX_NESTING) -> bool:
    """Return whether `value` has more than `limit` levels of lists and objects, or a cycle."""
    return any(depth > limit for depth, _ in enumerate(_count_by_level(value), 1))


def _count_by_level(value: Any) -> Iterator[int]:
    """Yield the number of values in the lists and objects of each level. A cycle never ends."""
    level: Any = (value,)
    # By identity, or a value that contains itself twice would double at every level.
    while containers := {
        id(one): one
        for one in level
        if type(one) not in _SCALARS and isinstance(one, (dict, list, tuple, Mapping))
    }:
        level = []
        for one in containers.values():
            level += one if isinstance(one, (list, tuple)) else one.values()
        yield len(level)


def _exceeds(value: Any, max_depth: int) -> tuple[bool, bool]:
    """Return whether `value` first exceeds `max_depth`, and whether `MAX_VALUES`."""
    for depth, n_values in enumerate(accumulate(_count_by_level(value)), 1):
        if depth > max_depth or n_values > MAX_VALUES:
            return depth > max_depth, depth <= max_depth
    return False, False


def _describe_excess(location: str) -> str:
    return (
        f"there are more than {MAX_VALUES} values in {location}, counting each string, number, "
        "list and object; send only what the chat template renders"
    )


def _check_option(value: Any, location: str) -> None:
    too_deep, too_many = _exceeds(value, MAX_NESTING)
    if too_deep or too_many:
        raise make_nesting_error(location) if too_deep else InvalidInput(_describe_excess(location))


def make_nesting_error(location: str) -> InvalidInput:
    """Return the error for the value at `location`, which exceeds `MAX_NESTING`."""
    return InvalidInput(
        f"{location} is nested too deeply: it has more than {MAX_NESTING} levels of lists and "
        "objects; flatten it, or store the nested part as a string"
    )


def check_nesting(value: Any, location: str) -> None:
    """Raise InvalidInput if `value` exceeds `MAX_NESTING`."""
    if is_too_deep(value):
        raise make_nesting_error(location)


def check_message_limits(messages: Any) -> None:
    """Raise TooLong for too many messages or values, and InvalidInput for a deep message."""
    is_list = isinstance(messages, list | tuple)
    if not is_list or (messages and isinstance(messages[0], Number)):  # Token ids are not limited.
        check_nesting(messages, "the conversation")
        return
    if len(messages) > MAX_MESSAGES:
        raise TooLong(
            f"the conversation has {len(messages)} messages, over the limit of {MAX_MESSAGES}; "
            "send only its last turns"
        )
    too_deep, too_many = _exceeds(messages, MAX_NESTING + 1)
    if too_many:
        raise TooLong(_describe_excess("the messages"))
    if too_deep:
        index, message = next((i, m) for i, m in enumerate(messages) if is_too_deep(m))
        role = message.get("role") if isinstance(message, Mapping) else None
        is_generated = isinstance(role, str) and role == "assistant"
        raise make_nesting_error(f"message {index}").blame_sample(is_generated)


def _check_tools(tools: Any) -> None:
    if isinstance(tools, list | tuple) and len(tools) > MAX_TOOLS:
        raise InvalidInput(
            f"the conversation has {len(tools)} tools, over the limit of {MAX_TOOLS}; send only "
            "the tools that the policy was offered"
        )
    _check_option(tools, "`tools`")


def _check_variables(variables: Any) -> None:
    _check_option(variables, "`template_kwargs`")


def _check_fields(fields: Any) -> None:
    check_nesting(fields, "`fields`")


class LimitChecker:
    """Checks the unvalidated samples of one call. A part that they share is checked once."""

    def __init__(self) -> None:
        self._checked: dict[tuple[int, object], tuple[Any, InvalidInput | None]] = {}

    def find_error(self, sample: Sample) -> InvalidInput | None:
        """Return the error of a sample that exceeds a limit, or None."""
        error = self.find_option_error(sample.options) if sample.options else None
        is_text_reply = sample.form == "pair" and isinstance(sample.body[1], str)
        messages = sample.body[0] if is_text_reply else sample.body
        if error or isinstance(messages, str) or _is_plain(messages):
            return error
        return self._run(check_message_limits, messages)

    def find_fields_error(self, fields: Any) -> InvalidInput | None:
        """Return the error if a sample's `fields` exceed a limit, or None."""
        return self._run(_check_fields, fields) if fields else None

    def find_option_error(self, chat: ChatWithTools) -> InvalidInput | None:
        """Return the error if the chat's tools or template variables exceed a limit, or None."""
        error = self._run(_check_tools, chat.tools)
        return error or self._run(_check_variables, chat.template_kwargs)

    def _run(self, check: Callable[[Any], None], value: Any) -> InvalidInput | None:
        key = id(value), check
        if key not in self._checked:
            # Holding a reference to the value keeps its id from being reused.
            try:
                check(value)
                self._checked[key] = value, None
            except InvalidInput as error:
                self._checked[key] = value, error
        return self._checked[key][1]


def _is_plain(messages: Any) -> bool:
    """Return whether `messages` is a short chat of strings, which is quicker than walking it."""
    if type(messages) is not list or len(messages) > 8:
        return False
    for message in messages:
        if type(message) is not dict or len(message) != 2:
            return False
        if type(message.get("role")) is not str or type(message.get("content")) is not str:
            return False
    return True


def reject_over_limits(
    conversations: Sequence[Any], fields: Sequence[Mapping[str, Any]]
) -> tuple[list[Any], list[Mapping[str, Any]]]:
    """Replace each sample that exceeds a limit with its error, and its `fields` with {}.

    `fields` is empty, or has a mapping for each conversation.
    """
    checker = LimitChecker()
    checked = list(conversations)
    rows = list(fields)
    for i, conversation in enumerate(conversations):
        error = checker.find_fields_error(rows[i] if rows else None)
        if error := error or checker.find_error(Sample.of(conversation)):
            checked[i] = error
            if rows:
                rows[i] = {}
    return checked, rows
