"""Fork safety: a forked child neither uses nor closes its parent's connections and locks."""

from __future__ import annotations

import os
import threading
from typing import Protocol
from weakref import WeakValueDictionary


class ForkAware(Protocol):
    def _reset_after_fork(self) -> None:
        """Forget what belongs to the parent. It runs before the child has other threads."""


_watched: WeakValueDictionary[int, ForkAware] = WeakValueDictionary()


def watch_forks(owner: ForkAware) -> None:
    """Reset `owner` in each child that is forked while it exists."""
    _watched[id(owner)] = owner


def keep_forever(inherited: object) -> None:
    """Keep an object's finalizers from running, even when the interpreter exits.

    Parent and child share an event loop's selector, so a connection that the child closes would
    fall silent in the parent.
    """
    import ctypes

    ctypes.pythonapi.Py_IncRef(ctypes.py_object(inherited))


class ForkSafeLock:
    """A lock that is free in a forked child, where the thread that held it does not exist."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        watch_forks(self)

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        if self._lock.locked():  # The block itself may have forked.
            self._lock.release()

    def _reset_after_fork(self) -> None:
        self._lock = threading.Lock()


def _reset_all() -> None:
    for owner in list(_watched.values()):
        owner._reset_after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_reset_all)
