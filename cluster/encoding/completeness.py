"""Makes sure that a chat template renders every message, tool call and argument of a chat.

Many templates silently skip what they do not know, so that a right and a wrong rollout get the same
reward. Each part of a chat is marked with a unique word, a witness, which must appear in the
rendered text. A part that is missing is converted to a form that the template may know, and if that
fails too, the chat is rejected. Reasoning is exempt, because templates omit it by design.
So are the turns that a template selects on purpose.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

from cluster.data.conversation import normalize_role
from cluster.data.results import catch_invalid
from cluster.data.serialized import load_json
from cluster.encoding.rendering import to_chat_with_tools
from cluster.encoding.template_roles import has_role
from cluster.encoding.tool_calls import has_nameless_call, iter_ordinary_calls
from cluster.errors import InvalidInput
from cluster.types import Chat, ChatWithTools, Message

RESULT_ROLES = ("environment", "ipython", "function", "observation")
"""Other names for the role `tool`."""
CACHED_SHAPES = 1024
"""For how many sequences of roles it is remembered that the template renders all messages."""
_WITNESS = re.compile(r"witness\d+(?=w)")


class _Part(NamedTuple):
    """A part of a chat: the `content`, `calls` or `arguments` of a message, or `tools`."""

    kind: str
    message: int = 0


class Completeness:
    """Adapts chats to one template.

    Args:
        render: Returns the text of a chat, or the template's error.
        source: The template's Jinja source.
        is_chosen: Whether the user or a reward head chose the template instead of the tokenizer's.
    """

    def __init__(
        self, render: Callable[[ChatWithTools], str | InvalidInput], source: str, is_chosen: bool
    ) -> None:
        self._render = render
        self._source = source
        self._is_chosen = is_chosen
        self._renders_roles = lru_cache(CACHED_SHAPES)(self._check_roles)

    def adapt(self, chat: Chat | ChatWithTools) -> Chat | ChatWithTools:
        """Return `chat` in a form of which the template renders every part.

        Raises:
            InvalidInput: There is no such form. It is the sample's fault if the chat would pass
                with ordinary tool calls in place of the assistant's.
        """
        found = self._find_form(chat)
        if not (found is None or isinstance(found, InvalidInput)):
            return found
        if any(map(self.accepts, iter_ordinary_calls(chat))):
            error = found or self._render(to_chat_with_tools(chat))
            if isinstance(error, InvalidInput):
                raise _blame_calls(error)
        if found is None:
            return chat  # Rendering it gives the template's own error.
        raise found

    def accepts(self, chat: Chat | ChatWithTools) -> bool:
        """Return whether the template renders all of `chat`, or of a form that `adapt` finds."""
        found = catch_invalid(self._find_form, chat)
        if found is None or isinstance(found, InvalidInput):
            return False
        return not isinstance(self._render(to_chat_with_tools(found)), InvalidInput)

    def _find_form(self, chat: Chat | ChatWithTools) -> Chat | ChatWithTools | InvalidInput | None:
        """Return a complete form, the error about a missing part, or None for a rejected chat."""
        if not isinstance(chat, ChatWithTools):
            roles = tuple([m["role"] for m in chat if "tool_calls" not in m])
            if len(roles) == len(chat) and self._renders_roles(roles):
                return chat
        full = to_chat_with_tools(chat)
        self._reject_unknown_roles(full.messages)
        adapted = full
        error = None
        while (missing := self._find_missing(adapted)) != []:
            if missing:
                error = error or _build_error(missing[0], full).blame_sample(
                    missing[0].kind == "arguments" and self._renders_arguments
                )
            messages = _convert(list(adapted.messages), missing)
            if messages is None:
                return error
            adapted = replace(adapted, messages=messages)
        return adapted if isinstance(chat, ChatWithTools) else adapted.messages

    @cached_property
    def renders_tools(self) -> bool:
        """Whether the template renders tool definitions."""
        chat = ChatWithTools([{"role": "user", "content": "x"}], [_SAMPLE_TOOL])
        return self._find_missing(chat) == []

    @cached_property
    def _renders_arguments(self) -> bool:
        """Whether an ordinary call's arguments are shown. If not, no sample is to blame."""
        function = {"name": "f", "arguments": {"a": "x"}}
        call = {"id": "abcdef123", "type": "function", "function": function}
        response: Message = {"role": "assistant", "content": "", "tool_calls": [call]}
        return not self._find_missing(ChatWithTools([{"role": "user", "content": "x"}, response]))

    @cached_property
    def _selects_turns(self) -> bool:
        """Whether the template omits turns on purpose, as one that shows only the response does."""
        chat: list[Message] = [
            {"role": "user", "content": "witness0w"},
            {"role": "assistant", "content": "x"},
        ]
        text = "" if self._is_chosen else self._render(ChatWithTools(chat))
        return isinstance(text, str) and "witness0w" not in text

    @cached_property
    def _renders_text_with_calls(self) -> bool:
        """Whether the text of a last message with calls is shown. Earlier ones may be reasoning."""
        call = {"id": "abcdef123", "type": "function", "function": {"name": "f", "arguments": {}}}
        response: Message = {"role": "assistant", "content": "witness0w", "tool_calls": [call]}
        text = self._render(ChatWithTools([{"role": "user", "content": "x"}, response]))
        return isinstance(text, InvalidInput) or "witness0w" in text

    def _check_roles(self, roles: tuple[str, ...]) -> bool:
        messages: list[Message] = [{"role": role, "content": "x"} for role in roles]
        self._reject_unknown_roles(messages)
        return self._find_missing(ChatWithTools(messages)) == []

    def _reject_unknown_roles(self, messages: Chat) -> None:
        """Raise InvalidInput for a nonstandard role, such as `bot`, that the template lacks.

        Most templates would render the name unchanged, and the model would see a role that it was
        not trained on.
        """
        for index, message in enumerate(messages):
            role = message["role"]
            usual = "system" if role == "developer" else normalize_role(role)
            if usual != role and role not in RESULT_ROLES and not has_role(self._source, role):
                raise InvalidInput(
                    f"message {index}: this model's chat template has no role {role!r:.40}; "
                    f"use {usual!r}"
                )

    def _find_missing(self, chat: ChatWithTools) -> list[_Part] | None:
        """Return the parts that the template leaves out, or None if it rejects the chat."""
        parts: dict[str, _Part] = {}

        def witness(kind: str, index: int = 0) -> str:
            word = f"witness{len(parts)}w"
            parts[word] = _Part(kind, index)
            return word

        messages: list[Any] = []
        for index, message in enumerate(chat.messages):
            marked: dict[str, Any] = dict(message)
            if calls := message.get("tool_calls"):
                marked["tool_calls"] = [_mark_call(call, witness, index) for call in calls]
            is_turn = message["role"] in ("system", "user", "assistant")
            is_exempt = (is_turn and self._selects_turns) or (
                calls and self._renders_text_with_calls
            )
            if message["content"].strip() and not is_exempt:
                marked["content"] = f"{message['content']} {witness('content', index)}"
            messages.append(marked)
        tools = [_mark_name(tool, witness("tools")) for tool in chat.tools]
        text = self._render(replace(chat, messages=messages, tools=tools))
        if isinstance(text, InvalidInput):
            # A template that rejects only the marked chat evidently reads the marks.
            return None if isinstance(self._render(chat), InvalidInput) else []
        if has_nameless_call(chat) and isinstance(self._render(chat), InvalidInput):
            return None  # Only the marks have given the call a name.
        found = set(_WITNESS.findall(text))
        return [part for word, part in parts.items() if word[:-1] not in found]


