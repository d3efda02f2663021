"""HTTP routes that emulate other servers' APIs, with one handler for all scoring endpoints.

These protocols cannot report an error per item, so one failed item fails the request, with the
item's index in the message. The exception is a failure that the sample itself caused, such as being
too long: if `http.reward_for_failed` is set, the item gets that value as its reward and is listed
in the `X-Failed-Items` header.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import cache
from itertools import chain, islice, repeat
from typing import Any

from fastapi import APIRouter, Depends, Request, Response
from pydantic_core import to_json

from cluster.data.converter import Converter
from cluster.data.failures import CircuitBreaker
from cluster.data.results import Failed, catch_invalid, select_rewards
from cluster.data.reward_log import RewardLog
from cluster.data.text.frames import begins_templated
from cluster.errors import InvalidInput, NotReady, RewardError
from cluster.rewards.plan import RewardPlan
from cluster.serving.http.api_keys import Credentials, require_key
from cluster.serving.http.dialects.endpoint import (
    Body,
    Content,
    Description,
    Endpoint,
    Parsed,
    Probe,
    RequestRewards,
)
from cluster.serving.http.dialects.table import (
    NATIVE_SCORE_PATH,
    map_descriptions,
    map_endpoints,
    map_probes,
    select_endpoint,
)
from cluster.serving.http.errors import (
    get_request_id,
    make_error_response,
    pick_representative_error,
    set_error_formatter,
)
from cluster.serving.http.json_body import FAST_PARSE_BYTES
from cluster.serving.http.request_parser import build_dialect_query
from cluster.serving.http.service import Service
from cluster.types import Conversation, ForeignTemplate, JoinedPair, Score

FAILED_ITEMS_HEADER = "X-Failed-Items"
"""Header with the comma-separated indices of the items that got `http.reward_for_failed`."""
RETEMPLATED_HEADER = "X-Retemplated"
"""Response header that names the chat templates, such as the policy's, found in input texts.

