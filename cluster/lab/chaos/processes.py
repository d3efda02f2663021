"""Finds, signals and measures the processes of a chaos run.

A frozen process cannot respond to a query, so processes are identified by the titles that Ray sets,
among this process's descendants.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections import defaultdict
from pathlib import Path

import psutil

ROLES = {
    "Replica": "ray::ServeReplica:{app}:Replica",
    "Batcher": "ray::ServeReplica:{app}:Batcher",
    "Ingress": "ray::ServeReplica:{app}:Ingress",
    "Rewards": "ray::ServeReplica:{app}:Rewards",
    "Client": "ray::RewardClient",
    "Controller": "ray::ServeController",
    "Proxy": "ray::ProxyActor",
}
"""Maps each kind of process (its role) to the start of the process title that Ray sets."""
MIB = 2**20
GROWTH_MIB = 48.0
"""The leak threshold in MiB. A process counts as leaking if its peak memory in the last third of a
run exceeds its peak in the middle third by more than this."""
MIN_SAMPLES = 60
"""The number of memory samples, taken about once per second, that leak detection requires. Shorter
runs are dominated by warm-up."""


def find_pids(role: str, app: str = "") -> list[int]:
    """Return the ids of the running processes of one kind.

    Args:
        role: A key of `ROLES`, or "Worker" for the processes that run reward functions.
        app: The Serve app, for the roles of which each app has its own processes.
    """
    if role == "Worker":
        return [
            each.pid
            for each in _list_descendants()
            if "cluster.rewards.worker" in _read_title(each)
        ]
    title = ROLES[role].format(app=app)
    return [each.pid for each in _list_descendants() if _read_title(each).startswith(title)]


def send_signal(pid: int, number: signal.Signals) -> bool:
    """Send a signal to a process, and return whether the process still existed."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)
        return True
    return False


class MemoryMonitor:
    """Tracks memory use over a run, to detect leaks in the service's and Ray's processes.

    Attributes:
        samples: For each kind of process, the private memory in MiB of its largest process at each
            sampling time.
    """

    def __init__(self, apps: list[str]) -> None:
        self._titles = {
            f"{app}: {role}" if "{app}" in title else role: title.format(app=app)
            for app in apps
            for role, title in ROLES.items()
        }
        self.samples: dict[str, list[float]] = defaultdict(list)

    def sample(self) -> None:
        """Record the current memory of the largest process of each kind."""
        largest: dict[str, float] = {}
        for process in _list_descendants():
            role = self._find_role(_read_title(process))
            if role:
                largest[role] = max(largest.get(role, 0.0), _measure_private_mib(process))
        for role, size in largest.items():
            self.samples[role].append(size)

    def _find_role(self, title: str) -> str:
        """Return the kind of process that has this title, such as Replica or Batcher.

        For other processes, such as Ray's own, this is the program name.
        """
        for role, start in self._titles.items():
            if title.startswith(start):
                return role
        return parse_program_name(title)

    def peak_by_third(self, role: str) -> tuple[float, float, float]:
        """Return the peak memory in MiB in each third of the run, for processes of kind `role`."""
        samples = self.samples[role]
        cut = max(1, len(samples) // 3)
        parts = samples[:cut], samples[cut : 2 * cut] or samples, samples[2 * cut :] or samples
        return max(parts[0]), max(parts[1]), max(parts[2])

    def describe_leaks(self) -> list[str]:
        """Return a message for each kind of process whose memory kept growing."""
        sampled_roles = [
            role for role, samples in self.samples.items() if len(samples) >= MIN_SAMPLES
        ]
        peaks = {role: self.peak_by_third(role) for role in sampled_roles}
        return [
            f"possible memory leak: the {role} process grew from {second:.0f} to {last:.0f} MiB"
            for role, (_, second, last) in peaks.items()
            if last - second > GROWTH_MIB
        ]


def parse_program_name(title: str) -> str:
    """Return the script or program name in a process title.

    Returns "" if the title is empty or starts with `ray::IDLE` or `ray::SERVE_`.
    """
    words = title.split()
    if not words or words[0].startswith(("ray::SERVE_", "ray::IDLE")):
        return ""
    scripts = (word for word in words if word.endswith(".py"))
    is_interpreter = Path(words[0]).name.startswith("python")
    return Path(next(scripts, words[0]) if is_interpreter else words[0]).name


def _list_descendants() -> list[psutil.Process]:
    descendants: list[psutil.Process] = psutil.Process().children(recursive=True)
    return descendants


def _read_title(process: psutil.Process) -> str:
    with contextlib.suppress(psutil.Error):
        return " ".join(process.cmdline())
    return ""


def _measure_private_mib(process: psutil.Process) -> float:
    """Return a process's private memory, which excludes the object store, or 0 if it exited."""
    with contextlib.suppress(psutil.Error):
        memory = process.memory_info()
        return float(memory.rss - memory.shared) / MIB
    return 0.0
