"""Tells a file that a function has written, such as a response's program, from a user's edit."""

from __future__ import annotations

import os
import tempfile
import time

from cluster.rewards.functions.children import ChildUse, has_children

CLOCK_TICK_S = 0.02
"""How far a file's time can lag behind the clock, unless it is stored in whole seconds."""
MAX_CLOCK_SKEW_S = 600.0
"""How far the clock of a file server may be behind this machine's."""


class OwnWrites:
    """What this process and its children may have written since this object was created."""

    def __init__(self) -> None:
        self._started_at = time.monotonic()
        self._pid = os.getpid()
        self._n_bytes = _count_written_bytes()
        self._children = ChildUse()

    def discount(self, n_bytes: int) -> None:
        """Leave out bytes that were not written by the function."""
        if self._n_bytes is not None:
            self._n_bytes += n_bytes

    def includes(self, path: str) -> bool:
        """Return whether the file has changed since then, and this process can be the cause."""
        try:
            status = os.stat(path)
        except OSError:
            return False
        return self._has_changed(path, status.st_ctime) and self._may_have_written(status.st_size)

    def _has_changed(self, path: str, changed_at: float) -> bool:
        if time.time() - changed_at > self._elapsed_s + MAX_CLOCK_SKEW_S:
            return False
        age_s = _read_file_clock(os.path.dirname(path)) - changed_at
        tick_s = 1.0 if changed_at.is_integer() else CLOCK_TICK_S
        return age_s <= self._elapsed_s + tick_s

    def _may_have_written(self, size: int) -> bool:
        if os.getpid() != self._pid or self._children.has_changed():
            return True
        n_bytes = _count_written_bytes()
        if n_bytes is None or self._n_bytes is None:
            return True
        return not 0 <= n_bytes - self._n_bytes < size  # It falls if a descendant is lost.

    @property
    def _elapsed_s(self) -> float:
        return time.monotonic() - self._started_at


def _count_written_bytes() -> int | None:
    """Return how much this process and its descendants have written, or None if that is unknown."""
    total = 0
    try:
        for pid in _list_family() if has_children() else ["self"]:
            with open(f"/proc/{pid}/io", "rb", buffering=0) as file:
                _, n_read, _, n_written, *_ = file.read(256).split()
            if pid == "self" and not int(n_read):  # The kernel does not count.
                return None
            total += int(n_written)
    except (OSError, ValueError):
        return None
    return total


def _list_family() -> list[str]:
    pids = ["self"]
    for pid in pids:
        for thread in os.listdir(f"/proc/{pid}/task"):
            with open(f"/proc/{pid}/task/{thread}/children") as file:
                pids += file.read().split()
    return pids


def _read_file_clock(folder: str) -> float:
    """Return the time that a new file in `folder` gets."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            return os.fstat(file.fileno()).st_ctime
    except OSError:
        return time.time()
