"""Rewrites the tool calls of a chat that a chat template has rejected."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from cluster.data.serialized import load_json
from cluster.encoding.rendering import to_chat_with_tools
from cluster.types import Chat, ChatWithTools, Message

_ORDINARY = {"function": {"name": "f", "arguments": {"a": "x"}}}


def iter_argument_forms(chat: Chat | ChatWithTools) -> Iterator[ChatWithTools]:
    """Yield `chat` with its calls' arguments in other forms: JSON text or objects.

    Most templates accept only objects, and DeepSeek's accepts only text. Each call first gets the
    form that it does not have. If the forms are mixed, all calls then get the same one.
    """
    full_chat = to_chat_with_tools(chat)
    seen = [full_chat]
    for convert in (_swap_form, _to_object, _to_text):
        with suppress(ValueError):  # The text is not JSON.
            converted = _convert_arguments(full_chat, convert)
            if converted not in seen:
                seen.append(converted)
                yield converted


def iter_ordinary_calls(chat: Chat | ChatWithTools) -> Iterator[ChatWithTools]:
    """Yield `chat` with ordinary calls in place of the assistant's, if it has any.

    The second form has one call per turn, and no text beside it. Ids, types and calls of
    OpenAI's custom tools stay in both, because the trainer chooses them.
    """
    full_chat = to_chat_with_tools(chat)
    if not any(map(_is_call_turn, full_chat.messages)):
        return
    for simplify in (_replace_calls, _keep_one_call):
        messages: list[Any] = [simplify(m) if _is_call_turn(m) else m for m in full_chat.messages]
        yield replace(full_chat, messages=messages)


def has_nameless_call(chat: ChatWithTools) -> bool:
    """Return whether the name of any call is missing, or is not text."""
    calls = [call for message in chat.messages for call in message.get("tool_calls", ())]
    functions = [call.get("function", call) for call in calls]
    return not all(isinstance(f, Mapping) and isinstance(f.get("name"), str) for f in functions)


def _is_call_turn(message: Message) -> bool:
    return message["role"] == "assistant" and bool(message.get("tool_calls"))


def _is_custom(call: Mapping[str, Any]) -> bool:
    return call.get("type") == "custom"


def _replace_calls(message: Message) -> Message:
    return {**message, "tool_calls": [*map(_replace_call, message["tool_calls"])]}


def _replace_call(call: Mapping[str, Any]) -> Mapping[str, Any]:
    return call if _is_custom(call) else {**call, **_ORDINARY}


def _keep_one_call(message: Message) -> Message:
    calls = message["tool_calls"]
    kept = next(filter(_is_custom, calls), calls[0])
    return _replace_calls({**message, "content": "", "tool_calls": [kept]})


def _convert_arguments(chat: ChatWithTools, convert: Callable[[Any], Any]) -> ChatWithTools:
    def convert_call(call: Any) -> Any:
        if isinstance(call.get("function"), Mapping):
            return {**call, "function": convert_call(call["function"])}
        if "arguments" not in call and convert is _swap_form:
            return {**call, "arguments": {}}
        return {**call, "arguments": convert(call.get("arguments", {}))}

    if not any(message.get("tool_calls") for message in chat.messages):
        return chat
    messages: list[Any] = [
        {**m, "tool_calls": [*map(convert_call, m["tool_calls"])]} if m.get("tool_calls") else m
        for m in chat.messages
    ]
    return replace(chat, messages=messages)


def _swap_form(arguments: Any) -> Any:
    return _to_object(arguments) if isinstance(arguments, str) else _to_text(arguments)


def _to_object(arguments: Any) -> Any:
    return load_json(arguments) if isinstance(arguments, str) else arguments


def _to_text(arguments: Any) -> str:
    return arguments if isinstance(arguments, str) else json.dumps(arguments, ensure_ascii=False)
