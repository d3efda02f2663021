"""Writes tool use as ordinary text, for a reward model whose template knows no tools."""

from __future__ import annotations

import json
from typing import Any

from cluster.data.media import MEDIA_KEYS, PLACES_KEY, get_places
from cluster.types import Chat, ChatWithTools, Message


def write_tools_as_text(chat: Chat | ChatWithTools) -> list[Message]:
    """Return `chat` with its definitions, calls and results between tags, as Qwen writes them."""
    messages: list[Message] = []
    previous = ""
    for message in chat.messages if isinstance(chat, ChatWithTools) else chat:
        role = message["role"]
        content = message["content"]
        if role == "tool":
            result = _enclose("tool_response", content)
            joined: list[Any] = [messages.pop(), message] if previous == "tool" else [message]
            earlier = "".join(f"{each['content']}\n" for each in joined[:-1])
            messages.append({"role": "user", "content": earlier + result})
            for key in MEDIA_KEYS:
                if sources := [source for each in joined for source in each.get(key, ())]:
                    messages[-1][key] = sources  # type: ignore[literal-required]
            places = [place for each in joined[:-1] for place in get_places(each)]
            places += _shift_places(message, len(f"{earlier}<tool_response>\n"))
            messages[-1] = _with_places(messages[-1], places)
        else:
            calls = [
                _enclose("tool_call", _dump(c["function"])) for c in message.get("tool_calls", ())
            ]
            messages.append({**message, "content": "\n".join(filter(None, [content, *calls]))})
            messages[-1].pop("tool_calls", None)
        previous = role
    if isinstance(chat, ChatWithTools) and chat.tools:
        # Not a new system message, which some templates reject.
        first = messages[0]
        tools = _enclose("tools", "\n".join(map(_dump, chat.tools)))
        parts = (
            (first["content"], tools) if first["role"] == "system" else (tools, first["content"])
        )
        messages[0] = {**first, "content": "\n\n".join(parts)}
        if first["role"] != "system":
            messages[0] = _with_places(messages[0], _shift_places(first, len(f"{tools}\n\n")))
    return messages


def _shift_places(message: Message, n_chars: int) -> list[list[int]]:
    return [[start + n_chars, end + n_chars] for start, end in get_places(message)]


def _with_places(message: Any, places: list[list[int]]) -> Any:
    return {**message, PLACES_KEY: places} if places else message


def _enclose(tag: str, text: str) -> str:
    return f"<{tag}>\n{text}\n</{tag}>"


def _dump(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False)
