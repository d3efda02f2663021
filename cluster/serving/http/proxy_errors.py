"""Middleware for Serve's HTTP proxy that returns JSON errors and validates request ids.

Without it, the proxy returns a plain-text 500 when an Ingress dies or a request id is not text, and
echoes other malformed ids unchanged. A proxy that has just restarted has no routes yet and returns
404 for valid paths. The middleware replaces invalid request ids, and turns the other two errors
into 503. For a path that really does not exist, its 404 lists the route prefixes of the
applications.

Serve reads the middleware's import path from an environment variable on the proxy's node, which
must be set before Ray starts. `enable_proxy_errors` sets it for a cluster that this process starts.
If you run `ray start` yourself, first export
`RAY_SERVE_HTTP_PROXY_CALLBACK_IMPORT_PATH=cluster.serving.http.proxy_errors:middlewares`.
"""

from __future__ import annotations

import json
import os
from typing import get_args

from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.middleware import Middleware
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from cluster.errors import NotReady, RewardError
from cluster.serving.http.dialects.table import map_endpoints, map_error_formatters
from cluster.serving.http.errors import (
    ErrorFormatter,
    make_error_response,
    make_routing_error_response,
    read_or_create_request_id,
    replace_request_id,
    set_error_formatter,
)
from cluster.types import Dialect

CALLBACK_VARIABLE = "RAY_SERVE_HTTP_PROXY_CALLBACK_IMPORT_PATH"
CALLBACK_IMPORT_PATH = "cluster.serving.http.proxy_errors:middlewares"
PROXY_STATUSES = (408, 503)
"""Statuses that Serve's proxy generates itself, as plain text."""
NATIVE_PATHS = (
    *("/v1/score", "/v1/rank", "/v1/model", "/v1/tokenize", "/v1/status", "/v1/reward_plan"),
    *("/healthz", "/readyz"),
)
ERROR_FORMATTERS = map_error_formatters(get_args(Dialect))
SERVICE_PATHS = (
    *NATIVE_PATHS,
    *(path for path in map_endpoints(get_args(Dialect)) if path not in NATIVE_PATHS),
)
"""This service's paths, without a route prefix. On these, the proxy's 404 becomes a JSON error.

Generic paths such as `/info` are excluded, because they may belong to another application.
"""
ROUTE_TABLE_PATH = "/-/routes"
"""The path at which a proxy lists its route prefixes."""


class ProxyErrors:
    """Replaces the proxy's plain-text errors with JSON, and sends 503 if no response was sent."""

    def __init__(self, app: ASGIApp) -> None:
        self._app = app

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        started = replaced = False
        status = 0
        request_id = read_or_create_request_id(Headers(scope=scope))
        scope = {**scope, "headers": replace_request_id(scope["headers"], request_id)}

        async def send_response(message: Message) -> None:
            nonlocal started, replaced, status
            if message["type"] == "http.response.start":
                started = True
                status = message["status"]
                replaced = _is_proxy_error(message, scope["path"])
            if not replaced:
                await send(message)

        await self._app(scope, receive, send_response)
        if not (replaced or not started):
            return
        prefixes = await self._fetch_route_prefixes(scope) if status == 404 else []
        if prefixes:
            response = _make_not_found_response(scope, request_id, prefixes)
        else:
            response = _make_unavailable_response(scope, request_id)
        await response(scope, receive, send)

    async def _fetch_route_prefixes(self, scope: Scope) -> list[str]:
        """Return the proxy's route prefixes, or [] while it is waiting for its routes."""
        parts: list[bytes] = []

        async def disconnect() -> Message:
            return {"type": "http.disconnect"}

        async def collect(message: Message) -> None:
            parts.append(message.get("body", b""))

        path = scope.get("root_path", "") + ROUTE_TABLE_PATH
        await self._app({**scope, "method": "GET", "path": path}, disconnect, collect)
        try:
            return sorted(json.loads(b"".join(parts)))
        except ValueError:  # The proxy sends plain text until it has routes.
            return []


def middlewares() -> list[Middleware]:
    """Return the middleware list. Serve calls this in each proxy."""
    return [Middleware(ProxyErrors)]


def enable_proxy_errors() -> None:
    """Enable `ProxyErrors` for a Ray cluster that this process will start.

    This has no effect if the user has already configured another proxy callback.
    """
    os.environ.setdefault(CALLBACK_VARIABLE, CALLBACK_IMPORT_PATH)


def _is_proxy_error(start: Message, path: str) -> bool:
    content_type = Headers(raw=list(start.get("headers", ()))).get("content-type", "")
    status = start["status"]
    matches = status in PROXY_STATUSES or (status == 404 and path.endswith(SERVICE_PATHS))
    return matches and not content_type.startswith("application/json")


def _find_error_formatter(path: str) -> ErrorFormatter | None:
    """Return the function that formats errors for the API endpoint at `path`, or None.

    Only the end of `path` is matched, so that any Serve route prefix works.
    """
    suffix = max(
        (each for each in (*NATIVE_PATHS, *ERROR_FORMATTERS) if path.endswith(each)),
        key=len,
        default="",
    )
    return ERROR_FORMATTERS.get(suffix)


def _make_not_found_response(scope: Scope, request_id: str, prefixes: list[str]) -> Response:
    message = (
        f"no application serves the path {scope['path']!a:.200}; start it with one of these route "
        f"prefixes: {', '.join(prefixes)}"
    )
    return make_routing_error_response(HTTPException(404, message), request_id)


def _make_unavailable_response(scope: Scope, request_id: str) -> Response:
    error = NotReady("the HTTP ingress of the service has exited or is still starting; try again")
    return make_gateway_response(error, scope, request_id)


def make_gateway_response(error: RewardError, scope: Scope, request_id: str) -> Response:
    """Return the error of a request that has not reached the Ingress, in its client's format."""
    scope = {**scope, "state": {"request_id": request_id}}
    set_error_formatter(scope, _find_error_formatter(scope["path"]))
    return make_error_response(error, scope)
