"""Which of a `Rewards` replica's GPUs each process of a function with `gpus` uses.

Ray reserves GPUs for the replica as a whole. As in Ray, a fraction only decides which processes
share a GPU, and does not limit their memory.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from cluster.config import RewardConfig

Devices = Mapping[str, Sequence[Sequence[str]]]
"""The GPUs of each process, by the name of its reward."""
UNITS = 10_000
"""The parts of a GPU in which Ray counts."""


@dataclass(frozen=True, slots=True)
class GpuLayout:
    """The functions' processes, packed onto GPUs from the largest to the smallest.

    Attributes:
        positions: The GPUs of each process, counted from 0, by the name of its reward.
        loads: The `UNITS` that are taken of each GPU.
    """

    positions: Mapping[str, Sequence[Sequence[int]]]
    loads: Sequence[int]

    @classmethod
    def of(cls, rewards: Mapping[str, RewardConfig]) -> GpuLayout:
        """Return the layout of the rewards that have `gpus`."""
        positions = {}
        loads: list[int] = []
        for name, reward in sorted(rewards.items(), key=lambda item: -item[1].gpus):
            if reward.gpus:
                positions[name] = [_place(reward.gpus, loads) for _ in range(reward.processes)]
        return cls(positions, loads)

    @property
    def n_gpus(self) -> int:
        return len(self.loads)

    @property
    def n_reserved(self) -> float:
        """The replica's `num_gpus`. Ray accepts a fraction only below 1."""
        return self.loads[0] / UNITS if self.n_gpus == 1 else self.n_gpus

    def assign(self, gpus: Sequence[str]) -> Devices:
        """Return each process's share of `gpus`, which has at least `n_gpus` entries."""
        return {
            name: [[gpus[i] for i in process] for process in processes]
            for name, processes in self.positions.items()
        }

    def describe(self) -> str:
        """Say which rewards need how many GPUs."""
        names = " and ".join(f"rewards.{name}" for name in self.positions)
        return f"the processes of {names} need {self.n_reserved:g} GPU(s) on one node"


def has_gpu_functions(rewards: Mapping[str, RewardConfig]) -> bool:
    return any(reward.gpus for reward in rewards.values())


def _place(gpus: float, loads: list[int]) -> list[int]:
    """Add one process to `loads`, and return its GPUs."""
    if gpus >= 1:
        first = len(loads)
        loads += [UNITS] * int(gpus)
        return list(range(first, len(loads)))
    units = max(1, round(gpus * UNITS))
    position = next((i for i, load in enumerate(loads) if load + units <= UNITS), len(loads))
    if position == len(loads):
        loads.append(0)
    loads[position] += units
    return [position]
