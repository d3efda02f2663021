"""Convert errors to HTTP responses.

Each class in `cluster.errors` defines one status and one metric label. For any other exception the
client gets only a request id, and the details go to the log. Clients of a compatible API, such as
vLLM's, get errors in that API's format; see `set_error_formatter`.
"""

from __future__ import annotations

import math
import re
import uuid
from collections.abc import Callable, Iterable, Sequence
from http import HTTPStatus
from typing import Any

from fastapi import Request, Response
from pydantic_core import to_json
from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.types import Scope

from cluster.errors import (
    Overloaded,
    RewardError,
    Unauthorized,
    all_error_classes,
    sample_fault_override,
)

ErrorFormatter = Callable[[RewardError], tuple[int, Any]]
"""Maps an error to the status and JSON body that a compatible API's clients expect."""
_FORMATTER_KEY = "error_form"
STATUS_DESCRIPTIONS = {
    400: "The body or an item is malformed; the message says what to change.",
    401: "The API key is missing or invalid, or the route requires an admin key.",
    408: "The request body did not arrive in time.",
    413: "The request has more tokens, bytes or items than allowed.",
    429: "The service is overloaded. Retry after the number of seconds in `Retry-After`.",
    499: "The client cancelled the request.",
    500: "Scoring failed, and a retry will not help. Search the service's log for the request id.",
    503: "A replica or a reward's backend is unavailable, or the model is being replaced.",
    504: "The deadline passed before all conversations were scored.",
}
"""Descriptions of the error statuses, for the OpenAPI document."""
UNREAD_BODY_STATUSES = (408, 413)
"""Statuses whose response closes the connection, since the request body was not read in full."""
RETRY_AFTER_S = "1"
"""The `Retry-After` of every 503. It is short, because the real wait is unknown."""
TRANSIENT_STATUSES = (429, 503, 504)
"""Statuses of transient failures, for which a retry may succeed."""


def render_error(error: RewardError) -> dict[str, Any]:
    """Return an error as the JSON object `{code, message, item}`, as the native API does."""
    record = {"code": error.code, "message": escape_invalid_utf8(error.message), "item": error.item}
    if error.kind:
        record["kind"] = error.kind
    if error.limit_was_met:
        record["limit_was_met"] = True
    override = sample_fault_override(error)
    return record if override is None else record | {"sample_fault": override}


def escape_invalid_utf8(message: str) -> str:
    """Escape the characters of an error message that are not valid UTF-8."""
    return message.encode(errors="backslashreplace").decode()


def set_error_formatter(scope: Scope, formatter: ErrorFormatter | None) -> None:
    """Set the function that formats this request's errors. None selects the native API's format."""
    scope["state"][_FORMATTER_KEY] = formatter


def make_error_response(error: RewardError, scope: Scope) -> Response:
    """Build the response to a failed request, in the format that its client expects."""
    formatter: ErrorFormatter | None = scope["state"].get(_FORMATTER_KEY)
    if formatter is None:
        return make_native_error_response(error, scope["state"]["request_id"])
    status, body = formatter(error)
    return _make_json_response(status, body, make_error_headers(error))


def make_native_error_response(
    error: RewardError, request_id: str, results: Sequence[Any] | None = None, **more: Any
) -> Response:
    """Build an error response in the native API's format, with per-item `results` if given."""
    body: dict[str, Any] = {"error": render_error(error), "request_id": request_id, **more}
    if results is not None:
        body["results"] = results
    return _make_json_response(error.http_status, body, make_error_headers(error))


def make_routing_error_response(error: HTTPException, request_id: str) -> Response:
    """Build the native response for a routing error, such as an unknown path or method."""
    code = HTTPStatus(error.status_code).phrase.lower().replace(" ", "_")
    record = {"code": code, "message": error.detail, "item": None}
    body = {"error": record, "request_id": request_id}
    return _make_json_response(error.status_code, body, dict(error.headers or {}))


def make_internal_error(request_id: str) -> RewardError:
    """Return the error that a client sees for an unexpected exception."""
    return RewardError(f"internal error; search the service's log for request id {request_id}")


def pick_representative_error(errors: Sequence[RewardError]) -> RewardError:
    """Pick the error for a request in which every item failed.

    The first transient error is preferred, because a retry may help.
    """
    transient = (error for error in errors if error.http_status in TRANSIENT_STATUSES)
    return next(transient, errors[0])


def group_codes_by_status() -> dict[int, list[str]]:
    """Return the error codes for each HTTP status."""
    codes: dict[int, list[str]] = {}
    for cls in all_error_classes():
        codes.setdefault(cls.http_status, []).append(cls.code)
    return dict(sorted(codes.items()))


def get_request_id(request: Request) -> str:
    """Return the id that `RequestMiddleware` assigned to the request."""
    request_id: str = request.scope["state"]["request_id"]
    return request_id


def make_retry_after_header(error: Overloaded) -> dict[str, str]:
    """Return the `Retry-After` header for `error`."""
    return {"Retry-After": str(max(1, math.ceil(error.retry_after_s)))}


def make_error_headers(error: RewardError) -> dict[str, str]:
    """Return the response headers for `error`, which are the same in every format."""
    if isinstance(error, Overloaded):
        return make_retry_after_header(error)
    if isinstance(error, Unauthorized):
        return {"WWW-Authenticate": "Bearer"}
    if error.http_status == 503:
        return {"Retry-After": RETRY_AFTER_S}
    if error.http_status in UNREAD_BODY_STATUSES:
        return {"Connection": "close"}
    return {}


def _make_json_response(status: int, body: Any, headers: dict[str, str]) -> Response:
    return Response(to_json(body), status, headers, media_type="application/json")


REQUEST_ID_HEADER = "X-Request-Id"
_VALID_ID = re.compile(r"[A-Za-z0-9._:-]{1,128}", re.ASCII)


def read_or_create_request_id(headers: Headers) -> str:
    """Return the caller's request id, or a new one if it cannot be safely logged and echoed."""
    sent_id = headers.get(REQUEST_ID_HEADER, "")
    return sent_id if _VALID_ID.fullmatch(sent_id) else uuid.uuid4().hex


def replace_request_id(
    headers: Iterable[tuple[bytes, bytes]], request_id: str
) -> list[tuple[bytes, bytes]]:
    """Return ASGI headers in which `request_id` is the only request id."""
    name = REQUEST_ID_HEADER.lower().encode()
    return [(key, value) for key, value in headers if key.lower() != name] + [
        (name, request_id.encode())
    ]
