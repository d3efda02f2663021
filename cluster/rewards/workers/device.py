"""The state of a reward function's GPU, as its worker process sees it.

Nothing here imports torch or initializes CUDA, because the function may use neither.
"""

from __future__ import annotations

import gc
import sys
from typing import Any

from cluster.errors import ScoringFailed, iter_causes

_MEMORY_ERRORS = ("OutOfMemoryError", "ResourceExhaustedError")
"""The exceptions of torch and CuPy, and of TensorFlow."""
_MEMORY_TEXTS = ("out of memory", "_STATUS_ALLOC_FAILED", "RESOURCE_EXHAUSTED")
"""What CUDA, cuBLAS, cuDNN and JAX say in a RuntimeError, because they have no such class."""


def is_out_of_device_memory(error: BaseException) -> bool:
    """Return whether an exception, or one that it wraps, reports a lack of GPU memory."""
    return any(map(_reports_lack_of_memory, iter_causes(error)))


def _reports_lack_of_memory(error: BaseException) -> bool:
    if type(error).__name__ in _MEMORY_ERRORS:
        return True
    # Only the start is trusted, because a message may quote a response.
    line = str(error).partition("\n")[0] if isinstance(error, RuntimeError) else ""
    is_from_device = line.startswith(("CUDA", "HIP", "cuDNN", "RESOURCE_EXHAUSTED"))
    return is_from_device and any(text in line for text in _MEMORY_TEXTS)


def make_device_memory_error() -> ScoringFailed:
    return ScoringFailed("the function ran out of GPU memory", kind="device_memory")


def is_device_broken() -> bool:
    """Return whether every further CUDA call would fail, as after a device-side assertion."""
    try:
        if cuda := _find_cuda():
            cuda.synchronize()
    except RuntimeError:
        return True
    return False


def release_cached_memory() -> None:
    """Free unreachable tensors, and return the memory that torch keeps for later ones."""
    gc.collect()
    if cuda := _find_cuda():
        cuda.empty_cache()


def _find_cuda() -> Any:
    cuda = sys.modules.get("torch.cuda")
    return cuda if cuda and cuda.is_initialized() else None
