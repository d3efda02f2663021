"""Parses a JSON request body, and describes JSON values in error messages."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from typing import Any, NoReturn

import numpy as np

from cluster.errors import InvalidInput, TooLong
from cluster.types import TokenIds

FAST_PARSE_BYTES = 2**17
"""A body up to this size parses in milliseconds, whatever it contains."""
MIN_BYTES_PER_VALUE = 16
"""The minimum bytes per JSON object or list in a request body above `FAST_PARSE_BYTES`.

A denser body is rejected, because parsing millions of empty objects would block the process for
seconds. Real requests pass: the shortest chat message has 29 bytes.
"""
JSON_STRING = re.compile(rb'"(?:[^"\\]++|\\.)*+"?', re.DOTALL)


def parse_object(body: bytes) -> dict[str, Any]:
    """Parse a JSON object, and reject duplicate keys at any depth.

    This uses the `json` module, because the faster pydantic-core cannot detect duplicate keys
    (measured on 4.6 MB of chats: 23 ms against 15 ms).

    Raises:
        InvalidInput: The body is not such an object.
        TooLong: The body has so many tiny objects or lists that parsing it would be slow.
    """
    if (
        len(body) > FAST_PARSE_BYTES
        and _has_too_many_values(body)
        and _has_too_many_values(JSON_STRING.sub(b"", body), len(body))
    ):
        raise TooLong(
            "the request body has too many tiny JSON values to parse quickly (more than one object "
            f"or list per {MIN_BYTES_PER_VALUE} bytes); send fewer conversations per request"
        )
    value = _parse(body)
    if not isinstance(value, dict):
        raise InvalidInput(
            f"the request body must be a JSON object, not {describe_json_type(value)}"
        )
    return value


def describe_json_type(value: object) -> str:
    """Return the value's JSON type for an error message, such as "a string" or "an object"."""
    names = {dict: "an object", list: "a list", str: "a string", bool: "a boolean"}
    return "null" if value is None else names.get(type(value), "a number")


def reject_unknown_keys(body: Mapping[str, Any], known: set[str]) -> None:
    """Raise InvalidInput if the body has keys outside `known`."""
    unknown = {key: body[key] for key in body if key not in known}
    if unknown:
        raise InvalidInput(
            f"the request body has unknown {describe_keys(unknown)}; known keys: "
            f"{', '.join(sorted(known))}"
        )


def describe_keys(value: Mapping[str, Any]) -> str:
    """List a JSON object's first 5 keys, shortened and escaped, for use in an error message."""
    keys = [ascii(key if len(key) <= 40 else key[:40] + "...") for key in list(value)[:5]]
    return f"keys {', '.join(keys)}" if keys else "no keys"


def to_integer(value: Any) -> int | None:
    """Return a JSON number without a fractional part, such as 1 or 1.0, as an int; else None."""
    if type(value) is float and value.is_integer():
        return int(value)
    return value if type(value) is int else None


def parse_token_ids(value: Any, name: str) -> TokenIds:
    """Convert a JSON list of token ids to an array. Whether the ids exist is checked later.

    Anything but a non-empty list of integers raises InvalidInput, since numpy would silently turn
    it into an array of strings, or a huge one.
    """
    if not isinstance(value, list) or not value:
        actual = "an empty list" if value == [] else describe_json_type(value)
        raise InvalidInput(f"`{name}` must be a list of at least one integer, not {actual}")
    ids = value if set(map(type, value)) == {int} else [to_integer(each) for each in value]
    if None in ids:
        position = ids.index(None)
        actual = describe_json_type(value[position])
        raise InvalidInput(f"`{name}` must be integers, but position {position} is {actual}")
    try:
        return np.array(ids, np.int64)
    except OverflowError:
        raise InvalidInput(
            f"`{name}` contains a token id that is far outside the vocabulary"
        ) from None


def _has_too_many_values(text: bytes, n_bytes: int = 0) -> bool:
    return (text.count(b"{") + text.count(b"[")) * MIN_BYTES_PER_VALUE > (n_bytes or len(text))


def _parse(body: bytes) -> Any:
    try:
        return json.loads(
            body.decode(), parse_constant=_reject_constant, object_pairs_hook=_reject_duplicates
        )
    except UnicodeDecodeError as error:
        raise InvalidInput(
            f"the request body is not UTF-8: {error.reason} at byte {error.start}"
        ) from None
    except RecursionError:
        raise InvalidInput(
            "the JSON in the request body is nested too deeply; use fewer levels of lists and "
            "objects"
        ) from None
    except ValueError as error:
        raise InvalidInput(f"the request body is not JSON: {error}") from None


def _reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    value = dict(pairs)
    if len(value) < len(pairs):
        seen: set[str] = set()
        duplicate = next(key for key, _ in pairs if key in seen or seen.add(key))  # type: ignore[func-returns-value]
        raise ValueError(f"the key {duplicate[:40]!a} appears twice in one object")
    return value


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a JSON number; send only finite numbers")
