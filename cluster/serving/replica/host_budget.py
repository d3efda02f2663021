"""The host memory of several replicas on one node, which load and sleep at the same time."""

from __future__ import annotations

import logging
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cluster.config import EngineConfig
from cluster.engine.device.host_memory import read_usable_host_bytes
from cluster.engine.device.process_locks import locked
from cluster.engine.weights.memory import estimate_weight_bytes
from cluster.errors import ModelRefused
from cluster.progress import format_bytes
from cluster.serving.replica.gpu_claim import get_lock_folder

logger = logging.getLogger("ray.serve.reward_cluster")

CUDA_PROCESS_BYTES = 2 * 2**30
"""An allowance for the host memory of the CUDA libraries in each process."""
MAX_PINNED_SHARE = 0.2
"""The share of the usable host memory that separate copies may take. They wake faster, but the
trainer has not yet taken its own memory when the replicas first sleep."""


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


def select_sleep_registry(config: EngineConfig, n_replicas: int) -> Path | None:
    """Return the `Engine.sleep_registry` of this node, or None if each replica may pin a copy."""
    if n_replicas == 1 or config.device == "cpu":
        return None
    need = n_replicas * (estimate_weight_bytes(config) or 0)
    if need <= MAX_PINNED_SHARE * read_usable_host_bytes():
        return None
    return get_lock_folder() / f"weights-{socket.gethostname()}"  # Nodes may share Ray's folder.


def describe_sleep(config: EngineConfig, n_replicas: int, is_shared: bool = False) -> str:
    """Describe the host memory that all replicas need to keep their weights during sleep."""
    if config.tensor_parallel > 1:  # Sharded weights are always discarded.
        return ""
    n_copies = 1 if is_shared else n_replicas
    need = n_copies * (estimate_weight_bytes(config) or 0)
    usable = read_usable_host_bytes()
    copies = "one shared copy" if is_shared else "each replica's pinned copy"
    line = (
        f"Sleep at level 1 needs {format_bytes(need)} of host memory per machine, for {copies} of "
        "the weights"
    )
    if need <= usable:
        return f"{line}."
    return (
        f"{line}, but only {format_bytes(usable)} can be used. A replica without room discards "
        "its weights, and reloads them when it wakes."
    )
