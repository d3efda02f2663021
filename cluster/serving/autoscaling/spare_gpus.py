"""The GPUs that trainers leave to the service, read from Ray's placement groups.

A trainer that exits is often started again, so its GPUs count as taken for a while.
"""

from __future__ import annotations

import math
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, NamedTuple

POLL_INTERVAL_S = 2.0
RESTART_S = 600.0
"""How long the GPUs of a trainer that has exited are left for it."""


class Room(NamedTuple):
    """The number of replicas that fit beside the trainers, and whether one of those has exited."""

    replicas: int
    is_trainer_away: bool


class SpareGpus:
    """Follows the cluster's GPUs. It reads them in a thread, so the controller never waits."""

    def __init__(self) -> None:
        self._thread = ThreadPoolExecutor(1, "spare-gpus")
        self._reading: Future[tuple[float, float, float]] | None = None
        self._read_at = self._peak_at = -math.inf
        self._total = self._held = self._free = self._peak = 0.0

    def poll(self, now: float) -> None:
        """Take in a finished reading, and start the next when it is due."""
        if self._reading is not None and self._reading.done():
            if self._reading.exception() is None:
                self.observe(*self._reading.result(), now)
            self._reading = None
        if self._reading is None and abs(now - self._read_at) >= POLL_INTERVAL_S:
            self._reading = self._thread.submit(_read_gpus)
            self._read_at = now

    def observe(self, total: float, held: float, free: float, now: float) -> None:
        """Record the cluster's GPUs: all, those in trainers' placement groups, and free ones."""
        self._peak -= max(0.0, self._total - total)  # The trainer's nodes may have left with it.
        self._total = total
        self._held = held
        self._free = free
        if held >= self._peak or now - self._peak_at > RESTART_S:
            self._peak = held
            self._peak_at = now

    def find_room(self, gpus_per_replica: float, n_running: int) -> Room | None:
        """Return the room for replicas, or None if no trainer has held a GPU recently."""
        if not self._peak:
            return None
        if n_running and (used := self._total - self._held - self._free) > 0:
            gpus_per_replica = min(gpus_per_replica, used / n_running)  # It may be a fraction.
        n_replicas = max(1, int((self._total - self._peak) / gpus_per_replica))
        return Room(n_replicas, self._held < self._peak)


def _read_gpus() -> tuple[float, float, float]:
    import ray

    untyped: Any = ray
    total = untyped.cluster_resources().get("GPU", 0)
    if not total:
        return 0, 0, 0
    groups = untyped.util.placement_group_table().values()
    held = sum(
        bundle.get("GPU", 0)
        for group in groups
        if group["state"] == "CREATED" and not group["name"].startswith("SERVE_")
        for bundle in group["bundles"].values()
    )
    return total, held, untyped.available_resources().get("GPU", 0)
