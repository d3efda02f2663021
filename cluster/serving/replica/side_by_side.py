"""Loading the next model beside the served one, so that a failed load loses nothing.

The old model's cache is freed first. Whether or not both fit, the replica ends up with the same
execution plan and cache size as a new one.
"""

from __future__ import annotations

from cluster.config import EngineConfig
from cluster.errors import RewardError
from cluster.serving.replica.backends import Backend, BackendFactory, SupportsCacheSizing


def load_beside(old: Backend, engine: EngineConfig, make_backend: BackendFactory) -> Backend | None:
    """Load the model of `engine` while `old` is in memory, or return None if both do not fit.

    A model that has loaded but lacked memory does not fit either: only a load without `old` gives
    the plan and the rewards of a fresh replica.
    """
    device = old.info.device
    if device.startswith("cuda") and getattr(make_backend, "takes_whole_gpu", False):
        return None
    if isinstance(old, SupportsCacheSizing):
        old.release_prefix_cache()
    is_simulated = not device.startswith(("cpu", "cuda"))
    new = make_backend(engine) if is_simulated else _load_if_it_fits(device, engine, make_backend)
    return None if getattr(new, "lacked_memory", False) else new


def _load_if_it_fits(
    device: str, engine: EngineConfig, make_backend: BackendFactory
) -> Backend | None:
    from cluster.engine.device.out_of_memory import count_failed_allocations
    from cluster.engine.device.selection import resolve_device
    from cluster.engine.weights.memory import estimate_weight_bytes, read_free_bytes

    needed = estimate_weight_bytes(engine)
    if needed is not None and needed > read_free_bytes(device):
        return None
    n_failed = count_failed_allocations(resolve_device(device))
    try:
        return make_backend(engine)
    except (RewardError, RuntimeError):  # Loaders and ranks wrap torch's out-of-memory error.
        if count_failed_allocations(resolve_device(device)) == n_failed:
            raise
    return None