Those texts were parsed back into messages and scored with the reward model's own template.
"""

_reward_log = RewardLog(shows_messages=False)
"""The callers of these routes have no hook that would log their substitutes."""


def build_dialect_routes(service: Service) -> APIRouter:
    """Build the scoring routes of the compatible APIs, such as vLLM's. They require the API key.

    The `http.dialects` setting lists the APIs to serve.
    """
    routes = APIRouter(include_in_schema=False)
    for path, endpoints in map_endpoints(service.config.dialects).items():
        if path != NATIVE_SCORE_PATH:
            methods = sorted({method for each in endpoints for method in each.methods})
            routes.add_api_route(path, _make_scoring_handler(service, endpoints), methods=methods)
    return routes


def build_description_routes(service: Service) -> APIRouter:
    """Build the compatible APIs' routes that describe the model, such as vLLM's `/v1/models`.

    They require the API key. The `http.dialects` setting lists the APIs to serve.
    """
    key = Depends(require_key(service.keys, service.config.open_to_network))
    routes = APIRouter(include_in_schema=False, dependencies=[key])
    for path, description in map_descriptions(service.config.dialects).items():
        routes.add_api_route(path, _make_description_handler(service, description), methods=["GET"])
    return routes


def build_probe_routes(service: Service) -> APIRouter:
    """Build the health and metadata routes of the compatible APIs, such as vLLM's and Triton's.

    They need no API key. The `http.dialects` setting lists the APIs to serve.
    """
    routes = APIRouter(include_in_schema=False)
    for path, probe in map_probes(service.config.dialects).items():
        routes.add_api_route(path, _make_probe_handler(service, probe), methods=list(probe.methods))
    return routes


def _make_probe_handler(service: Service, probe: Probe) -> Any:
    async def handle(request: Request) -> Response:
        set_error_formatter(request.scope, probe.format_error)  # the path may be a pattern
        if probe.requires_ready and not await service.is_ready():
            # Return the error instead of raising it, so that probes are not counted as errors.
            return make_error_response(
                NotReady(
                    "no replica is ready, the tokenizer is still loading, or the service is "
                    "shutting down; retry later, or see the service's log"
                ),
                request.scope,
            )
        status = probe.status
        body = probe.render(service.config)
        content = b"" if body is None else to_json(body)
        return Response(content, status, media_type=None if body is None else "application/json")

    return handle


def _make_description_handler(service: Service, description: Description) -> Any:
    async def handle() -> Response:
        info = await service.scorer.info()
        body = description.render(info, service.config, int(time.time()))
        return Response(to_json(body), media_type="application/json")

    return handle


def _make_scoring_handler(service: Service, endpoints: Sequence[Endpoint]) -> Any:
    check_key = require_key(service.keys, service.config.open_to_network)

    async def handle(request: Request, credentials: Credentials) -> Response:
        await check_key(request, credentials)
        content = await service.body_reader.read(request)
        body = endpoints[0].decode(content, request.headers)
        endpoint = select_endpoint(endpoints, body)
        if endpoint is None:
            keys = sorted({f"`{key}`" for each in endpoints for key in each.keys})
            raise InvalidInput(f"the request body must have one of the keys {', '.join(keys)}")
        set_error_formatter(request.scope, endpoint.format_error)
        return await handle_dialect_request(
            service, endpoint, body, get_request_id(request), len(content)
        )

    return handle


async def handle_dialect_request(
    service: Service, endpoint: Endpoint, body: Body, request_id: str, n_bytes: int = 0
) -> Response:
    """Score a request to a compatible API, such as vLLM's, and respond in that API's format.

    Args:
        n_bytes: The size of the request body. Large bodies are parsed in a thread, because
            converting chat-templated text back into messages can take seconds.

    Raises:
        RewardError: A conversation could not be scored. If several failed, an error that a retry
            may fix is preferred.
    """
    parsed = endpoint.parse(body)
    limited = islice(parsed.conversations_N, service.config.max_items + 1)
    converted = (_parse_templated(each, service.config.retemplate) for each in limited)
    conversations = (
        await asyncio.to_thread(list, converted) if n_bytes > FAST_PARSE_BYTES else list(converted)
    )
    query = build_dialect_query(conversations, parsed.priority, service.config)
    fields = chain(parsed.fields_N, repeat(None))
    items = [
        replace(item, fields=row or None) for item, row in zip(query.items, fields, strict=False)
    ]
    query = replace(
        query, items=items, adapter=parsed.adapter, model=parsed.model, phase=parsed.phase
    )
    results = await service.score(query)
    _refuse_images(service.scorer.plan, query.samples, results)
    rewards = _extract_rewards(results, service.config.reward_for_failed, service.breaker)
    if n_failed := sum(isinstance(result, RewardError) for result in results):
        service.metrics.record_substitutions("reward", n_failed)
    return _render_response(endpoint, parsed, results, rewards, request_id, service.activated)


def _refuse_images(
    plan: RewardPlan | None, samples: Sequence[Any], results: Sequence[Score | RewardError]
) -> None:
    """Raise InvalidInput if a model has seen images, for which these APIs have unread options.

    Only the results tell which rewards a sample had.
    """
    seeing = plan.image_models if plan else frozenset()
    for sample, result in zip(samples, results, strict=True):
        if not (isinstance(result, Score) and sample.media):
            continue
        if not result.components or not seeing.isdisjoint(result.components):
            raise InvalidInput(
                "the compatible APIs do not support images for a reward model or hosted judge; "
                "send the conversation to /v1/score"
            )


def _extract_rewards(
    results_N: Sequence[Score | RewardError], substitute: float | None, breaker: CircuitBreaker
) -> list[float]:
    """Return the reward of each result, or `substitute` for a failed sample.

    The substitute is only for failures that the sample itself caused, such as being too long.

    Raises:
        RewardError: A sample failed, and `substitute` is None, or the sample did not cause the
            failure, or `breaker` finds that nearly all samples fail.
    """
    errors = [r.at(i) for i, r in enumerate(results_N) if isinstance(r, RewardError)]
    if fatal := [error for error in errors if substitute is None or not error.sample_fault]:
        raise pick_representative_error(fatal)
    failed: Failed = "raise" if substitute is None else substitute
    rewards = select_rewards(results_N, failed, None, "raise", breaker, None)
    _reward_log.record_components(results_N)
    for error in errors:
        _reward_log.record_substitute("`http.reward_for_failed`", error)
    return rewards


def _render_response(
    endpoint: Endpoint,
    parsed: Parsed,
    results_N: Sequence[Score | RewardError],
    rewards: Sequence[float],
    request_id: str,
    activated: bool,
) -> Response:
    scores = [None if isinstance(r, RewardError) else r for r in results_N]
    failed = [str(i) for i, score in enumerate(scores) if score is None]
    model = next((score.model for score in scores if score is not None), "")
    rewarded = RequestRewards(rewards, scores, model, request_id, int(time.time()), activated)
    headers = {FAILED_ITEMS_HEADER: ",".join(failed)} if failed else {}
    if names := {score.retemplated for score in scores if score is not None} - {""}:
        headers[RETEMPLATED_HEADER] = ",".join(sorted(names))
    content = endpoint.render(parsed, rewarded)
    if not isinstance(content, Content):
        content = Content(to_json(content), "application/json")
    return Response(
        content.body, headers=headers | dict(content.headers), media_type=content.media_type
    )


def _parse_templated(
    conversation: Conversation | InvalidInput, template: ForeignTemplate | None
) -> Conversation | InvalidInput:
    """Convert text or a prompt that is written in the chat `template` back into messages.

    `template` is the `http.retemplate` setting. If it is None, the conversation is unchanged.
    """
    if template is None or isinstance(conversation, InvalidInput):
        return conversation
    is_text = isinstance(conversation, str | JoinedPair)
    if not (
        is_text or (isinstance(conversation, tuple) and begins_templated(str(conversation[0])))
    ):
        return conversation
    reading = catch_invalid(_get_converter(template).read, conversation)
    if isinstance(reading, InvalidInput) and reading.sample_fault:
        return reading
    if isinstance(reading, InvalidInput) or reading.template != template:
        return InvalidInput(
            f"the text does not use the {template} chat template that the service's "
            "http.retemplate setting names; send text in that template, send a list of messages, "
            "or unset http.retemplate so that the service detects the template"
        )
    return reading.chat


@cache
def _get_converter(template: ForeignTemplate) -> Converter:
    return Converter(frame=template)
