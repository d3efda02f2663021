"""Coalescer: merges the small concurrent calls of one event loop into larger requests."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from cluster.errors import RewardError
from cluster.types import Score

Results = list[Score | RewardError]
ScoreFunction = Callable[[Sequence[Any]], Awaitable[Results]]
MAX_IN_FLIGHT = 8
MAX_ITEMS = 128
"""Maximum conversations in a merged request. A larger call is sent alone."""


class Coalescer:
    """Merges the small concurrent scoring calls of one event loop into larger requests.

    A trainer that scores one sample per call has hundreds of calls in flight, each with its own
    connection, and its HTTP client then uses more time than the service. A coalescer runs only a
    few requests at once, and each carries the calls that arrived in the meantime. A call that is
    cancelled while it waits is never sent.

    Args:
        ask: The function that scores a merged request.
        under_way: The maximum number of requests in flight.
        max_items: The maximum number of conversations in a merged request.
    """

    def __init__(
        self, ask: ScoreFunction, under_way: int = MAX_IN_FLIGHT, max_items: int = MAX_ITEMS
    ) -> None:
        self._score, self._max_in_flight, self._max_items = ask, under_way, max_items
        self._waiting: list[tuple[Sequence[Any], asyncio.Future[Results]]] = []
        self._workers: set[asyncio.Task[None]] = set()

    async def score(self, conversations: Sequence[Any]) -> Results:
        """Score conversations in a request shared with other callers; return results in order.

        If the merged request raises a `RewardError`, each caller's conversations are sent again
        separately, so that only the caller that caused the error gets it.
        """
        future: asyncio.Future[Results] = asyncio.get_running_loop().create_future()
        self._waiting.append((conversations, future))
        # A finished worker stays in the set until its callback runs, one loop iteration later.
        if sum(not worker.done() for worker in self._workers) < self._max_in_flight:
            worker = asyncio.create_task(self._send_waiting_calls())
            self._workers.add(worker)
            worker.add_done_callback(self._workers.discard)
        return await future

    async def _send_waiting_calls(self) -> None:
        while calls := self._take_calls():
            await self._send(calls)

    def _take_calls(self) -> list[tuple[Sequence[Any], asyncio.Future[Results]]]:
        """Remove and return the oldest uncancelled calls that fit in one request."""
        waiting = [call for call in self._waiting if not call[1].done()]
        n_items = n_calls = 0
        for conversations, _ in waiting:
            n_items += len(conversations)
            if n_calls and n_items > self._max_items:
                break
            n_calls += 1
        self._waiting = waiting[n_calls:]
        return waiting[:n_calls]

    async def _send(self, calls: Sequence[tuple[Sequence[Any], asyncio.Future[Results]]]) -> None:
        try:
            results = await self._score(
                [item for conversations, _ in calls for item in conversations]
            )
        except RewardError as error:
            if len(calls) > 1:  # a single call may be the cause
                # Sent one after another, each call would wait for a whole timeout in an outage.
                await asyncio.gather(*(self._send([call]) for call in calls if not call[1].done()))
            elif not calls[0][1].done():
                calls[0][1].set_exception(error)
            return
        except Exception as error:
            for _, future in calls:
                if not future.done():
                    future.set_exception(error)
            return
        except asyncio.CancelledError:
            for _, future in calls:
                future.cancel()
            raise
        start = 0
        for conversations, future in calls:
            call_results = results[start : start + len(conversations)]
            start += len(conversations)
            if not future.done():
                future.set_result(
                    [
                        item if isinstance(item, Score) else item.at(i)
                        for i, item in enumerate(call_results)
                    ]
                )
