"""HTTP backpressure: limits on body size, upload time, and requests and tokens in flight."""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Iterator
from contextlib import contextmanager

from fastapi import Request
from starlette.requests import ClientDisconnect

from cluster.config import HttpConfig
from cluster.errors import Cancelled, InvalidInput, NotReady, Overloaded, TooLong
from cluster.serving.http.upload_timer import Ping, UploadTimer

KEEP_TURN_S = 4.0
"""Seconds for which room is reserved for a rejected request. It is asked to retry after one."""
MAX_TICKETS = 10_000


class BodyReader:
    """Reads request bodies within size and time limits. Use it from one event loop."""

    def __init__(self, config: HttpConfig, ping_proxies: Ping | None = None) -> None:
        self._config = config
        self._timer = UploadTimer(config, ping_proxies)

    async def read(self, request: Request) -> bytes:
        """Read the request body.

        Raises:
            TooLong: The body exceeds `max_body_bytes`. This is raised as early as possible.
            TooSlow: The upload stalled, or was dropped to make room.
            Overloaded: Too much data is already being uploaded.
            InvalidInput: The body is compressed, and so could expand beyond the limits.
        """
        max_bytes = self._config.max_body_bytes
        encoding = request.headers.get("content-encoding", "identity")
        if encoding.lower() not in ("", "identity"):
            raise InvalidInput(
                f"unsupported `Content-Encoding` {encoding!a:.40}; send the request body "
                "uncompressed"
            )
        declared = request.headers.get("content-length", "")
        if declared.isdecimal() and int(declared[:20]) > max_bytes:
            raise _make_body_size_error(max_bytes)
        body = bytearray()
        try:
            async with self._timer.watch() as add_bytes:
                async for chunk in request.stream():
                    if len(body) + len(chunk) > max_bytes:
                        raise _make_body_size_error(max_bytes)
                    add_bytes(len(chunk))
                    body += chunk
        except ClientDisconnect:
            raise Cancelled("the client disconnected before its request was read") from None
        return bytes(body)


def _make_body_size_error(max_bytes: int) -> TooLong:
    return TooLong(
        f"the request body has more than {max_bytes} bytes; send fewer conversations per request, "
        "or raise http.max_body_bytes",
        kind="body_too_large",
    )


class RequestLimit:
    """Limits the requests and tokens in flight. Use it from one event loop.

    A rejected request draws a ticket. Room is reserved for the lowest ticket that is being retried,
    so that newer or smaller requests cannot starve it. Health probes bypass the limit, so they
    succeed under any load.

    Attributes:
        draining: Reject all new requests.
        n_in_flight: The number of requests in flight.
    """

    def __init__(self, config: HttpConfig) -> None:
        self.draining = False
        self._max_requests = config.max_requests
        self._max_tokens = config.max_tokens_per_request
        self.n_in_flight = 0
        self._tokens = 0
        self._tickets: dict[tuple[int, int | None], float] = {}
        self._next_ticket = itertools.count()
        self._turn = math.inf
        self._reserved_tokens = 0
        self._reserved_until = 0.0

    @contextmanager
    def admit(self, min_tokens: int, request_id: int | None = None) -> Iterator[None]:
        """Count a request as in flight while the `with` block runs, or reject it.

        The sum of `min_tokens` over all requests in flight is limited too, by the same setting that
        limits one request: `http.max_tokens_per_request`.

        Args:
            min_tokens: A lower bound on the request's tokens, which assumes 16 characters per
                token. English has 4 to 5, so the true count can be a few times larger.
            request_id: A number that a retry repeats. Without one, the size identifies a request.

        Raises:
            Overloaded: Too many requests or tokens are in flight.
            NotReady: The service is shutting down.
        """
        if self.draining:
            raise NotReady(
                "the service is shutting down and rejects new requests; retry later or use "
                "another instance"
            )
        key = min_tokens, request_id
        n_requests = self.n_in_flight
        n_tokens = self._tokens + min_tokens
        if time.monotonic() > self._reserved_until:
            self._turn = math.inf
        if self._turn < self._tickets.get(key, math.inf):
            n_requests = n_requests + 1
            n_tokens = n_tokens + self._reserved_tokens
        if n_requests >= self._max_requests:
            raise self._reject(
                key,
                f"too many requests are in flight ({n_requests}); retry later, or raise "
                "http.max_requests",
            )
        if n_requests and n_tokens > self._max_tokens:
            raise self._reject(
                key,
                "too many tokens are in flight in other requests, counting images by their size; "
                "retry later, or raise http.max_tokens_per_request, which also limits the total "
                "over all requests",
            )
        if self._tickets.pop(key, None) == self._turn:
            self._turn = math.inf
        self.n_in_flight += 1
        self._tokens += min_tokens
        try:
            yield
        finally:
            self.n_in_flight -= 1
            self._tokens -= min_tokens

    def _reject(self, key: tuple[int, int | None], message: str) -> Overloaded:
        if key not in self._tickets:  # It may never be retried, so nothing is reserved yet.
            self._tickets[key] = next(self._next_ticket)
            if len(self._tickets) > MAX_TICKETS:
                del self._tickets[next(iter(self._tickets))]
        elif self._tickets[key] <= self._turn:
            self._turn = self._tickets[key]
            self._reserved_tokens = key[0]
            self._reserved_until = time.monotonic() + KEEP_TURN_S
        return Overloaded(message, retry_after_s=1.0)
