"""The time and memory limits of a reward function's process, which its parent enforces.

A limit inside the process would raise an exception there, and a function that catches it would
return its fallback as a reward. What a function loads does not count against either limit.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from dataclasses import dataclass

import psutil

from cluster.config import RewardConfig

START_TIMEOUT_S = 120.0
"""The time that a process may take to import its rule or function, and again for the first call."""
MAX_LOADING_REWARDS = 100
"""The rewards after which a process counts as loaded, even if none of its calls was slow."""
MEMORY_INTERVAL_S = 0.05
CHILDREN_INTERVAL_S = 1.0
"""Seconds between searches for child processes, each of which reads the whole process table."""


@dataclass(slots=True)
class FirstCall:
    """What a function needed for its first reward. All its processes share this measurement."""

    seconds: float | None = None
    n_bytes: int = 0


class FunctionLimits:
    """The limits of one process, from the moment that it has imported its function."""

    def __init__(self, pid: int, memory_mib: int, first_call: FirstCall) -> None:
        self._first_call = first_call
        self._limit = memory_mib * 2**20
        self._process = psutil.Process(pid)
        self._children = list[psutil.Process]()
        self._imported = self._peak = _measure_memory(self._process)
        is_default = memory_mib == RewardConfig().memory_mib
        self._load_limit = psutil.virtual_memory().available // 2 if is_default else 0
        self._is_loaded = False
        self._longest_s = 0.0
        self._n_rewards = 0
        self._called_at = self._measured_at = self._listed_at = time.monotonic()

    @property
    def load_s(self) -> float:
        """The seconds by which a call may exceed its timeout, because the function is loading."""
        if self._is_loaded:
            return 0.0
        seconds = self._first_call.seconds
        return START_TIMEOUT_S if seconds is None else min(START_TIMEOUT_S, 2 * seconds)

    def note_call(self) -> None:
        """Record that the process, which was idle, has received responses."""
        self._called_at = time.monotonic()

    def note_result(self, is_reward: bool) -> None:
        """Record that the function has returned a reward, or has raised.

        A call may load and then fail, and one may return early without loading.
        """
        if self._is_loaded:
            return
        first_call = self._first_call
        self._n_rewards += is_reward
        self._longest_s = max(self._longest_s, time.monotonic() - self._called_at)
        if is_reward and first_call.seconds is None:
            peak = max(self._peak, _measure_memory(self._process))
            first_call.n_bytes = min(self._load_limit, peak - self._imported)
            first_call.seconds = self._longest_s
        if first_call.seconds is not None:
            was_slow = self._longest_s >= first_call.seconds / 2
            self._is_loaded = was_slow or self._n_rewards >= MAX_LOADING_REWARDS

    @contextlib.contextmanager
    def moving_weights(self) -> Iterator[None]:
        """Count what the process gains or loses within the block as a part of what it loaded."""
        before = _measure_memory(self._process)
        yield
        self._imported += _measure_memory(self._process) - before

    def check_memory(self) -> None:
        """Raise MemoryError if the process or one of its descendants holds too much memory."""
        if (now := time.monotonic()) < self._measured_at + MEMORY_INTERVAL_S:
            return
        self._measured_at = now
        if now > self._listed_at + CHILDREN_INTERVAL_S:
            self._listed_at = now
            with contextlib.suppress(psutil.Error):
                self._children = self._process.children(recursive=True)
        held = max(map(_measure_memory, [self._process, *self._children]))
        self._peak = max(self._peak, held)
        first_call = self._first_call
        loaded = self._load_limit if first_call.seconds is None else first_call.n_bytes
        if held > self._imported + loaded + self._limit:
            raise MemoryError


def _measure_memory(process: psutil.Process) -> int:
    """Return a process's resident bytes without mapped files, or 0 if it has exited."""
    try:
        memory = process.memory_info()
    except psutil.Error:
        return 0
    return int(memory.rss - memory.shared)
