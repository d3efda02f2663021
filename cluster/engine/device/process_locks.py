"""File locks through which the replicas on one node divide its GPUs and its host memory.

The kernel releases a lock when its last holder has exited, however that process ends.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

held_descriptors: list[int] = []
"""The locks that last as long as this process. Its tensor-parallel workers inherit them."""


def try_lock_until_exit(paths: Iterable[Path]) -> bool:
    """Lock all of `paths` or none of them, without waiting, and return whether they are locked."""
    opened: list[int] = []
    try:
        for path in paths:
            opened.append(os.open(path, os.O_RDWR | os.O_CREAT))
            fcntl.flock(opened[-1], fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        for descriptor in opened:
            os.close(descriptor)
        return False
    held_descriptors.extend(opened)
    return True


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Wait for the lock on `path`, and hold it during the block."""
    with path.open("a") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(file, fcntl.LOCK_UN)  # A process that was forked meanwhile would keep it.
