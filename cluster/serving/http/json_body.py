"""Parses a JSON request body, and describes JSON values in error messages."""

from __future__ import annotations

import gc
import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any, NoReturn

import numpy as np
import numpy.typing as npt

from cluster.data.limits import MAX_PARSED_NESTING
from cluster.errors import InvalidInput, TooLong
from cluster.types import TokenIds

FAST_PARSE_BYTES = 2**17
"""A body up to this size parses in milliseconds, whatever it contains."""
MIN_BYTES_PER_VALUE = 16
"""The minimum bytes per JSON object or list in a request body above `FAST_PARSE_BYTES`.

A denser body is rejected, because parsing millions of empty objects would block the process for
seconds. Real requests pass: the shortest chat message has 29 bytes.
"""
_STEPS = np.zeros(256, np.int8)
_STEPS[list(b"[{")] = 1
_STEPS[list(b"]}")] = -1
_NOT_STRUCTURE = bytes(set(range(256)) - set(b'[]{}"'))


def parse_object(body: bytes) -> dict[str, Any]:
    """Parse a JSON object, and reject duplicate keys at any depth.

    This uses the `json` module, because the faster pydantic-core cannot detect duplicate keys
    (measured on 4.6 MB of chats: 23 ms against 15 ms).

    Lists and objects at depth `MAX_PARSED_NESTING` are emptied, so that nothing overflows the
    stack. The item that holds one still exceeds `MAX_NESTING`, and fails by itself.

    Raises:
        InvalidInput: The body is not such an object.
        TooLong: The body has so many tiny objects or lists that parsing it would be slow.
    """
    if body.count(b"[") + body.count(b"{") >= MAX_PARSED_NESTING:
        body = _limit_structure(body)
    with _pause_gc() if len(body) > FAST_PARSE_BYTES else nullcontext():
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


def _limit_structure(body: bytes) -> bytes:
    """Return `body` without what is nested too deeply. Raises TooLong if it is too dense."""
    unescaped = body.replace(b"\\\\", b"__").replace(b'\\"', b"__") if b'\\"' in body else body
    steps = _find_steps(unescaped.translate(None, _NOT_STRUCTURE))
    n_bytes = len(body)
    if len(steps) and steps.cumsum(dtype=np.int32).max() >= MAX_PARSED_NESTING:
        if steps.sum():
            raise InvalidInput(
                "the request body is not JSON: it is nested too deeply, and its brackets do not "
                "match"
            )
        steps = _find_steps(unescaped)
        is_kept = steps.cumsum(dtype=np.int32) - (steps > 0) < MAX_PARSED_NESTING
        body = np.frombuffer(body, np.uint8)[is_kept].tobytes()
        steps = steps[is_kept]
    if n_bytes > FAST_PARSE_BYTES and np.count_nonzero(steps > 0) * MIN_BYTES_PER_VALUE > n_bytes:
        raise TooLong(
            "the request body has too many tiny JSON values to parse quickly (more than one object "
            f"or list per {MIN_BYTES_PER_VALUE} bytes); send fewer conversations per request",
            kind="body_too_large",
        )
    return body


def _find_steps(text: bytes) -> npt.NDArray[np.int8]:
    """Return how each byte of JSON without escaped quotes changes the depth: by 1, -1 or 0."""
    codes = np.frombuffer(text, np.uint8)
    is_in_string = np.logical_xor.accumulate(codes == ord('"'))
    steps: npt.NDArray[np.int8] = _STEPS[codes] * ~is_in_string
    return steps


@contextmanager
def _pause_gc() -> Iterator[None]:
    """Pause garbage collection, which would scan a large body's new objects again and again."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()


def _parse(body: bytes) -> Any:
    try:
        return json.loads(
            body.decode(), parse_constant=_reject_constant, object_pairs_hook=_reject_duplicates
        )
    except UnicodeDecodeError as error:
        raise InvalidInput(
            f"the request body is not UTF-8: {error.reason} at byte {error.start}"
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
