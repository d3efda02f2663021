"""Waits for a client actor's results for as long as the service makes progress."""

from __future__ import annotations

import asyncio
import math
import threading
import time
from concurrent.futures import Future
from typing import Any

import ray
from ray.exceptions import GetTimeoutError, PendingCallsLimitExceeded

from cluster.errors import InvalidInput
from cluster.serving.calls import ScoreResult
from cluster.serving.client.actor_call import ActorCall
from cluster.serving.progress import MAX_CHECK_INTERVAL_S, Progress, StallTimer

QUERY_TIMEOUT_S = 3 * MAX_CHECK_INTERVAL_S
_UNRESPONSIVE = Progress(cause="it does not respond")
_TOO_OLD = Progress(cause="its release is too old to report progress, so it may only be busy")


class Stalled(Exception):
    """A wait has run out of patience."""

    def __init__(self, timer: StallTimer) -> None:
        self._error = timer.make_error()

    def list_errors(self, n: int) -> list[ScoreResult]:
        """Return the results of a call with `n` items."""
        return [self._error.at(i) for i in range(n)]


class ActorProgress:
    """Follows the service's progress for any number of calls, threads and event loops.

    The actor is asked in the background, so one that hangs does not delay the timeout. Calls that
    return within `StallTimer.interval_s` cause no query.
    """

    def __init__(self, patience_s: float) -> None:
        self._patience_s = patience_s
        self._latest = _UNRESPONSIVE
        self._lock = threading.Lock()
        self._query: tuple[ActorCall, Future[Any]] | None = None
        self._asked_at = self._returned_at = -math.inf

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._patience_s,)

    def get(self, actor: Any, ref: Any) -> Any:
        """Return the value of `ref`, a call to `actor`. Raises Stalled."""
        timer = StallTimer(self._patience_s)
        while True:
            try:
                value = ray.get(ref, timeout=timer.interval_s)
                self._returned_at = time.monotonic()
                return value
            except GetTimeoutError:
                if self.has_stalled(actor, timer):
                    raise Stalled(timer) from None

    async def get_async(self, actor: Any, ref: Any) -> Any:
        """Like `get`, without blocking the event loop."""
        timer, future = StallTimer(self._patience_s), asyncio.ensure_future(ref)
        try:
            while not (await asyncio.wait([future], timeout=timer.interval_s))[0]:
                if self.has_stalled(actor, timer):
                    raise Stalled(timer)
            self._returned_at = time.monotonic()
            return future.result()
        finally:
            future.cancel()

    def has_stalled(self, actor: Any, timer: StallTimer) -> bool:
        """Update `timer` and return whether it has expired. Call this every `timer.interval_s`."""
        with self._lock:
            try:
                self._refresh(actor, timer.interval_s / 2)
            except (InvalidInput, AttributeError):
                self._latest = _TOO_OLD
            except PendingCallsLimitExceeded:  # Ray refuses the query too.
                self._latest = Progress(self._returned_at, "none of the pending calls has returned")
            except Exception:  # Ray has many types for a lost process.
                self._latest = _UNRESPONSIVE
        timer.update(self._latest)
        return timer.left_s <= 0

    def _refresh(self, actor: Any, fresh_s: float) -> None:
        """Read the response to the last query, and send the next one."""
        age_s = time.monotonic() - self._asked_at
        if self._query is not None:
            call, response = self._query
            if not response.done():
                if age_s > QUERY_TIMEOUT_S:
                    self._query, self._latest = None, _UNRESPONSIVE
                return
            self._query = None
            report = call.parse(response.result())
            self._latest = Progress(self._asked_at - report["idle_s"], report["cause"])
        if age_s >= fresh_s:
            self._asked_at = time.monotonic()
            call = ActorCall(actor, "progress", {})
            self._query = call, call.ref.future()
