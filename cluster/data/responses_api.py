"""Conversion of OpenAI's Responses API format, which NeMo Gym stores, to chat format."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cluster.data.cut_off_turn import make_cut_off_turn
from cluster.data.media import MEDIA_KEYS, PLACES_KEY, lift_media
from cluster.errors import InvalidInput

ITEM_TYPES = ("reasoning", "function_call", "function_call_output")
"""The types of the items that are not messages."""
REQUEST_COLUMN = "responses_create_params"
_SCORED_COLUMNS = ("messages", "conversations", "response", "responses", "completion", "chosen")
_TEXT_KEYS = {"input_text": "text", "output_text": "text", "refusal": "refusal"}


class _Lines(list[Any]):
    """The texts of consecutive reasoning items. Joining each at once would take quadratic time."""


def add_item(messages: list[Any], item: Mapping[str, Any]) -> None:
    """Add an item of one of the `ITEM_TYPES` to `messages`. Raises InvalidInput."""
    if item["type"] == "function_call_output":
        item = lift_media(item, "output")
        result = {"role": "tool", "content": join_text_parts(item.get("output"))}
        media = {key: item[key] for key in (*MEDIA_KEYS, PLACES_KEY) if key in item}
        messages.append(result | {"tool_call_id": item.get("call_id")} | media)
    elif item["type"] == "reasoning":
        parts = item.get("content") or item.get("summary") or []
        if not isinstance(parts, list | tuple):
            raise InvalidInput("the `content` or `summary` of a reasoning item must be a list")
        texts = [part.get("text") for part in parts if isinstance(part, Mapping)]
        if reasoning := "\n".join(text for text in texts if isinstance(text, str)):
            earlier = messages.pop()["reasoning_content"] if awaits_answer(messages) else ""
            lines = earlier if isinstance(earlier, _Lines) else _Lines(filter(None, [earlier]))
            lines.append(reasoning)
            messages.append({"role": "assistant", "reasoning_content": lines})
    else:
        function = {"name": item.get("name"), "arguments": item.get("arguments") or {}}
        add_calls(messages, [{"id": item.get("call_id"), "type": "function", "function": function}])


def end_in_reasoning(messages: list[Any]) -> None:
    """Add the empty response of an output that was cut off in reasoning without any text."""
    last = messages[-1] if messages else None
    if isinstance(last, Mapping) and last.get("role") in ("user", "tool", "system", "developer"):
        messages.append(make_cut_off_turn())


def join_reasoning(messages: list[Any]) -> None:
    """Complete the messages that `add_item` has added to."""
    for message in messages:
        if isinstance(message, dict) and type(message.get("reasoning_content")) is _Lines:
            message["reasoning_content"] = "\n".join(map(str, message["reasoning_content"]))


def add_calls(messages: list[Any], calls: list[dict[str, Any]]) -> None:
    """Add tool calls to the last message if it is the assistant's, or else to a new one.

    That message's list of calls is extended in place.
    """
    turn: dict[str, Any] = {"role": "assistant", "content": ""}
    if messages and isinstance(messages[-1], dict) and messages[-1].get("role") == "assistant":
        turn |= messages.pop()
    earlier = turn.get("tool_calls") or []
    if isinstance(earlier, list):  # Validation names a malformed value.
        earlier += calls
        turn["tool_calls"] = earlier
    messages.append(turn)


def awaits_answer(messages: list[Any]) -> bool:
    """Return whether the last message is the reasoning item of an answer that is still to come."""
    last = messages[-1] if messages else None
    return isinstance(last, dict) and last.keys() == {"role", "reasoning_content"}


def join_text_parts(content: Any) -> Any:
    """Join a list of the API's text parts. Any other content is returned unchanged."""
    if not isinstance(content, list) or not content:
        return content
    keys = [_TEXT_KEYS.get(str(p.get("type"))) if isinstance(p, Mapping) else None for p in content]
    if not any(keys):
        return content
    texts = [part.get(key) if key else None for part, key in zip(content, keys, strict=True)]
    if all(isinstance(text, str) for text in texts):
        return "".join(map(str, texts))
    # Validation then names the part that is not text.
    return [
        {"type": "text", "text": text} if key else part
        for part, key, text in zip(content, keys, texts, strict=True)
    ]


def unpack_row(row: Mapping[str, Any], with_response: bool = True) -> Mapping[str, Any]:
    """Return a row with a request and its response as `messages` and `tools`.

    Without a response, or if `with_response` is false, the input becomes `prompt` instead. Any
    other row is returned unchanged.

    Raises:
        InvalidInput: The request has no input, or the response has no output.
    """
    request = row.get(REQUEST_COLUMN)
    response = row.get("response")
    has_output = isinstance(response, Mapping) and isinstance(response.get("output"), list)
    if not isinstance(request, Mapping):
        if not (has_output and "input" in row):
            return row
        request = row
    elif not isinstance(response, Mapping) and _is_converted(row, with_response):
        return row
    prompt = request.get("input")
    if not isinstance(prompt, str | list):  # An agent may leave it empty and store all as output.
        raise InvalidInput("the request has no `input`; provide the prompt as text or as items")
    items = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
    if instructions := request.get("instructions"):
        items = [{"role": "system", "content": instructions}, *items]
    response = response if with_response else None
    if response is not None:
        output = response.get("output") if isinstance(response, Mapping) else None
        if not output or not isinstance(output, list):
            raise InvalidInput("`response.output` has no items, so there is nothing to score")
        items = [*items, *output]
    # The API's `developer` role is what chat templates call `system`.
    messages = [
        {**item, "role": "system"}
        if isinstance(item, Mapping) and item.get("role") == "developer"
        else item
        for item in items
    ]
    tools = request.get("tools")
    column = "prompt" if response is None else "messages"
    return {column: messages, "tools": [*map(_nest, tools)] if isinstance(tools, list) else tools}


def _is_converted(row: Mapping[str, Any], with_response: bool) -> bool:
    """Return whether a row has another format, and only kept the request's column.

    A `prompt` and an `answer` do not show that, because NeMo Gym's own rows have them too.
    """
    if not with_response:
        return "input" not in row[REQUEST_COLUMN]
    return any(row.get(name) is not None for name in _SCORED_COLUMNS)


def _nest(tool: Any) -> Any:
    if not isinstance(tool, Mapping) or "function" in tool or tool.get("type") != "function":
        return tool
    return {"type": "function", "function": {k: v for k, v in tool.items() if k != "type"}}
