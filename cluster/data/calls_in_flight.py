"""Tracks the scoring calls of this process that still wait for results.

An overlong chat fails at once, while one that fits waits for the model. A circuit breaker therefore
concludes that no chat fits only after the calls in flight have ended.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

_calls: set[object] = set()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_calls.clear)


@contextmanager
def track_call() -> Iterator[Callable[[], None]]:
    """Count a call during the block, or until the yielded function is called."""
    call = object()
    _calls.add(call)
    try:
        yield partial(_calls.discard, call)
    finally:
        _calls.discard(call)


def has_calls_in_flight(among: set[object] | None = None) -> bool:
    return bool(_calls) if among is None else not among.isdisjoint(_calls)


def copy_calls_in_flight() -> set[object]:
    return _calls.copy()
