"""Offloading of weights to host memory while a replica sleeps."""

from __future__ import annotations

import gc
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, UntypedStorage, nn

from cluster.engine.device.free_host_memory import read_free_host_bytes
from cluster.engine.device.shared_copy import share
from cluster.engine.device.torch_private import require_private
from cluster.progress import format_bytes

SPARE_HOST_SHARE = 0.06
"""The share of the host's memory to leave free. Ray starts to kill workers when 5% are left."""
MIN_SPLIT_BYTES = 2**20
MIN_SHARED_BYTES = 2**16
"""Smaller tensors are not shared, because some depend on what a replica has scored."""


class HostMemory:
    """Offloads tensors from one device to host memory, and restores them.

    Each storage is resized and refilled in place, so parameters, tied weights, views and adapters
    that share them keep their identity. The host copy is retained, so the next offload copies
    nothing. After the weights change, call `release` and create a new `HostMemory`.

    The copy is pinned and private, unless there is a `registry`. All processes that name the same
    file and have the same tensors then share one copy.
    """

    def __init__(self, tensors: Iterable[Tensor], registry: Path | None = None) -> None:
        self._registry = registry
        storages = (tensor.untyped_storage() for tensor in tensors)
        self._storages = list(
            {storage.data_ptr(): storage for storage in storages if storage.nbytes()}.values()
        )
        self._copies: list[list[Tensor]] = []
        self._is_offloaded = False

    def offload(self) -> None:
        """Copy the tensors to the host, and free their device memory.

        Raises:
            MemoryError: The host has no room. The tensors then stay on their device.
        """
        if not self._copies:
            self._copies = self._copy_to_host()
        self.free_device_memory()

    def _copy_to_host(self) -> list[list[Tensor]]:
        copies = self._share_large_storages()
        private = {i: storage for i, storage in enumerate(self._storages) if i not in copies}
        allocated = _allocate_copies([storage.nbytes() for storage in private.values()])
        copies.update(zip(private, allocated, strict=True))
        for i, storage in private.items():
            for on_host, on_device in _pair_pieces(copies[i], storage):
                on_host.copy_(on_device, non_blocking=True)
        self._synchronize()
        return [copies[i] for i in range(len(self._storages))]

    def _share_large_storages(self) -> dict[int, list[Tensor]]:
        large = [i for i, each in enumerate(self._storages) if each.nbytes() >= MIN_SHARED_BYTES]
        if self._registry is None or not large:
            return {}
        weights = [_view_bytes(self._storages[i]) for i in large]
        pieces = share(weights, self._registry, _require_room)
        return {i: [piece] for i, piece in zip(large, pieces, strict=True)}

    def release(self) -> None:
        """Return the host copy's memory to the system. torch would keep pinned memory cached."""
        if self._copies:
            self._copies = []
            # Freeing a pinned block records an event, and torch keeps the block until that is done.
            self._synchronize()
            _release_pinned_cache()

    def free_device_memory(self) -> None:
        """Free the device memory, whether or not the host has a copy."""
        self._is_offloaded = True
        for storage in self._storages:
            storage.resize_(0)

    def restore(self) -> None:
        """Restore the tensors on their device.

        Raises:
            torch.OutOfMemoryError: The tensors do not fit. They then stay offloaded.
        """
        if not self._is_offloaded:
            return
        try:
            for pieces, storage in zip(self._copies, self._storages, strict=True):
                storage.resize_(sum(map(len, pieces)))
                for on_host, on_device in _pair_pieces(pieces, storage):
                    on_device.copy_(on_host, non_blocking=True)
            self._synchronize()
        except torch.OutOfMemoryError:
            self._synchronize()
            self.free_device_memory()
            release_cuda_cache()
            raise
        self._is_offloaded = False

    def _synchronize(self) -> None:
        if any(storage.device.type == "cuda" for storage in self._storages):
            torch.cuda.synchronize()


def list_tensors(module: nn.Module) -> Iterator[Tensor]:
    """Yield every tensor of `module`, including attributes that are not parameters or buffers."""
    yield from module.parameters()
    yield from module.buffers()
    for part in module.modules():
        yield from (value for value in vars(part).values() if isinstance(value, Tensor))


def release_cuda_cache() -> None:
    """Release the CUDA memory that torch has cached."""
    gc.collect()
    if not _is_cuda_initialized():
        return
    untyped: Any = torch._C
    if hasattr(untyped, "_cuda_clearCublasWorkspaces"):
        untyped._cuda_clearCublasWorkspaces()
    torch.cuda.empty_cache()


def read_usable_host_bytes() -> int:
    """Return the host memory that can be taken without putting other processes at risk."""
    return max(0, read_free_host_bytes(SPARE_HOST_SHARE))


def _allocate_copies(sizes: Sequence[int]) -> list[list[Tensor]]:
    """Allocate host memory in pieces for each of `sizes`, or raise MemoryError.

    Free memory is read again for each, because other replicas go to sleep at the same time.
    """
    copies: list[list[Tensor]] = []
    missing = sum(sizes)
    for n_bytes in sizes:
        if missing > read_usable_host_bytes():
            _release_pinned_cache()
            if missing > read_usable_host_bytes():
                copies.clear()
                _release_pinned_cache()
                raise _make_room_error(sum(sizes))
        copies.append([_allocate_host(size) for size in _split_size(n_bytes)])
        missing -= n_bytes
    return copies


def _require_room(n_bytes: int) -> None:
    if n_bytes > read_usable_host_bytes():
        raise _make_room_error(n_bytes)


def _make_room_error(n_bytes: int) -> MemoryError:
    return MemoryError(
        f"the weights need {format_bytes(n_bytes)} of host memory, but only "
        f"{format_bytes(read_usable_host_bytes())} can be used; free some memory, or use sleep "
        "level 2"
    )


def _split_size(n_bytes: int) -> Iterator[int]:
    """Split a size into powers of two, to which torch would round up each pinned allocation."""
    while n_bytes:
        size = 1 << (n_bytes.bit_length() - 1) if n_bytes > MIN_SPLIT_BYTES else n_bytes
        yield size
        n_bytes -= size


def _pair_pieces(pieces: list[Tensor], storage: UntypedStorage) -> Iterator[tuple[Tensor, Tensor]]:
    return zip(pieces, _view_bytes(storage).split_with_sizes([*map(len, pieces)]), strict=True)


def _release_pinned_cache() -> None:
    if _is_cuda_initialized():
        require_private("_C._host_emptyCache", "free pinned memory")()


def _allocate_host(n_bytes: int) -> Tensor:
    return torch.empty(n_bytes, dtype=torch.uint8, pin_memory=_is_cuda_initialized())


def _is_cuda_initialized() -> bool:
    return bool(torch.cuda.is_initialized())  # type: ignore[no-untyped-call]


def _view_bytes(storage: UntypedStorage) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
