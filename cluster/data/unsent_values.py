"""Stands in for a value that a hook cannot send as JSON, so that no function misses it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NoReturn

from cluster.errors import IncompleteInput

_KIND = "@object"


def mark_objects(value: Any) -> Any:
    """Replace values that are not JSON, such as images, with marks. A list is kept whole or not."""
    if isinstance(value, dict):
        return {key: mark_objects(item) for key, item in value.items()}
    kind = find_object(value)
    return value if kind is None else {_KIND: kind}


def find_object(value: Any) -> str | None:
    """Return the type name of the first part of `value` that is not JSON, or None."""
    if isinstance(value, dict | list):
        items = value.values() if isinstance(value, dict) else value
        return next(filter(None, (find_object(x) for x in items if type(x) is not int)), None)
    return None if value is None or isinstance(value, str | int | float) else type(value).__name__


def read_marks(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return `values` with an object that fails on use in the place of each mark."""
    return {name: _read_mark(name, value) for name, value in values.items()}


def _read_mark(name: str, value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return _Unsent(name, value[_KIND]) if _KIND in value else read_marks(value)


class _Unsent:
    def __init__(self, name: str, kind: str) -> None:
        self._message = (
            f"the function uses `{name}`, which the hook cannot send, because a {kind} is not "
            "JSON; store the value as text, or leave that function in the trainer"
        )

    def _fail(self, *_: Any) -> NoReturn:
        raise IncompleteInput(self._message)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):  # Copying and pickling look for optional methods.
            raise AttributeError(name)
        self._fail()

    __bool__ = __eq__ = __str__ = __len__ = __iter__ = __getitem__ = __float__ = _fail
    __hash__ = object.__hash__
