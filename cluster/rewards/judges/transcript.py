"""Writes the turns of a chat as text for a judge's prompt, in one of two layouts.

The plain layout starts each turn with `role: `. The tagged layout encloses each turn and each call
in tags that no message can write. It is for responses of several messages, and for chats in which a
message imitates the plain layout.
"""

from __future__ import annotations

import html
import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from cluster.data.episode import find_episode_start
from cluster.data.response import Response, remove_earlier_reasoning, split_reasoning
from cluster.rewards.judges.frame import Frame
from cluster.types import Message

Tools = Sequence[Mapping[str, Any]]
_TURN_TAGS = ("turn", "tool_call", "tool_response")
"""The tags of the tagged layout, and the one by which many judges know a tool's result."""
_PLAIN_HEADER = re.compile(r"(?im)^[ \t]*+(?:system|user|assistant|tools?):")


def imitates_turn(texts: Iterable[str]) -> bool:
    """Return whether a line of a text would read as the start of a turn in the plain layout."""
    return any(map(_PLAIN_HEADER.search, texts))


def list_episode_texts(messages: Sequence[Message]) -> list[str]:
    """Return the visible texts that the policy wrote or may have influenced."""
    episode = messages[find_episode_start(messages) :]
    return [hide_reasoning(message)["content"] for message in episode]


def format_chat(messages: Sequence[Message], tools: Tools) -> str:
    """Return messages in the plain layout. A lone user message has no role."""
    turns = [("tools", to_json(list(tools)))] if tools else []
    turns += [
        (message["role"], _format_turn(message["content"], message.get("tool_calls", ())))
        for message in messages
    ]
    if len(turns) == 1 and turns[0][0] == "user":
        return turns[0][1]
    return _join_turns(turns)


def format_response(response: Response, n_shared: int | None = None) -> str:
    """Return a response's answer and tool calls in the plain layout.

    If its chat has other messages after the first `n_shared`, they are included, with their roles.
    """
    text = _format_turn(response.answer, response.tool_calls)
    own = [] if n_shared is None else response.context[n_shared:]
    turns = [
        (message["role"], _format_turn(_get_visible_text(message), message.get("tool_calls", ())))
        for message in own
    ]
    if not response.tail:
        turns.append(("assistant", text))
    return _join_turns(turns) if own else text


def hide_reasoning(message: Message) -> Message:
    """Return an earlier turn without inline reasoning. Tags that enclose nothing stay."""
    if message["role"] != "assistant" or not split_reasoning(message["content"]).reasoning:
        return message
    return {**message, "content": remove_earlier_reasoning(message["content"])}


class TaggedLayout:
    """Writes turns without their reasoning. The results are escaped for `frame` already."""

    def __init__(self, frame: Frame) -> None:
        self._frame = frame
        names = [*_TURN_TAGS, *re.findall(r"<[\s/]*([\w:-]+)", "".join(frame.markers))]
        # The bracket that ends a tag is not required, because later text could supply it.
        choices = "|".join(map(re.escape, names))
        self._tag_start = re.compile(rf"(?i)<(?=[\s/]*+(?:{choices})(?![\w-]))")

    def format_chat(self, messages: Sequence[Message], tools: Tools) -> str:
        """Return the definitions of the tools, if any, and then the messages."""
        definitions = [self._format_turn("tools", to_json(list(tools)))] if tools else []
        return "\n".join([*definitions, *map(self._format_message, messages)])

    def format_response(self, response: Response | str, start: int) -> str:
        """Return a response's chat from the message `start` on, or a text as an assistant turn."""
        if isinstance(response, str):
            return self._format_turn("assistant", response)
        turns = [*map(self._format_message, response.context[start:])]
        if not response.tail:
            turns.append(self._format_turn("assistant", response.answer, response.tool_calls))
        return "\n".join(turns)

    def _format_message(self, message: Message) -> str:
        calls = message.get("tool_calls", ())
        return self._format_turn(message["role"], _get_visible_text(message), calls)

    def _format_turn(self, role: str, content: str, tool_calls: Tools = ()) -> str:
        text = _format_turn(content, tool_calls, self._escape)
        return f'<turn role="{self._escape(html.escape(role))}">\n{text}\n</turn>'

    def _escape(self, text: str) -> str:
        escaped: str = self._frame.escape(self._tag_start.sub("&lt;", text))
        return escaped


def _get_visible_text(message: Message) -> str:
    content: str = message["content"]
    return remove_earlier_reasoning(content) if message["role"] == "assistant" else content


def _join_turns(turns: Iterable[tuple[str, str]]) -> str:
    return "\n\n".join(f"{role}: {text}" for role, text in turns)


def _format_turn(content: str, tool_calls: Tools, escape: Callable[[str], str] = str) -> str:
    calls = (escape(to_json(call.get("function", call))) for call in tool_calls)
    lines = [escape(content), *(f"<tool_call>{call}</tool_call>" for call in calls)]
    return "\n".join(filter(None, lines))


def to_json(value: Any) -> str:
    """Return JSON that keeps non-ASCII text readable."""
    return json.dumps(value, ensure_ascii=False, default=str)
