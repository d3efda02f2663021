"""Tells a file that a function has written, such as a response's program, from a user's edit."""

from __future__ import annotations

import os
import re
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

from cluster.rewards.functions.children import ChildUse

CLOCK_TICK_S = 0.02
"""How far a file's time can lag behind the clock, unless it is stored in whole seconds."""
MAX_CLOCK_SKEW_S = 600.0
"""How far the clock of a file server may be behind this machine's."""


class OwnWrites:
    """What this process and its children may have written since this object was created."""

    def __init__(self) -> None:
        self._started_at = time.monotonic()
        self._pid = os.getpid()
        self._children = ChildUse()

    def includes(self, path: str, sources: Iterable[bytes]) -> bool:
        """Return whether the file has changed, and a child or the code in `sources` may be why."""
        if not self.has_changed(path):
            return False
        return os.getpid() != self._pid or self._children.has_occurred() or _is_named(path, sources)

    def has_changed(self, path: str) -> bool:
        """Return whether anyone has changed the file."""
        try:
            changed_at = os.path.getctime(path)
        except OSError:
            return False
        if time.time() - changed_at > self._elapsed_s + MAX_CLOCK_SKEW_S:
            return False
        age_s = _read_file_clock(os.path.dirname(path)) - changed_at
        tick_s = 1.0 if changed_at.is_integer() else CLOCK_TICK_S
        return age_s <= self._elapsed_s + tick_s

    @property
    def _elapsed_s(self) -> float:
        return time.monotonic() - self._started_at


def _is_named(path: str, sources: Iterable[bytes]) -> bool:
    """Return whether code has the file's name in quotes, or asks its module for the path."""
    stem = re.escape(os.fsencode(Path(path).stem))
    name = re.compile(rb"""["'/]%b(\.py)?["']|\b%b\.__file__""" % (stem, stem))
    return any(map(name.search, sources))


def _read_file_clock(folder: str) -> float:
    """Return the time that a new file in `folder` gets."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            return os.fstat(file.fileno()).st_ctime
    except OSError:
        return time.time()
