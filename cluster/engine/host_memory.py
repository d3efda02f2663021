"""Offloading of weights to host memory while a replica sleeps."""

from __future__ import annotations

import gc
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, UntypedStorage, nn


class HostMemory:
    """Offloads tensors from one device to host memory, and restores them.

    Each storage is resized and refilled in place, so parameters, tied weights, views and adapters
    that share them keep their identity. The host copy is retained, so the next offload copies
    nothing. After the weights change, create a new `HostMemory`.
    """

    def __init__(self, tensors: Iterable[Tensor]) -> None:
        storages = (tensor.untyped_storage() for tensor in tensors)
        self._storages = list(
            {storage.data_ptr(): storage for storage in storages if storage.nbytes()}.values()
        )
        self._copies: list[Tensor] = []
        self._is_offloaded = False

    def offload(self) -> None:
        """Copy the tensors to the host, and free their device memory."""
        if not self._copies:
            copies = [_allocate_host(storage.nbytes()) for storage in self._storages]
            for host_copy, storage in zip(copies, self._storages, strict=True):
                host_copy.copy_(_view_bytes(storage), non_blocking=True)
            self._synchronize()
            self._copies = copies
        self.free_device_memory()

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
            for host_copy, storage in zip(self._copies, self._storages, strict=True):
                storage.resize_(len(host_copy))
                _view_bytes(storage).copy_(host_copy, non_blocking=True)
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


def _allocate_host(n_bytes: int) -> Tensor:
    return torch.empty(n_bytes, dtype=torch.uint8, pin_memory=_is_cuda_initialized())


def _is_cuda_initialized() -> bool:
    return bool(torch.cuda.is_initialized())  # type: ignore[no-untyped-call]


def _view_bytes(storage: UntypedStorage) -> Tensor:
    return torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
