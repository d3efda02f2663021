"""Scoring requests that continue between a client's polls; see `cluster.serving.client.polling`.

Proxies limit how long a response may take, and a request that was sent again would lose its place
in the queue and its finished work. A polled request is read, scored and counted once. It is
cancelled when its client disconnects, stops polling or polls with a wait of 0.
"""

from __future__ import annotations

import asyncio
import json
import math
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextvars import Context
from typing import Any

from fastapi import Response
from fastapi.responses import JSONResponse

from cluster.errors import InvalidInput
from cluster.serving.client.polling import WAIT_HEADER
from cluster.serving.progress import MIN_CHECK_INTERVAL_S, Progress
from cluster.serving.runtime.cached_call import CachedCall

ABANDONED_AFTER_S = 60.0
"""Seconds without a poll after which a request is cancelled, or its response is dropped."""


class PolledRequests:
    """The polled requests of one Ingress replica. Use it from one event loop.

    Args:
        deadline_s: The setting `http.deadline_s`.
        fetch_progress: Returns the service's progress.
        forward: Calls `poll_here` on the other replicas, and returns the owner's response.
    """

    def __init__(
        self,
        deadline_s: float,
        fetch_progress: Callable[[], Awaitable[Progress]],
        forward: Callable[[str, float], Awaitable[Response | None]],
    ) -> None:
        self._deadline_s, self._fetch_progress, self._forward = deadline_s, fetch_progress, forward
        self._tasks: dict[str, asyncio.Task[Response]] = {}
        self._expiries: dict[str, asyncio.TimerHandle] = {}
        self._progress = Progress()
        self._refresh = CachedCall(self._update_progress, MIN_CHECK_INTERVAL_S)

    def read_wait_s(self, headers: Mapping[str, str]) -> float | None:
        """Return the time within which to respond, or None if the client does not poll."""
        if (text := headers.get(WAIT_HEADER)) is None:
            return None
        if not re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,20})?", text):
            raise InvalidInput(f"{WAIT_HEADER} must be a number of seconds, such as 10 or 0.5")
        # By default, clients give up after `deadline_s` without a report of progress.
        return min(float(text), self._deadline_s / 4)

    def count_uncollected(self) -> int:
        """Return the number of finished responses that wait for a poll."""
        return sum(task.done() for task in self._tasks.values())

    async def start(self, respond: Coroutine[Any, Any, Response], wait_s: float) -> Response:
        """Run `respond`, and return its response, or 202 after `wait_s`."""
        token = secrets.token_hex(16)
        # In the request's context, Serve would cancel the task's calls together with the request.
        self._tasks[token] = asyncio.create_task(respond, context=Context())
        response = await self._wait(token, wait_s)
        assert response is not None, "nobody else has the token"
        return response

    async def poll(self, token: str, wait_s: float) -> Response | None:
        """Wait for a request of any replica. Return None if it is unknown or cancelled."""
        return await (self.poll_here if token in self._tasks else self._forward)(token, wait_s)

    async def poll_here(self, token: str, wait_s: float) -> Response | None:
        """Like `poll`, for the requests of this replica."""
        if not wait_s:
            self._drop(token)
        return await self._wait(token, wait_s) if token in self._tasks else None

    async def _wait(self, token: str, wait_s: float) -> Response | None:
        task, loop = self._tasks[token], asyncio.get_running_loop()
        self._stop_expiry(token)
        # The query runs beside the wait, because it is slow when the service has stalled.
        query = loop.call_later(wait_s / 2, self._refresh.start)
        try:
            await asyncio.wait([task], timeout=wait_s)
        except asyncio.CancelledError:
            self._drop(token)
            raise
        finally:
            query.cancel()
        if not task.done():
            self._stop_expiry(token)
            self._expiries[token] = loop.call_later(ABANDONED_AFTER_S, self._drop, token)
            return self._report(202, {"poll": token, "patience_s": self._deadline_s})
        self._drop(token)
        if task.cancelled():
            return None
        if (response := task.result()).status_code != 429:
            return response
        self._refresh.start()
        headers = {"Retry-After": response.headers.get("Retry-After", "1")}
        return self._report(429, json.loads(bytes(response.body)), headers)

    def _report(
        self, status: int, body: dict[str, Any], headers: Mapping[str, str] | None = None
    ) -> Response:
        at, cause = self._progress
        idle_s = time.monotonic() - at if math.isfinite(at) else None
        return JSONResponse(body | {"idle_s": idle_s, "cause": cause}, status, headers)

    async def _update_progress(self) -> None:
        self._progress = await self._fetch_progress()

    def _stop_expiry(self, token: str) -> None:
        if expiry := self._expiries.pop(token, None):
            expiry.cancel()

    def _drop(self, token: str) -> None:
        self._stop_expiry(token)
        if task := self._tasks.pop(token, None):
            task.cancel()
