"""Validation of the request fields that several compatible APIs share.

Unlike the native route, these APIs ignore unknown keys, as the servers that they emulate do. Every
validator raises InvalidInput for a malformed value.
"""

from __future__ import annotations

import base64
import struct
from collections.abc import Callable
from typing import Any

from cluster.data.results import catch_invalid
from cluster.errors import EmptyInput, InvalidInput
from cluster.serving.http.dialects.endpoint import Body, Conversations
from cluster.serving.http.json_body import describe_json_type, parse_token_ids
from cluster.types import MAX_PRIORITY, Conversation

TRUNCATION_HINT = "to truncate text on the left, set `engine.truncate: left` on the service"


def get_required(body: Body, *names: str) -> Any:
    """Return the value of the first of `names` that is present and not null."""
    for name in names:
        if body.get(name) is not None:
            return body[name]
    raise InvalidInput(f"`{names[0]}` is required")


def get_model_name(body: Body) -> str:
    """Return the `model` field, or "" if it is not a string."""
    model = body.get("model")
    return model if isinstance(model, str) else ""


def parse_flag(body: Body, *names: str, default: bool) -> bool:
    """Return the first of the boolean fields `names` that is not null, or `default`."""
    for name in names:
        value = body.get(name)
        if value is not None:
            if not isinstance(value, bool):
                raise InvalidInput(
                    f"`{name}` must be true, false or null, not {describe_json_type(value)}"
                )
            return value
    return default


def check_text_field(value: Any, name: str) -> str:
    """Return `value`, the request field `name`, if it is a string that is not blank."""
    if not isinstance(value, str):
        raise InvalidInput(f"`{name}` must be a string, not {describe_json_type(value)}")
    if not value.strip():
        raise EmptyInput(f"`{name}` is empty; send the text to score")
    return value


def parse_texts(value: Any, name: str) -> Conversations:
    """Iterate over a list of strings. An invalid or blank item yields an error in its place."""
    return (catch_invalid(check_text_field, each, name) for each in _require_list(value, name))


def parse_texts_or_ids(value: Any, name: str) -> tuple[Conversations, bool]:
    """Parse a string, a list of strings, a list of token ids or a list of such lists.

    Returns:
        The conversations, and whether the value was a single conversation.
    """
    if isinstance(value, str):
        return [check_text_field(value, name)], True
    items = _require_list(value, name)
    if not items:
        raise EmptyInput(f"`{name}` is empty; send at least one text")
    if isinstance(items[0], int | float):
        return [parse_token_ids(items, name)], True
    parse: Callable[[Any, str], Conversation] = (
        parse_token_ids if isinstance(items[0], list) else check_text_field
    )
    return (catch_invalid(parse, each, name) for each in items), False


def check_messages_field(value: Any, name: str = "messages") -> Conversation:
    """Return `value` if it is a non-empty list of JSON objects, or raise InvalidInput.

    The keys of each message are checked later, during tokenization.
    """
    items = _require_list(value, name)
    if not items or not all(isinstance(each, dict) for each in items):
        raise InvalidInput(f"`{name}` must be a list of at least one message")
    return items


def parse_pairs(first: Any, second: Any, names: tuple[str, str]) -> Conversations:
    """Build (prompt, response) pairs from two strings or two lists of equal length.

    A single prompt is paired with every response.
    """
    prompts = _as_list(first)
    responses = _as_list(second)
    if not prompts or not responses:
        raise InvalidInput(f"`{names[0]}` and `{names[1]}` must each have at least one text")
    if len(prompts) == 1:
        prompts = prompts * len(responses)
    if len(prompts) != len(responses):
        raise InvalidInput(
            f"`{names[0]}` must have one item or as many as `{names[1]}`, got {len(prompts)} and "
            f"{len(responses)}"
        )
    return (
        catch_invalid(_parse_pair, p, r, names) for p, r in zip(prompts, responses, strict=True)
    )


def is_base64_requested(body: Body) -> bool:
    """Return whether `encoding_format` is base64."""
    encoding = body.get("encoding_format") or "float"
    if encoding not in ("float", "base64"):
        raise InvalidInput("`encoding_format` must be float or base64")
    return bool(encoding == "base64")


def encode_vector(value: float, as_base64: bool) -> str | list[float]:
    """Encode a one-element vector as base64 or as a JSON list."""
    return base64.b64encode(struct.pack("<f", value)).decode() if as_base64 else [value]


def parse_priority(body: Body) -> int:
    """Return the `priority` field, clamped to the supported range."""
    value = body.get("priority")
    if value is None:
        return 0
    if type(value) is not int:
        raise InvalidInput(f"`priority` must be an integer, not {describe_json_type(value)}")
    return max(-MAX_PRIORITY, min(MAX_PRIORITY, value))


def _parse_pair(prompt: Any, response: Any, names: tuple[str, str]) -> Conversation:
    checked_prompt = check_text_field(prompt, names[0])
    try:
        return checked_prompt, check_text_field(response, names[1])
    except EmptyInput as error:
        raise error.blame_sample() from None


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _require_list(value: Any, name: str) -> list[Any]:
    if not isinstance(value, list):
        raise InvalidInput(f"`{name}` must be a list, not {describe_json_type(value)}")
    return value
