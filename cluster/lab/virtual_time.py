"""A virtual clock for tests and simulations, so that timers do not depend on machine speed.

Inside `virtual_time()`, event loops started by this thread never wait for a timer. When all tasks
are waiting, the clock (this thread's `time.monotonic`, and therefore `loop.time`) jumps to the next
timer. A deadline thus never expires while work can still be done before it, however busy the
machine is, and long deadlines cost no real time. The clock stands still while the loop waits for
work in other threads.

A test must not poll with `asyncio.sleep(0)` for something that needs a timer, because no time
passes while it polls.
"""

from __future__ import annotations

import asyncio
import math
import selectors
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from contextlib import contextmanager
from typing import Any, TypeVar
from unittest.mock import patch

T = TypeVar("T")


class _Clock:
    """A replacement for `time.monotonic` that is virtual in the creating thread only."""

    def __init__(self, work_takes_time: bool, start: float | None) -> None:
        self._real = time.monotonic
        self._thread = threading.get_ident()
        self._read_cpu_time = time.thread_time if work_takes_time else float
        self.now = self._real() if start is None else start

    def is_owner_thread(self) -> bool:
        return threading.get_ident() == self._thread

    def __call__(self) -> float:
        return self.now + self._read_cpu_time() if self.is_owner_thread() else self._real()


class _Selector(selectors.DefaultSelector):
    """A selector that advances the virtual clock instead of waiting for the next timer.

    While an executor job is running, it waits in real time and leaves the clock unchanged.
    """

    def __init__(self, clock: _Clock) -> None:
        super().__init__()
        self._clock = clock
        self.n_executor_jobs = 0

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is not None and timeout <= 0:
            return super().select(0)  # A callback is ready to run.
        if timeout is None or self.n_executor_jobs:
            return super().select(None)
        ready = super().select(0)
        if not ready:
            self._clock.now += timeout
        return ready


class _Loop(asyncio.SelectorEventLoop):
    """An event loop on the virtual clock."""

    def __init__(self, clock: _Clock) -> None:
        self._virtual_clock = clock
        self._virtual_selector = _Selector(clock)
        super().__init__(self._virtual_selector)
        # After 194 days of uptime, adding asyncio's 1 ns has no effect, and no timer would be due.
        self._clock_resolution = max(1e-9, 2 * math.ulp(clock.now))

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., object], *args: Any, **options: Any
    ) -> asyncio.TimerHandle:
        # asyncio fires a timer up to 1 ns early. A real clock moves on, but on this one a task
        # that waits for the remainder would wait forever.
        def call_on_time() -> None:
            self._virtual_clock.now += max(when - self.time(), 0)
            callback(*args)

        return super().call_at(when, call_on_time, **options)

    def run_in_executor(  # type: ignore[override]
        self, executor: Executor | None, func: Callable[..., T], *args: Any
    ) -> asyncio.Future[T]:
        self._virtual_selector.n_executor_jobs += 1
        future = super().run_in_executor(executor, func, *args)
        future.add_done_callback(self._count_finished_job)
        return future

    def _count_finished_job(self, _: object) -> None:
        self._virtual_selector.n_executor_jobs -= 1


def advance_clock(seconds: float) -> None:
    """Advance the virtual clock as if this thread's event loop had been blocked for `seconds`."""
    clock: Any = time.monotonic
    clock.now += seconds


@contextmanager
def virtual_time(work_takes_time: bool = False, start: float | None = None) -> Iterator[None]:
    """Use a virtual clock in the event loops that `asyncio.run` starts in this thread.

    Args:
        work_takes_time: Also advance the clock by this thread's CPU time, as if it had a dedicated
            core.
        start: The clock's first value, by default the real one. Its rounding decides the order of
            timers that are due together.
    """
    clock = _Clock(work_takes_time, start)
    real_loop = asyncio.events.new_event_loop

    def new_loop() -> asyncio.AbstractEventLoop:
        return _Loop(clock) if clock.is_owner_thread() else real_loop()

    with (
        patch.object(time, "monotonic", clock),
        patch.object(asyncio.events, "new_event_loop", new_loop),
    ):
        yield
