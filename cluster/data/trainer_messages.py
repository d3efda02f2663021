"""Conversion of the message formats of LLaMA-Factory, ms-swift and verl to OpenAI's format."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from typing import Any

from cluster.errors import InvalidInput
from cluster.types import Message

_CALL_ROLES = ("function_call", "tool_call")
_RESULT_ROLES = ("observation", "tool_response")
_ROLE_LINE = re.compile(r"(?:\A|\n|(?<=[^\w\s]))(system|user|assistant|model|tool|ipython)\n\n?")
_ROLE_NAMES = {"model": "assistant", "ipython": "tool"}
_BETWEEN_RESULTS = re.compile(r"</tool_response>\s*<tool_response>")


def convert_messages(messages: Iterable[Any]) -> list[Any]:
    """Convert tool roles and LLaMA-Factory's typed content parts; keep other messages unchanged.

    Raises:
        InvalidInput: A tool call is not a JSON object with a name.
    """
    converted: list[Any] = []
    for message in messages:
        if not isinstance(message, Mapping):
            converted.append(message)
            continue
        role, content = _get_role(message), message.get("content", message.get("value"))
        if role in _CALL_ROLES:
            turn: dict[str, Any] = {"role": "assistant", "content": ""}
            if converted and _get_role(converted[-1]) == "assistant":
                turn = dict(converted.pop())
            turn["tool_calls"] = [*(turn.get("tool_calls") or ()), *_parse_calls(content)]
            converted.append(turn)
        elif role in _RESULT_ROLES:
            converted.append({"role": "tool", "content": content})
        elif isinstance(content, list) and content and all(map(_is_value_part, content)):
            converted.append({**message, **_convert_parts(content)})
        else:
            converted.append(message)
    return converted


def _get_role(message: Any) -> Any:
    return message.get("role", message.get("from")) if isinstance(message, Mapping) else None


def _is_value_part(part: Any) -> bool:
    return (
        isinstance(part, Mapping)
        and part.get("type") in ("text", "reasoning", "tool_call")
        and isinstance(part.get("value"), str)
    )


def _convert_parts(parts: list[Mapping[str, str]]) -> dict[str, Any]:
    def values(kind: str) -> list[str]:
        return [part["value"] for part in parts if part["type"] == kind]

    fields: dict[str, Any] = {"content": "".join(values("text"))}
    if reasoning := values("reasoning"):
        fields["reasoning_content"] = "".join(reasoning)
    if calls := values("tool_call"):
        fields["tool_calls"] = [call for text in calls for call in _parse_calls(text)]
    return fields


def _parse_calls(content: Any) -> list[dict[str, Any]]:
    try:
        value = json.loads(content) if isinstance(content, str) else content
    except (ValueError, RecursionError):
        value = None
    calls = value if isinstance(value, list) else [value]
    if not all(isinstance(call, Mapping) and "name" in call for call in calls):
        raise InvalidInput(
            f'a tool call must be JSON such as {{"name": ..., "arguments": ...}}, '
            f"got {content!r:.60}"
        )
    return [{"type": "function", "function": call} for call in calls]


def split_decoded_turns(text: str) -> list[Message]:
    """Split a chat that was decoded without special tokens, where only the role names remain.

    A role name in a message looks like the start of a turn, so callers must check the result.

    Returns:
        One message per turn, or an empty list if the text does not start with a role name.
    """
    before, *parts = _ROLE_LINE.split(text)
    if before.strip():
        return []
    return [
        Message(role=_ROLE_NAMES.get(role, role), content=content)
        for role, content in zip(parts[::2], parts[1::2], strict=True)
    ]


def roles_alternate(turns: list[Message]) -> bool:
    """Return whether the last turn, and every second one before it, is the assistant's."""
    return all((turn["role"] == "assistant") == (i % 2 == 0) for i, turn in enumerate(turns[::-1]))


def extract_tool_results(turn: Message) -> list[Message]:
    """Convert a user message that holds only `<tool_response>` tags to one tool message per tag.

    Any other message is returned unchanged, in a list.
    """
    match = re.fullmatch(r"(?s)<tool_response>(.*)</tool_response>", turn["content"].strip())
    if turn["role"] != "user" or match is None:
        return [turn]
    return [Message(role="tool", content=text.strip()) for text in _BETWEEN_RESULTS.split(match[1])]
