"""Fetches a deployment's partial results: the caller's side of `serving/polled_parts.py`."""

from __future__ import annotations

import asyncio
import random
import uuid
from collections.abc import AsyncGenerator
from typing import Any

from ray.exceptions import RayTaskError
from ray.serve.exceptions import RayServeException

from cluster import __version__
from cluster.calls.deadline import await_by_deadline
from cluster.calls.retry import IncompleteResponse, is_being_cancelled
from cluster.runtime.names import routers
from cluster.serving.batching.router import ONLY
from cluster.serving.protocol import NotBegun
from cluster.serving.stamp import make_mismatch_error

POLL_PAUSE_S = 0.1
"""The wait before the first poll, which most calls never need, and after one that found nothing."""


async def fetch_parts(
    handle: Any,
    method: str,
    message: bytes | bytearray,
    deadline: float | None,
    replica_id: str | None = None,
) -> AsyncGenerator[bytes, None]:
    """Yield what a generator method of a deployment yields. Closing cancels the request.

    Args:
        handle: That of a deployment with `PolledParts`.
        method: The name of the method.
        message: Its argument.
        deadline: See `await_by_deadline`.
        replica_id: The replica to call. The default is a random one.
    """
    token = uuid.uuid4().hex
    replica_id = replica_id or _choose_replica(handle)
    only = {ONLY: replica_id} if replica_id else {}
    response = handle.collect_parts.remote(method, message, token, **only)
    whole = asyncio.create_task(_await_whole(response, deadline))
    poll = None
    n_received = 0
    pause_s = POLL_PAUSE_S
    try:
        while not (await asyncio.wait([whole], timeout=pause_s))[0]:
            poll = asyncio.create_task(_poll(handle, token, n_received, only))
            await asyncio.wait([whole, poll], return_when=asyncio.FIRST_COMPLETED)
            parts = poll.result() if poll.done() else []
            n_received += len(parts)
            pause_s = 0.0 if parts else POLL_PAUSE_S
            for part in parts:
                yield part
        for part in whole.result()[n_received:]:
            yield part
    finally:
        if poll:
            poll.cancel()
        if whole.cancel():
            response.cancel()
        whole.add_done_callback(lambda done: done.cancelled() or done.exception())


def _choose_replica(handle: Any) -> str | None:
    """Return a running replica, if one is known. Otherwise the polls find theirs by chance."""
    router = routers.get((handle.app_name, handle.deployment_name))
    running = list(router.curr_replicas) if router else []
    return random.choice(running).unique_id if running else None


async def _await_whole(response: Any, deadline: float | None) -> list[bytes]:
    try:
        parts: list[bytes] = await await_by_deadline(response, deadline)
    except NotBegun as error:
        raise IncompleteResponse("the replica stopped before it got the request") from error
    except RayTaskError as error:
        if type(error.cause) is RayServeException:  # The replica has no such method.
            raise make_mismatch_error("of another build", __version__) from error
        raise
    return parts


async def _poll(handle: Any, token: str, n_received: int, only: dict[str, str]) -> list[bytes]:
    """Return the next parts. The call itself reports any failure."""
    try:
        response = handle.poll_parts.remote(token, n_received, **only)
        parts: list[bytes] = await await_by_deadline(response, None)
    except (Exception, asyncio.CancelledError):
        if is_being_cancelled():
            raise
        return []
    return parts
