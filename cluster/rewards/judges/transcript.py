"""Writes the turns of a chat as text for a judge's prompt, in one of two layouts.

The plain layout starts each turn with `role: `, which a message can imitate. It stays for the
prompts that earlier releases got right. The tagged layout encloses each turn and each call in tags
that no message can write.
"""

from __future__ import annotations

import html
import json
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from cluster.data.response import Response, remove_earlier_reasoning, split_reasoning
from cluster.rewards.judges.frame import Frame
from cluster.types import Message

Tools = Sequence[Mapping[str, Any]]
_TURN_TAGS = ("turn", "tool_call", "tool_response")
"""The tags of the tagged layout, and the one by which many judges know a tool's result."""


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


def format_response(
    response: Response,
    n_shared: int | None = None,
    find_answer: Callable[[str], str] = lambda text: split_reasoning(text).answer,
) -> str:
    """Return a response's answer and tool calls in the plain layout.

    Any messages after the first `n_shared` come before it, with their roles. `find_answer` removes
    the reasoning from the assistant's turns among them.
    """
    text = _format_turn(response.answer, response.tool_calls)
    own = [] if n_shared is None else response.messages[n_shared:]
    turns = []
    for message in own:
        is_assistant = message["role"] == "assistant"
        content = find_answer(message["content"]) if is_assistant else message["content"]
        turns.append((message["role"], _format_turn(content, message.get("tool_calls", ()))))
    return _join_turns([*turns, ("assistant", text)]) if own else text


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
        return "\n".join([*definitions, *map(self._format_earlier, messages)])

    def format_response(self, response: Response | str, start: int) -> str:
        """Return a response's chat from the message `start` on, or a text as an assistant turn."""
        if isinstance(response, str):
            return self._format_turn("assistant", response)
        turns = [*map(self._format_earlier, response.messages[start:])]
        if not response.is_missing:
            turns.append(self._format_turn("assistant", response.answer, response.tool_calls))
        return "\n".join(turns)

    def _format_earlier(self, message: Message) -> str:
        content = message["content"]
        if message["role"] == "assistant":
            content = remove_earlier_reasoning(content)
        return self._format_turn(message["role"], content, message.get("tool_calls", ()))

    def _format_turn(self, role: str, content: str, tool_calls: Tools = ()) -> str:
        text = _format_turn(content, tool_calls, self._escape)
        return f'<turn role="{self._escape(html.escape(role))}">\n{text}\n</turn>'

    def _escape(self, text: str) -> str:
        escaped: str = self._frame.escape(self._tag_start.sub("&lt;", text))
        return escaped


def _join_turns(turns: Iterable[tuple[str, str]]) -> str:
    return "\n\n".join(f"{role}: {text}" for role, text in turns)


def _format_turn(content: str, tool_calls: Tools, escape: Callable[[str], str] = str) -> str:
    calls = (escape(to_json(call.get("function", call))) for call in tool_calls)
    lines = [escape(content), *(f"<tool_call>{call}</tool_call>" for call in calls)]
    return "\n".join(filter(None, lines))


def to_json(value: Any) -> str:
    """Return JSON that keeps non-ASCII text readable."""
    return json.dumps(value, ensure_ascii=False, default=str)
