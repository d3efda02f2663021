"""An episode: the part of a chat from its first assistant turn on."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any

from cluster.data.response import Response
from cluster.types import Message


def list_assistant_turns(response: Response) -> list[int]:
    """Return the positions of the assistant's turns in the whole chat."""
    earlier = [i for i, message in enumerate(response.messages) if message["role"] == "assistant"]
    return earlier if response.is_missing else [*earlier, len(response.messages)]


def uses_tools(response: Response) -> bool:
    """Return whether the chat has a tool call or a tool's result."""
    return bool(response.tool_calls) or any(map(_is_tool_use, response.messages))


def join_policy_text(response: Response) -> str:
    """Return the reasoning, text and tool calls of all assistant turns, each on a new line."""
    texts = []
    for turn in _iter_policy_turns(response):
        texts.append(turn.full_text)
        texts.extend(map(_format_call, turn.tool_calls))
    return "\n".join(filter(None, texts))


def _is_tool_use(message: Message) -> bool:
    # For a model whose template has no tools, hooks send a result as a user's text.
    is_result = message["role"] == "tool" or message["content"].startswith("<tool_response>")
    return is_result or bool(message.get("tool_calls"))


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
