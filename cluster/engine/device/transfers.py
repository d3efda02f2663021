"""Copies between the host and a device, for which the host does not wait."""

from __future__ import annotations

import time
from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from torch import Tensor

ALIGNMENT = 16
"""Triton compiles a kernel again for a tensor whose address is not a multiple of this."""
SOON_S = 0.001


def upload(array: np.ndarray, device: torch.device) -> Tensor:
    """Copy `array` to `device`."""
    return _stage(array, device).to(device, non_blocking=True)


def upload_together(arrays: Sequence[np.ndarray], device: torch.device) -> list[Tensor]:
    """Copy `arrays` to `device` in one transfer."""
    return view_parts(upload(_join(arrays), device), arrays)


def upload_into(buffer: Tensor, arrays: Sequence[np.ndarray]) -> None:
    """Copy `arrays` to the start of the byte tensor `buffer`, in one transfer."""
    joined = _join(arrays)
    buffer[: len(joined)].copy_(_stage(joined, buffer.device), non_blocking=True)


def _stage(array: np.ndarray, device: torch.device) -> Tensor:
    """For a GPU, return a pinned copy. torch reuses its memory only after the transfer."""
    tensor = torch.from_numpy(array)
    return tensor.pin_memory() if device.type == "cuda" else tensor


def _join(arrays: Sequence[np.ndarray]) -> np.ndarray:
    starts = _find_starts(arrays)
    joined = np.empty(starts[-1], np.uint8)
    for start, array in zip(starts, arrays, strict=False):
        joined[start : start + array.nbytes] = array.ravel().view(np.uint8)
    return joined


def view_parts(buffer: Tensor, arrays: Sequence[np.ndarray]) -> list[Tensor]:
    """Return the parts of `buffer` where `upload_into` puts arrays of these shapes and dtypes."""
    parts = []
    for start, array in zip(_find_starts(arrays), arrays, strict=False):
        dtype = getattr(torch, array.dtype.name)
        parts.append(buffer[start : start + array.nbytes].view(dtype).view(array.shape))
    return parts


def count_joined_bytes(arrays: Sequence[np.ndarray]) -> int:
    return _find_starts(arrays)[-1]


def _find_starts(arrays: Sequence[np.ndarray]) -> list[int]:
    return [0, *accumulate(array.nbytes + -array.nbytes % ALIGNMENT for array in arrays)]


class Download:
    """A copy of tensors to the host, which waits for no work that is launched after it."""

    def __init__(self, *tensors: Tensor) -> None:
        self._copies = [each.to("cpu", non_blocking=each.is_cuda) for each in tensors]
        self._event: Any = None
        if tensors[0].is_cuda:
            self._event = torch.cuda.current_stream(tensors[0].device).record_event()

    @property
    def is_asynchronous(self) -> bool:
        return self._event is not None

    def ends_soon(self) -> bool:
        """Return whether the copy is done within `SOON_S`, as when the host is slower."""
        deadline = time.perf_counter() + SOON_S
        while self._event is not None and not self._event.query():
            if time.perf_counter() > deadline:
                return False
            time.sleep(0)
        return True

    def wait(self) -> None:
        """Wait for the copy. Any thread may call this."""
        if self._event is not None:
            self._event.synchronize()

    def read(self) -> list[Tensor]:
        self.wait()
        return self._copies
