"""One copy of the weights in shared memory, for all sleeping replicas of a machine.

Invariant: a process uses a copy only if every byte equals its own weights. The copy comes from the
device, so it does not depend on the checkpoint's files.

A copy is an anonymous file (`memfd_create`). The size of /dev/shm does not limit it, and the kernel
frees it with its last holder, however that process ends. A registry file lists the holders'
descriptors in /proc, through which other processes open the copy.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import uuid
import weakref
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from cluster.engine.device.process_locks import locked

COMPARED_BYTES = 2**24
MFD_CLOEXEC = 1


def share(
    weights: Sequence[Tensor], registry: Path, require_room: Callable[[int], None]
) -> Sequence[Tensor]:
    """Return a copy of each of `weights` in shared memory, which lasts while one is referenced.

    Args:
        weights: Flat tensors of bytes.
        registry: The file through which the processes find each other's copies.
        require_room: Called with the size of a new copy before it is made. It may raise.
    """
    sizes = [len(weight) for weight in weights]
    tried: set[str] = set()
    while True:
        with locked(registry):
            copy = _open_next(registry, tried)
            if copy is None:
                require_room(sum(sizes))
                return _create(weights, registry)
        if len(copy) == sum(sizes) and all(map(_is_equal, copy.split_with_sizes(sizes), weights)):
            return copy.split_with_sizes(sizes)


def _open_next(registry: Path, tried: set[str]) -> Tensor | None:
    """Open a copy whose name is not in `tried`, and add that name."""
    for link, name in _read_holders(registry).items():
        if name in tried:
            continue
        with suppress(OSError):  # The holder has just released it.
            descriptor = os.open(link, os.O_RDWR)
            if _read_name(_get_link(descriptor)) != name:
                os.close(descriptor)
                continue
            tried.add(name)
            copy = _map(descriptor, os.fstat(descriptor).st_size)
            _register(registry, descriptor)
            return copy
    return None


def _create(weights: Sequence[Tensor], registry: Path) -> Sequence[Tensor]:
    # Some builds of Python lack `os.memfd_create`.
    libc = ctypes.CDLL(None, use_errno=True)
    name = f"reward-cluster-weights-{uuid.uuid4().hex}"
    descriptor = libc.memfd_create(name.encode(), MFD_CLOEXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "cannot create shared memory for the weights")
    sizes = [len(weight) for weight in weights]
    pieces = _map(descriptor, sum(sizes)).split_with_sizes(sizes)
    for piece, weight in zip(pieces, weights, strict=True):
        piece.copy_(weight)
    _register(registry, descriptor)
    return pieces


def _map(descriptor: int, n_bytes: int) -> Tensor:
    """Return a file's bytes as a tensor, which closes the descriptor when it is freed."""
    try:
        os.ftruncate(descriptor, n_bytes)
        mapping = mmap.mmap(descriptor, n_bytes)
    except OSError:
        os.close(descriptor)
        raise
    weakref.finalize(mapping, os.close, descriptor)
    return torch.frombuffer(mapping, dtype=torch.uint8)


def _is_equal(piece: Tensor, weight: Tensor) -> bool:
    """Compare in small steps on the host, because the device may be full."""
    buffer = torch.empty(COMPARED_BYTES, dtype=torch.uint8)
    for start in range(0, len(piece), COMPARED_BYTES):
        shared = piece[start : start + COMPARED_BYTES]
        own = buffer[: len(shared)]
        own.copy_(weight[start : start + COMPARED_BYTES])
        if not np.array_equal(own.numpy(), shared.numpy()):
            return False
    return True


def _register(registry: Path, descriptor: int) -> None:
    link = _get_link(descriptor)
    holders = _read_holders(registry) | {link: _read_name(link)}
    registry.write_text("".join(f"{each} {name}\n" for each, name in holders.items()))


def _read_holders(registry: Path) -> dict[str, str]:
    """Return the name of the copy behind each registered descriptor that is still open."""
    entries = (line.partition(" ") for line in registry.read_text().splitlines())
    return {link: name for link, _, name in entries if _read_name(link) == name}


def _get_link(descriptor: int) -> str:
    return f"/proc/{os.getpid()}/fd/{descriptor}"


def _read_name(link: str) -> str | None:
    with suppress(OSError):
        return os.readlink(link)
    return None
