"""Recovery from out-of-memory errors on a device."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar, TypeVarTuple

import torch

Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")

OUT_OF_MEMORY_MESSAGES = (
    "CUBLAS_STATUS_ALLOC_FAILED",
    "CUDA error: out of memory",
    "can't allocate memory",
)
"""How cuBLAS, the CUDA runtime and torch's CPU allocator report a failed allocation."""
NO_MEMORY_TO_CHECK = (
    "too little memory was free to run the self-check; free some and load the model again"
)


def count_failed_allocations(device: torch.device) -> int:
    """Return how often this process has run out of memory on a GPU, even if it recovered."""
    return int(torch.cuda.memory_stats(device).get("num_ooms", 0)) if device.type == "cuda" else 0


def is_out_of_memory(error: BaseException) -> bool:
    return isinstance(error, torch.OutOfMemoryError) or any(
        m in str(error) for m in OUT_OF_MEMORY_MESSAGES
    )


def run_if_it_fits(function: Callable[[*Arguments], Result], *args: *Arguments) -> Result | None:
    """Return `function(*args)`. If memory runs out, free torch's CUDA cache and return None."""
    try:
        return function(*args)
    except RuntimeError as error:
        if not is_out_of_memory(error):
            raise
    torch.cuda.empty_cache()  # Only now has the traceback released the function's tensors.
    return None
