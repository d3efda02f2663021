"""The host memory of several replicas on one node, which load and sleep at the same time."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager

from cluster.config import EngineConfig
from cluster.engine.host_memory import read_usable_host_bytes
from cluster.engine.loading.memory import estimate_weight_bytes
from cluster.engine.process_locks import locked
from cluster.engine.progress import format_bytes
from cluster.errors import ModelRefused
from cluster.serving.replica.gpu_claim import get_lock_folder

logger = logging.getLogger("ray.serve.reward_cluster")

CUDA_PROCESS_BYTES = 2 * 2**30
"""An allowance for the host memory of the CUDA libraries in each process."""


@contextmanager
def admit_load(config: EngineConfig, n_replicas: int) -> Iterator[None]:
    """Run a load at once if those of all replicas fit in host memory, and otherwise in turn.

    A load is allowed a whole copy of the weights, which it makes if it converts them.

    Raises:
        ModelRefused: Not even this load fits.
    """
    overhead = 0 if config.device == "cpu" else CUDA_PROCESS_BYTES
    need = ((estimate_weight_bytes(config) or 0) + overhead) * config.tensor_parallel
    if n_replicas * need <= read_usable_host_bytes():
        yield
        return
    logger.info("Host memory is short, so the replicas load one at a time.")
    with locked(get_lock_folder() / "load"):
        if need > (usable := read_usable_host_bytes()):
            raise ModelRefused(
                f"loading {config.model!r} needs about {format_bytes(need)} of host memory for "
                f"each of {n_replicas} replicas ({format_bytes(n_replicas * need)} for all at "
                f"once), but only {format_bytes(usable)} can be used. Free some memory, or name "
                "fewer GPUs in replica.shared_gpus"
            )
        yield


def describe_sleep(config: EngineConfig, n_replicas: int) -> str:
    """Describe the host memory that all replicas need to keep their weights during sleep."""
    if config.tensor_parallel > 1:  # Sharded weights are always discarded.
        return ""
    need, usable = n_replicas * (estimate_weight_bytes(config) or 0), read_usable_host_bytes()
    line = f"Sleep at level 1 needs {format_bytes(need)} of host memory in all"
    if need <= usable:
        return f"{line}."
    return (
        f"{line}, but only {format_bytes(usable)} can be used. A replica without room discards "
        "its weights, and reloads them when it wakes."
    )
