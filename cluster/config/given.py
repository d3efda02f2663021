"""Records which settings were left out, where the service then adapts them to the load.

A config holds plain values, so the record is no part of its fields, `repr`, equality or JSON. It
survives pickling and copying. Where it is lost, as in `dataclasses.replace`, every setting counts
as given, and so remains a fixed limit.
"""

from __future__ import annotations

from dataclasses import fields
from typing import Any

from cluster.types import Stored, restore_state

_OMITTED_KEY = "__omitted__"


class DefaultInt(int):
    """A field's default that can be told from an equal value that the user gave."""

    @classmethod
    def __get_pydantic_core_schema__(cls, _: Any, handler: Any) -> Any:
        return handler(int)  # Otherwise the JSON schema, and thus the manual, lacks the default.


class DefaultFloat(float):
    """The same as `DefaultInt`, for a float."""

    @classmethod
    def __get_pydantic_core_schema__(cls, _: Any, handler: Any) -> Any:
        return handler(float)


class TracksOmitted(Stored):
    """Base class of a config that has a `DefaultInt` or a `DefaultFloat`.

    A subclass calls `_record_omitted` in `__post_init__`, and `_restore` in `__setstate__`.
    """

    __slots__ = ("_omitted",)

    def _record_omitted(self) -> None:
        config: Any = self
        omitted = []
        for field in fields(config):
            value = getattr(self, field.name)
            if isinstance(value, DefaultInt | DefaultFloat):
                plain = int(value) if isinstance(value, int) else float(value)
                object.__setattr__(self, field.name, plain)
                omitted.append(field.name)
        object.__setattr__(self, "_omitted", tuple(omitted))

    def __reduce_ex__(self, protocol: Any) -> tuple[Any, ...]:
        reduced: Any = super().__reduce_ex__(protocol)
        create, arguments, state, *_ = reduced
        *values, names = state
        return create, arguments, [*values, names | {_OMITTED_KEY: _get_omitted(self)}]

    def _restore(self, state: Any) -> None:
        restore_state(self, state)
        last = state[-1]
        omitted = last.get(_OMITTED_KEY, ()) if isinstance(last, dict) else ()
        object.__setattr__(self, "_omitted", omitted)


def is_given(config: TracksOmitted, name: str) -> bool:
    """Return whether the user gave the setting `name`, even if it equals the default."""
    return name not in _get_omitted(config)


def has_adaptive_default(cls: type[Any], name: str) -> bool:
    """Return whether leaving out the setting `name` of `cls` differs from giving its default."""
    default = next(field.default for field in fields(cls) if field.name == name)
    return isinstance(default, DefaultInt | DefaultFloat)


def _get_omitted(config: TracksOmitted) -> tuple[str, ...]:
    return getattr(config, "_omitted", ())
