"""Runs the work of an event loop in an executor's threads, by priority."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress
from typing import Any, TypeVar

from cluster.rewards.priority_queue import PriorityQueue

T = TypeVar("T")
_Job = tuple[Callable[[], Any], asyncio.Future[Any]]


class PriorityExecutor:
    """Gives `threads` one task for each job. A task runs the job that is first when it starts."""

    def __init__(self, threads: Executor) -> None:
        self._threads = threads
        self._jobs: PriorityQueue[_Job] = PriorityQueue()

    def run(self, work: Callable[[], T], head_start_s: float) -> asyncio.Future[T]:
        """Queue `work`. Cancelling the future skips it, unless it has started."""
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._jobs.put((work, future), head_start_s)
        self._threads.submit(_run_first, self._jobs)
        return future


def _run_first(jobs: PriorityQueue[_Job]) -> None:
    work, future = jobs.pop()
    if future.cancelled():
        return
    try:
        outcome: tuple[Callable[[Any], None], Any] = future.set_result, work()
    except BaseException as error:
        outcome = future.set_exception, error
    with suppress(RuntimeError):  # The loop has closed.
        future.get_loop().call_soon_threadsafe(_settle, future, *outcome)


def _settle(future: asyncio.Future[Any], setter: Callable[[Any], None], value: Any) -> None:
    if not future.cancelled():
        setter(value)
