"""The API compatible with the Infinity inference server: `POST /classify` with `input`.

vLLM has the same route, so a request is treated as Infinity's if it has the key `raw_scores`. As in
Infinity, the score is the sigmoid of the logit unless `raw_scores` is true.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

from cluster.errors import RewardError, Unauthorized
from cluster.serving.http.dialects.endpoint import Body, Endpoint, Parsed, Probe, RequestRewards
from cluster.serving.http.dialects.fields import (
    get_model_name,
    get_required,
    parse_flag,
    parse_texts,
)
from cluster.serving.http.dialects.tei import render_classes
from cluster.serving.http.errors import escape_invalid_utf8


def _parse(body: Body) -> Parsed:
    raw = parse_flag(body, "raw_scores", default=False)
    return Parsed(
        parse_texts(get_required(body, "input"), "input"), raw, model=get_model_name(body)
    )


def _render(parsed: Parsed, rewarded: RequestRewards) -> Any:
    return {
        "object": "classify",
        "data": [render_classes(score) for score in rewarded.get_values(not parsed.options)],
        "model": rewarded.model,
        "usage": {"prompt_tokens": rewarded.n_tokens, "total_tokens": rewarded.n_tokens},
        "id": f"infinity-{rewarded.request_id}",
        "created": rewarded.created,
    }


def _format_error(error: RewardError) -> tuple[int, Any]:
    status = error.http_status
    message = escape_invalid_utf8(str(error))
    if isinstance(error, Unauthorized):
        return status, {"detail": "Unauthorized", "message": message}
    phrase = HTTPStatus(status).phrase if status in set(HTTPStatus) else "Client closed request"
    return status, {"error": {"message": message, "type": phrase, "param": None, "code": status}}


ENDPOINTS = (
    Endpoint(("/classify",), frozenset({"raw_scores"}), _parse, _render, _format_error),
    Endpoint(("/infinity/classify",), frozenset({"input"}), _parse, _render, _format_error),
)
PROBES = (Probe(("/health",), lambda config: None, _format_error, requires_ready=True),)