_SAMPLE_TOOL = {
    "type": "function",
    "function": {
        "name": "f",
        "description": "x",
        "parameters": {"type": "object", "properties": {}},
    },
}


def _mark_name(function: Mapping[str, Any], word: str) -> dict[str, Any]:
    if isinstance(inner := function.get("function"), Mapping):
        return {**function, "function": _mark_name(inner, word)}
    return {**function, "name": f"{function.get('name', '')}_{word}"}


def _mark_call(call: Any, witness: Callable[[str, int], str], index: int) -> dict[str, Any]:
    marked = _mark_name(call, witness("calls", index))
    function = marked["function"] if isinstance(marked.get("function"), Mapping) else marked
    arguments = function.get("arguments")
    parsed = _parse_object(arguments)
    if parsed:
        parsed = {**parsed, "witness": witness("arguments", index)}
        function["arguments"] = json.dumps(parsed) if isinstance(arguments, str) else parsed
    elif parsed is None and arguments:
        function["arguments"] = f"{arguments} {witness('arguments', index)}"
    return marked


def _parse_object(arguments: Any) -> Mapping[str, Any] | None:
    try:
        value = load_json(arguments) if isinstance(arguments, str) else arguments
    except ValueError:
        return None
    return value if isinstance(value, Mapping) else None


