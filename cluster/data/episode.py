"""An episode: the part of a chat from its first assistant turn on."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from cluster.data.response import Response, is_tool_use
from cluster.types import Message


def find_episode_start(messages: Sequence[Message]) -> int:
    """Return the position of the first assistant turn, or the number of messages without one."""
    turns = (i for i, message in enumerate(messages) if message["role"] == "assistant")
    return next(turns, len(messages))


def uses_tools(response: Response) -> bool:
    """Return whether the chat has a tool call or a tool's result."""
    return bool(response.tool_calls) or any(map(is_tool_use, response.context))


def join_policy_text(response: Response) -> str:
    """Return the reasoning, text and tool calls of all assistant turns, each on a new line."""
    texts = []
    for turn in _iter_policy_turns(response):
        texts.append(turn.full_text)
        texts.extend(map(_format_call, turn.tool_calls))
    return "\n".join(filter(None, texts))


def _iter_policy_turns(response: Response) -> Iterator[Response]:
    for message in response.messages:
        if message["role"] == "assistant":
            reasoning = message.get("reasoning_content", "")
            calls = message.get("tool_calls", ())
            yield Response([], message["content"], reasoning_content=reasoning, tool_calls=calls)
    yield response


def _format_call(call: Mapping[str, Any]) -> str:
    """Return `name(arguments)`. The id is left out, because the trainer chooses it."""
    function = call.get("function", call)
    if not isinstance(function, Mapping) or "name" not in function:
        return _to_text(function)
    return f"{function['name']}({_to_text(function.get('arguments', {}))})"


def _to_text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)
