"""Assembles the slots of a matched text into messages and tool definitions."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from cluster.data.text.grammar import OPEN, Slot
from cluster.data.text.notation import UNREAD
from cluster.data.text.probes import ECHO, ESCAPED
from cluster.types import ChatWithTools


def assemble(
    slots: Sequence[Slot], earlier: ChatWithTools | None = None, lists_required: bool = True
) -> ChatWithTools:
    """Return the messages and tools that `slots` hold.

    Args:
        slots: A path through a template's grammar.
        earlier: The conversation that the slots continue. It is not part of the result.
        lists_required: Whether the template lists a tool's required parameters. Otherwise it marks
            the optional ones with `?`, as TypeScript does.
    """
    has_tools = any(slot.edge.source in ("tool", "function", "toolname") for slot in slots)
    tools = _assemble_tools(slots, lists_required) if has_tools else []
    earlier = earlier or ChatWithTools([], tools)
    messages = _Messages(earlier)
    for slot in slots:
        messages.add(slot)
    return ChatWithTools(messages.assembled, tools)


class _Messages:
    """Collects messages. Tool results answer the calls in order."""

    def __init__(self, earlier: ChatWithTools) -> None:
        self.assembled: list[Any] = []
        self._tools = earlier.tools
        self._calls: list[Any] = [c for m in earlier.messages for c in m.get("tool_calls", ())]
        self._n_answered = sum(m["role"] == "tool" for m in earlier.messages)
        self._key = self._id = ""

    def add(self, slot: Slot) -> None:
        kind = slot.edge.source.removesuffix(ESCAPED)
        value = slot.value
        if kind in ("system", "user", UNREAD):
            self.assembled.append({"role": "system" if kind == UNREAD else kind, "content": value})
            self._n_answered = len(self._calls)
        elif kind == OPEN:
            self.assembled.append({"role": "assistant", "content": ""})
            self._n_answered = len(self._calls)
        elif kind == "result":
            self._add_result(value)
        elif kind in ("assistant", "reasoning"):
            self._get_response()["content" if kind == "assistant" else "reasoning_content"] = value
        elif kind == "name":
            self._add_call(value)
        elif kind == "key":
            self._key = value
        elif self._calls and kind in ("id", "arguments", "string", "value"):
            self._extend_call(kind, slot)

    def _get_response(self) -> dict[str, Any]:
        if not self.assembled or self.assembled[-1]["role"] != "assistant":
            self.assembled.append({"role": "assistant", "content": ""})
        response: dict[str, Any] = self.assembled[-1]
        return response

    def _add_call(self, name: str) -> None:
        # Most templates omit ids, but some need them to pair a result with its call.
        call = {"id": f"call{len(self._calls):05}", "type": "function"}
        self._calls.append({**call, "function": {"name": name, "arguments": {}}})
        self._get_response().setdefault("tool_calls", []).append(self._calls[-1])

    def _extend_call(self, kind: str, slot: Slot) -> None:
        call = self._calls[-1]
        function = call["function"]
        if kind == "id":
            call["id"] = slot.value
        elif kind == "arguments":
            function["arguments"] = slot.value
        else:
            # Without quotes, only the definition tells the text "7" from the number.
            is_text = kind == "value" and self._is_declared_text(function["name"], self._key)
            function["arguments"][self._key] = slot.text if is_text else slot.value

    def _is_declared_text(self, name: str, key: str) -> bool:
        for tool in self._tools:
            schema: Any = tool.get("function", tool)
            if isinstance(schema, Mapping) and schema.get("name") == name:
                for part in ("parameters", "properties", key, "type"):
                    schema = schema.get(part) if isinstance(schema, Mapping) else None
                return bool(schema == "string")
        return False

    def _add_result(self, content: str) -> None:
        self.assembled.append({"role": "tool", "content": content})
        if self._n_answered < len(self._calls):
            call = self._calls[self._n_answered]
            self.assembled[-1] |= {"tool_call_id": call["id"], "name": call["function"]["name"]}
            self._n_answered += 1


def _assemble_tools(slots: Sequence[Slot], lists_required: bool) -> list[dict[str, Any]]:
    tools: list[dict[str, Any]] = []
    function: dict[str, Any] = {}
    parameter: dict[str, Any] = {}
    is_json = any(slot.edge.source in ("tool", "function") for slot in slots)
    leading = {}  # a description that the template writes before the name
    for slot in slots:
        kind = slot.edge.source.removesuffix(ESCAPED)
        value = slot.value
        if kind == "tool":
            tools.append(value)
        elif kind == "function":
            fields = {name: part for name, part in value.items() if name != "type"}
            tools.append({"type": "function", "function": fields})
        elif kind in ("about", "detail"):
            if slot.edge.target == ("toolname" if kind == "about" else "param") and (
                not lists_required
            ):
                leading = {"description": value}
            else:
                (function if kind == "about" else parameter)["description"] = value
        elif kind == "toolname" and not is_json:
            schema = {"type": "object", "properties": {}}
            function = {"name": value, "description": "", **leading, "parameters": schema}
            tools.append({"type": "function", "function": function})
            leading = {}
        elif kind == "param" and function:
            name = value.removesuffix("?")
            parameter = function["parameters"]["properties"][name] = {"type": "string", **leading}
            leading = {}
            if not lists_required and name == value and not slot.edge.text.startswith("?"):
                function["parameters"].setdefault("required", []).append(name)
        elif kind == f"{ECHO}param" and function:
            function["parameters"].setdefault("required", []).append(value)
        elif kind == "type":
            parameter["type"] = value.lower()
        elif kind == "item":
            parameter |= {"type": "array", "items": {"type": value.lower()}}
        elif kind == "enum":
            parameter.setdefault("enum", []).append(value)
        elif kind in ("default", "preset"):
            parameter["default"] = value
    return tools
