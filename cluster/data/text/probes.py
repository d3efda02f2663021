"""Probe chats, whose renderings show where a chat template writes each part of a conversation.

Every string in a probe is a unique placeholder. `split_rendering` cuts a rendering at these, which
leaves the template's own text between *slots*. A slot's kind says what it holds:

    system, user, assistant, reasoning, result    the text of a message
    name, id, arguments, key, string, value       a tool call, with its arguments as JSON or by key
    tool, function                                a tool definition as JSON, with or without wrapper
    toolname, about, param, detail                a definition in the template's own notation,
    type, item, enum                              the type of one of its parameters,
    default, preset                               and its default as a value or as text
    date                                          today's date

A kind ends with `ESCAPED` if the template writes the text as a JSON or Python string, and starts
with `ECHO` if the template has written the same value before.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import count, product
from typing import Any

from cluster.types import ChatWithTools

ESCAPED = ":escaped"
ECHO = "echo:"
DATE = "1987-06-15"
"""Stands for today. It is a real date, because some templates calculate yesterday's from it."""
_PLACEHOLDER = re.compile(r"Zq([a-z]+)\d{3}(?:(\\\\?)b)?qZ|739[12]\d{3}|(1987-06-\d\d)")
_TYPE_WORD = re.compile(r"(?i)\b(?:(boolean)|number)\b")
"""Templates translate types, so real ones stand in: `boolean`, and `number` for array items."""
_TYPE_DISTANCE = 60
"""The maximum number of characters between a parameter's name or description and its type."""

_PLAIN_TURNS = ("U", "SU", "UA", "UAU", "UR", "URU", "UU", "UASU")
_ARGUMENTS = ((), ("string", "value"), ("value", "string"))
_PARAMETERS = ("described", "bare", "enum", "array", "default", "preset", "enum preset")


class Probes:
    """Builds probe chats. No two placeholders of a chat are equal."""

    def __init__(self) -> None:
        self._numbers = count(1)

    def chat(self, turns: str, arguments: tuple[str, ...] = ("string",)) -> ChatWithTools:
        """Return a chat with one message per letter of `turns`.

        The letters are S (system), U (user), A (assistant), R (assistant with reasoning) and T
        (tool result). C adds a tool call to the assistant message before it, or to a new one.
        `arguments` has the kinds of each call's values.
        """
        self._numbers = count(1)
        messages: list[Any] = []
        unanswered: list[dict[str, Any]] = []
        for letter in turns:
            if letter == "C":
                if messages[-1]["role"] != "assistant":
                    messages.append({"role": "assistant", "content": ""})
                unanswered.append(self._call(arguments))
                messages[-1].setdefault("tool_calls", []).append(unanswered[-1])
            elif letter == "T":
                call = unanswered.pop(0)
                source = {"tool_call_id": call["id"], "name": call["function"]["name"]}
                messages.append({"role": "tool", "content": self._text("result"), **source})
            else:
                role = {"S": "system", "U": "user"}.get(letter, "assistant")
                messages.append({"role": role, "content": self._text(role)})
                if letter == "R":
                    messages[-1]["reasoning_content"] = self._text("reasoning")
        return ChatWithTools(messages)

    def plain_chats(self) -> Iterator[ChatWithTools]:
        """Yield chats without tools."""
        return map(self.chat, _PLAIN_TURNS)

    def chats_with_calls(self) -> Iterator[ChatWithTools]:
        """Yield chats with tool calls and their results."""
        for turns, arguments in product(("UC", "UCT", "UCCTT"), _ARGUMENTS):
            yield self.chat(turns, arguments)
        yield from map(self.chat, ("UAC", "URC", "UCTA", "UCTR", "UCTC", "UCTU", "UACTAU"))
        chat = self.chat("URC")
        chat.messages[-1]["content"] = ""
        yield chat

    def chats_with_definitions(self) -> Iterator[ChatWithTools]:
        """Yield prompts that offer tools."""
        shapes = [(one, other, one) for one, other in product(_PARAMETERS, _PARAMETERS[:2])]
        for turns, shape, n_required in product(("U", "SU"), [(), *shapes], (0, 3)):
            messages = self.chat(turns).messages
            yield ChatWithTools(messages, [self._tool(shape, n_required) for _ in range(2)])

    def tools(self) -> list[dict[str, Any]]:
        """Return the definition of one tool without parameters."""
        return [self._tool((), 0)]

    def _word(self, kind: str) -> str:
        return f"Zq{kind}{next(self._numbers):03}qZ"  # Mistral's call ids have nine characters.

    def _text(self, kind: str) -> str:
        return f"Zq{kind}{next(self._numbers):03}\\bqZ"  # The backslash reveals escaping.

    def _number(self) -> int:
        return 7391000 + next(self._numbers)

    def _call(self, kinds: tuple[str, ...]) -> dict[str, Any]:
        arguments = {
            self._word("key"): self._text(kind) if kind == "string" else self._number()
            for kind in kinds
        }
        function = {"name": self._word("name"), "arguments": arguments}
        return {"id": self._word("id"), "type": "function", "function": function}

    def _tool(self, shape: tuple[str, ...], n_required: int) -> dict[str, Any]:
        properties = {self._word("param"): self._parameter(kind) for kind in shape}
        parameters: dict[str, Any] = {"type": "object", "properties": properties}
        if required := list(properties)[:n_required]:
            parameters["required"] = required
        function = {"name": self._word("toolname"), "description": self._text("about")}
        return {"type": "function", "function": {**function, "parameters": parameters}}

    def _parameter(self, kind: str) -> dict[str, Any]:
        if kind == "bare":
            return {"type": "boolean"}
        schema: dict[str, Any] = {"type": "boolean", "description": self._text("detail")}
        if kind.startswith("enum"):
            schema |= {"type": "string", "enum": [self._word("enum") for _ in range(2)]}
        elif kind == "array":
            schema |= {"type": "array", "items": {"type": "number"}}
        if kind.endswith("preset"):
            schema["default"] = self._text("preset")
        elif kind == "default":
            schema["default"] = self._number() + 1000
        return schema


