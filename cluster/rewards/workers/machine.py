"""The cores and memory that a machine can spare for further workers of `math`."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from threading import Lock

import psutil

from cluster.config import RewardConfig
from cluster.config.given import is_given
from cluster.cores import count_cores

MAX_MATH_WORKERS = 8


def _read_available_bytes() -> int:
    return int(psutil.virtual_memory().available)


@dataclass(frozen=True, slots=True)
class Machine:
    """The number of usable cores, and a function that returns the free memory."""

    n_cores: int = field(default_factory=count_cores)
    read_free_bytes: Callable[[], int] = _read_available_bytes


def may_grow(reward: RewardConfig) -> bool:
    """Return whether a reward may start more workers. A user's function may hold state."""
    return _is_math(reward) and not is_given(reward, "processes")


class WorkerBudget:
    """The further workers that all `math` rewards of one process may start together.

    Attributes:
        size: Their number, apart from the workers that each reward has in any case.
    """

    def __init__(self, rewards: Collection[RewardConfig], machine: Machine) -> None:
        n_fixed = sum(reward.processes for reward in rewards if _is_math(reward))
        self.size = max(0, min(MAX_MATH_WORKERS, machine.n_cores // 2) - n_fixed)
        self._machine = machine
        self._n_taken = 0
        self._lock = Lock()

    def acquire(self, memory_mib: int) -> bool:
        """Take one worker, if one is left and its memory limit is free."""
        with self._lock:
            if self._n_taken == self.size or self._machine.read_free_bytes() < memory_mib * 2**20:
                return False
            self._n_taken += 1
            return True

    def release(self) -> None:
        """Give back a worker that did not start."""
        with self._lock:
            self._n_taken -= 1


def _is_math(reward: RewardConfig) -> bool:
    return reward.rule is not None and reward.rule.math is not None
