"""The optional methods `sleep` and `wake` of a function on a GPU."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

from cluster.errors import ConfigError
from cluster.rewards.functions.signature import Signature

Command = Literal["sleep", "wake"]
SleepMethods = dict[Command, Callable[[], Any]]
_NAMES: tuple[Command, ...] = ("sleep", "wake")


def find_sleep_methods(call: str, function: Any) -> SleepMethods:
    """Return both methods of a callable object, or neither. Raises ConfigError."""
    owner = getattr(function, "__self__", function)  # `call` may name an instance's method.
    found = {name: getattr(owner, name) for name in _NAMES if callable(getattr(owner, name, None))}
    if len(found) == 1:
        raise ConfigError(
            f"{call} has only one of the methods `sleep` and `wake`; define both, or neither so "
            "that its process ends during sleep"
        )
    for name, method in found.items():
        if required := Signature(method).required:
            raise ConfigError(
                f"`{name}` of {call} is called without arguments, but requires {min(required)!r}; "
                "give that parameter a default"
            )
    return found