def split_rendering(text: str) -> tuple[list[tuple[str, str]], str]:
    """Split a rendered probe into (text before a slot, its kind) pairs and the text after them."""
    pairs: list[tuple[str, str]] = []
    seen: set[str] = set()
    position = 0
    for start, end, kind in _find_slots(text):
        if start < position:  # inside a JSON slot
            seen.add(text[start:end])
            continue
        if text[start:end] in seen and kind not in ("date", "type", "item"):
            kind = ECHO + kind
        seen.add(text[start:end])
        pairs.append((text[position:start], kind))
        position = end
    return pairs, text[position:]


def _find_slots(text: str) -> list[tuple[int, int, str]]:
    """Return the start, end and kind of each slot, in order."""
    slots = []
    matches = list(_PLACEHOLDER.finditer(text))
    for match, following in zip(matches, [*matches[1:], None], strict=False):
        kind = match[1] or ("date" if match[3] else "value" if match[0][3] == "1" else "default")
        slots.append((*match.span(), kind + ESCAPED * (match[2] == "\\\\")))
        if kind in ("param", "detail"):
            limit = min(following.start() if following else len(text), match.end() + _TYPE_DISTANCE)
            if word := _TYPE_WORD.search(text, match.end(), limit):
                slots.append((*word.span(), "type" if word[1] else "item"))
    return sorted([*_find_json_slots(text), *slots], key=lambda slot: slot[0])


def _find_json_slots(text: str) -> Iterator[tuple[int, int, str]]:
    decoder = json.JSONDecoder()
    end = 0
    for brace in re.finditer(r'\{\s*"', text):
        if brace.start() < end:
            continue
        try:
            value, stop = decoder.raw_decode(text, brace.start())
        except ValueError:
            continue
        if kind := _classify_object(value):
            end = stop
            yield brace.start(), end, kind


def _classify_object(value: dict[str, Any]) -> str | None:
    if isinstance(value.get("function"), dict) and _classify_object(value["function"]):
        return "tool"
    if str(value.get("name")).startswith("Zqtoolname") and "parameters" in value:
        return "function"
    return "arguments" if all(key.startswith("Zqkey") for key in value) else None
