"""The default learning rates, which differ between the built-in policy and pretrained ones.

A default is a plain float, so that any serializer takes it. Its identity tells it from an equal
rate that the user set.
"""

from __future__ import annotations

from typing import Any, TypeVar

C = TypeVar("C", bound=type)

# `float` creates a separate object for each, which a literal does not.
RAFT_LR, DPO_LR, PPO_LR, PPO_VALUE_LR = map(float, ("3e-4", "3e-4", "2e-4", "1e-3"))
# The rates for pretrained policies are those of LMFlow's RAFT, RLHFlow's iterative DPO, and verl's
# PPO.
_RATES = ((RAFT_LR, 2e-5), (DPO_LR, 5e-7), (PPO_LR, 1e-6), (PPO_VALUE_LR, 1e-5))


def get_pretrained_rate(value: object) -> float | None:
    """Return the rate that replaces a default for a pretrained policy, or None if it is none."""
    return next((pretrained for toy, pretrained in _RATES if value is toy), None)


class ToyRate(float):
    """A default rate in a pickle, which does not preserve the identity of a float."""

    pretrained: float


def keeps_default_rates(cls: C) -> C:
    """Make the pickles and copies of a `Stored` class remember which rates were left out."""
    config: Any = cls
    get_state = config.__getstate__
    set_state = config.__setstate__
    config.__getstate__ = lambda self: [*map(_mark, get_state(self))]
    config.__setstate__ = lambda self, state: set_state(self, [*map(_unmark, state)])
    return cls


def _mark(value: Any) -> Any:
    if (pretrained := get_pretrained_rate(value)) is None:
        return value
    marked = ToyRate(value)
    marked.pretrained = pretrained
    return marked


def _unmark(value: Any) -> Any:
    if not isinstance(value, ToyRate):
        return value
    return next((toy for toy, pretrained in _RATES if pretrained == value.pretrained), float(value))
