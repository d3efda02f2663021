"""The GPU time that an application holds and uses, over the life of its batcher."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from cluster.serving.runs.summary import AppUsage

MAX_POINTS = 240


class UsageLog:
    """Cumulative GPU-seconds at evenly spaced times. The spacing doubles when the log is full."""

    def __init__(self, gpus_per_replica: int) -> None:
        self._gpus = gpus_per_replica
        self._points: list[tuple[float, float, float]] = []
        self._interval_s = 2.0

    def add(self, now: float, forward_s: float, n_replicas: int) -> None:
        """Record the total time of all forward passes so far, and the running replicas."""
        before, _, held = self._points[-1] if self._points else (now, 0.0, 0.0)
        if len(self._points) > 1 and before - self._points[-2][0] < self._interval_s:
            self._points.pop()
        if len(self._points) == MAX_POINTS:
            self._points = self._points[::2]
            self._interval_s = 2 * self._interval_s
        held += max(0.0, now - before) * n_replicas * self._gpus
        self._points.append((now, forward_s * self._gpus, held))

    def report(self, n_replicas: int, items: int, tokens: int, queued_tokens: int) -> AppUsage:
        """Return the log together with the batcher's current counters."""
        times, used, held = (tuple(point[i] for point in self._points) for i in range(3))
        return AppUsage(n_replicas, items, tokens, queued_tokens, times, used, held)


def combine_usage(parts: Sequence[AppUsage]) -> AppUsage:
    """Combine the reports of an application's batchers, which all see the same replicas."""
    oldest = min(parts, key=lambda part: part.times[:1] or (np.inf,))
    used = np.zeros(len(oldest.times))
    for part in parts:
        used += np.interp(oldest.times, part.times, part.gpu_s_used) if part.times else 0.0
    # A forward pass is counted when it ends. Move what exceeds the held GPUs to the time before.
    for i in reversed(range(1, len(used))):
        held = oldest.gpu_s_held[i] - oldest.gpu_s_held[i - 1]
        used[i - 1] = max(used[i - 1], used[i] - held)
    return replace(
        oldest,
        items=sum(part.items for part in parts),
        tokens=sum(part.tokens for part in parts),
        queued_tokens=sum(part.queued_tokens for part in parts),
        gpu_s_used=tuple(used.tolist()),
    )