def _convert(messages: list[Any], missing: list[_Part] | None) -> list[Any] | None:
    """Return `messages` with one kind of part converted, or None if no conversion is left.

    `missing` is None if the template rejects the messages.
    """
    roles = {messages[p.message]["role"] for p in missing or () if p.kind == "content"}
    if missing is None or roles.intersection(RESULT_ROLES):
        return _rename_results(messages)
    if any(part.kind == "arguments" for part in missing):
        return _parse_arguments(messages)
    lost = {part.message for part in missing if part.kind == "content"}
    converted: list[Any] = []
    carried = ""
    for index, message in enumerate(messages):
        following = messages[index + 1]["role"] if index + 1 < len(messages) else None
        if index in lost and message["role"] == "system" and following in ("system", "user"):
            carried += f"{message['content']}\n\n"
        elif index in lost and message.get("tool_calls"):
            converted += [{"role": "assistant", "content": message["content"]}]
            converted += [{**message, "content": ""}]
        else:
            converted.append({**message, "content": carried + message["content"]})
            carried = ""
    return None if converted == messages else converted


def _rename_results(messages: list[Any]) -> list[Any] | None:
    """Make other result roles `tool` after a call, and `user` in a chat without calls."""
    role = "tool" if any(message.get("tool_calls") for message in messages) else "user"
    renamed = [{**m, "role": role} if m["role"] in RESULT_ROLES else m for m in messages]
    return None if renamed == messages else renamed


def _parse_arguments(messages: list[Any]) -> list[Any] | None:
    def parse(call: Any) -> Any:
        function = call.get("function")
        arguments = isinstance(function, Mapping) and _parse_object(function.get("arguments"))
        return {**call, "function": {**function, "arguments": arguments}} if arguments else call

    parsed = [
        {**m, "tool_calls": [*map(parse, m["tool_calls"])]} if m.get("tool_calls") else m
        for m in messages
    ]
    return None if parsed == messages else parsed


def _blame_calls(error: InvalidInput) -> InvalidInput:
    if error.sample_fault:
        return error
    return InvalidInput(
        f"{error.message.rstrip('.!')}. The cause is a malformed tool call, or a turn with more "
        "than one call or with text beside it; give such samples a reward with `if_failed` or "
        "`failed`",
        kind="calls_at_fault",
    ).blame_sample()


def _build_error(part: _Part, chat: ChatWithTools) -> InvalidInput:
    role = chat.messages[min(part.message, len(chat.messages) - 1)]["role"]
    what = "a tool result" if role == "tool" else f"whose role is {role!r:.40}"
    description = {
        "tools": "`tools`",
        "calls": f"the tool calls of message {part.message}",
        "arguments": f"the arguments of a tool call in message {part.message}",
        "content": f"message {part.message}, {what}",
    }[part.kind]
    return InvalidInput(
        f"this model's chat template leaves out {description}, so the reward would ignore that "
        "part; remove it to score the rest of the chat",
        kind="tools_left_out" if part.kind == "tools" else None,
    )
