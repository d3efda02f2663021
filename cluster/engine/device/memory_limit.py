"""The GPU memory limit of a process that shares its GPU (`engine.max_memory_gib`).

torch's allocator is capped before the weights load, and afterwards holds all that it may. The
footprint is thus constant: a trainer that sizes itself from free memory never sees it grow.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

import torch

from cluster.config import EngineConfig
from cluster.engine.device.host_memory import release_cuda_cache
from cluster.engine.device.out_of_memory import run_if_it_fits
from cluster.engine.device.torch_private import require_private
from cluster.errors import ModelRefused
from cluster.progress import format_bytes

MIB = 2**20
GIB = 2**30
CONTEXT_BYTES = GIB
NCCL_BYTES = GIB
"""Allowances for the memory that torch's allocator does not count. `gpu-check` tests the first. On
an H200, Llama-3-8B needed between 0.75 and 0.8 GiB of it."""
SMALL_POOL_MIB = 192
"""Memory for tensors of up to 1 MiB, which torch cannot cut from a large block."""
SPARE_BYTES = 16 * MIB
"""The part of the limit that is left for the allocator's rounding."""
ALLOCATOR_SETTINGS = "expandable_segments:False"
"""Replaces the settings that a replica inherits from a trainer's `PYTORCH_CUDA_ALLOC_CONF`. torch
resets the options that are not named, such as `max_split_size_mb` and
`garbage_collection_threshold`, with which it would return held memory to the driver."""


def count_overhead_bytes(config: EngineConfig) -> int:
    """Return the memory on each GPU that a process needs outside torch's allocator."""
    return CONTEXT_BYTES + NCCL_BYTES * (config.tensor_parallel > 1)


class MemoryLimit:
    """The limit on one device. It does nothing on a CPU, or if the config has no limit.

    Attributes:
        n_bytes: The memory that torch may reserve, or 0 if there is no limit.
    """

    def __init__(self, config: EngineConfig, device: torch.device) -> None:
        self._gib = config.max_memory_gib or 0
        self._index = device.index or 0
        self.n_bytes = 0
        if self._gib and device.type == "cuda":
            self.n_bytes = max(1, int(self._gib * GIB) - count_overhead_bytes(config))

    def enforce(self) -> None:
        """Cap this process's allocations. Raises ModelRefused if less than the limit is free."""
        if not self.n_bytes:
            return
        release_cuda_cache()
        free = self.read_available_bytes()
        total = torch.cuda.mem_get_info(self._index)[1]
        if free < self.n_bytes:
            raise ModelRefused(
                f"the model is to hold {self._gib:g} GiB of its GPU (max_memory_gib), but only "
                f"{format_bytes(free)} of {format_bytes(total)} are free. Start the service "
                "before the trainer, lower the trainer's gpu_memory_utilization, or lower the limit"
            )
        require_private("_C._accelerator_setAllocatorSettings", "limit GPU memory")(
            ALLOCATOR_SETTINGS
        )
        torch.cuda.set_per_process_memory_fraction(self.n_bytes / total, self._index)

    def read_available_bytes(self) -> int:
        """Return the GPU's free memory, with what this process's allocator has reserved."""
        return torch.cuda.mem_get_info(self._index)[0] + torch.cuda.memory_reserved(self._index)

    def lift(self) -> None:
        """Remove the cap."""
        torch.cuda.set_per_process_memory_fraction(1.0, self._index)

    def hold(self, allocate: Callable[[], None] = lambda: None) -> bool:
        """Call `allocate`, reserve the rest of the limit, and return whether all of it fit."""
        return not self.n_bytes or bool(run_if_it_fits(self._fill, allocate))

    def _fill(self, allocate: Callable[[], None]) -> bool:
        allocate()
        if self._count_unreserved() <= 2 * SPARE_BYTES:
            return True
        torch.cuda.empty_cache()  # One large block fragments less than the cached ones.
        take = partial(torch.empty, dtype=torch.uint8, device=torch.device("cuda", self._index))
        n_small = min(SMALL_POOL_MIB, (self._count_unreserved() - SPARE_BYTES) // MIB)
        blocks = [take(MIB) for _ in range(n_small)]
        # A block may come from memory that is already reserved.
        while (missing := self._count_unreserved()) > 2 * SPARE_BYTES:
            blocks.append(take(missing - SPARE_BYTES))
        return True

    def _count_unreserved(self) -> int:
        return self.n_bytes - torch.cuda.memory_reserved(self._index)


def describe_footprint(gib: float, device: torch.device) -> str:
    """Describe a footprint of `gib` on the GPU `device`, and what it leaves to a trainer."""
    total = torch.cuda.get_device_properties(device).total_memory
    return (
        f"{gib:g} GiB of {total / GIB:.1f} while it is awake. Under verl_turns, it sleeps except "
        "while it scores, so keep verl's memory settings. With any other trainer on vLLM, take the "
        "gpu_memory_utilization that works without the service, and lower it by "
        f"{math.ceil(100 * gib * GIB / total) / 100:.2f}"
    )
