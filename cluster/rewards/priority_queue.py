"""The priority queue in which samples wait for a rule, a function or an external judge.

As in a model's queue, a sample gains one priority level per `scheduler.ageing_s`. All age alike, so
a priority is a fixed *head start*: the seconds by which a sample counts as having arrived earlier.
"""

from __future__ import annotations

import heapq
import itertools
import math
import time
from threading import Lock
from typing import Generic, TypeVar

T = TypeVar("T")


class PriorityQueue(Generic[T]):
    """Items in the order of their arrival, less their head starts. Any thread may use it."""

    def __init__(self) -> None:
        self._heap: list[tuple[float, int, T]] = []
        self._numbers = itertools.count()
        self._lock = Lock()

    def __len__(self) -> int:
        return len(self._heap)

    def put(self, item: T, head_start_s: float = 0.0) -> None:
        """Add an item that has just arrived."""
        with self._lock:
            heapq.heappush(self._heap, (time.monotonic() - head_start_s, next(self._numbers), item))

    def put_first(self, item: T) -> None:
        """Put an item that has had its turn before all others."""
        with self._lock:
            heapq.heappush(self._heap, (-math.inf, -next(self._numbers), item))

    def pop(self) -> T:
        """Remove and return the first item. Raises IndexError."""
        with self._lock:
            return heapq.heappop(self._heap)[-1]
