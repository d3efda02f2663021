"""The API compatible with text-embeddings-inference: `POST /predict`.

As the protocol specifies, the score is the sigmoid of the logit unless `raw_scores` is true. A list
of two texts is one pair (user message and assistant response), and a list of lists is a batch.
"""

from __future__ import annotations

from typing import Any

from cluster import __version__
from cluster.config import HttpConfig
from cluster.data.results import catch_invalid
from cluster.errors import EmptyInput, InvalidInput, RewardError
from cluster.serving.http.dialects.endpoint import (
    Body,
    Description,
    Endpoint,
    Parsed,
    Probe,
    RequestRewards,
)
from cluster.serving.http.dialects.fields import TRUNCATION_HINT, check_text_field, parse_flag
from cluster.serving.http.errors import escape_invalid_utf8
from cluster.types import Conversation, ModelInfo

STATUS_BY_NATIVE_STATUS = {400: 422, 500: 424}
"""Maps this service's own HTTP statuses for bad input and model failures to those of TEI."""
LABEL = "LABEL_0"
ERROR_TYPES = {413: "Validation", 422: "Validation", 429: "Overloaded", 503: "Unhealthy"}
"""The `error_type` of an error response, by HTTP status. The default is "Backend"."""


def _parse(body: Body) -> Parsed:
    if parse_flag(body, "truncate", default=False):
        raise InvalidInput(f"`truncate` must be false or null; {TRUNCATION_HINT}")
    raw = parse_flag(body, "raw_scores", default=False)
    inputs = body["inputs"]
    if isinstance(inputs, list) and any(isinstance(each, list) for each in inputs):
        return Parsed((catch_invalid(_parse_item, each) for each in inputs), (raw, True))
    return Parsed([_parse_item(inputs)], (raw, False))


def _parse_item(value: Any) -> Conversation:
    """Parse a text, or a list of one or two texts. Raise InvalidInput otherwise."""
    parts = value if isinstance(value, list) else [value]
    if len(parts) not in (1, 2):
        raise InvalidInput(
            f"`inputs` must be a text or a pair of texts, not a list of {len(parts)}"
        )
    texts = [check_text_field(each, "inputs") for each in parts]
    return texts[0] if len(texts) == 1 else (texts[0], texts[1])


def _render(parsed: Parsed, rewarded: RequestRewards) -> Any:
    raw, batch = parsed.options
    predictions = [render_classes(score) for score in rewarded.get_values(not raw)]
    return predictions if batch else predictions[0]


def render_classes(score: float) -> list[dict[str, Any]]:
    """Build the list of predicted classes, which has one entry for a reward model."""
    return [{"score": score, "label": LABEL}]


def _render_info(info: ModelInfo, config: HttpConfig, created: int) -> Any:
    labels = {"id2label": {"0": LABEL}, "label2id": {LABEL: 0}}
    return {
        "model_id": info.model,
        "model_sha": info.revision,
        "model_dtype": info.dtype,
        "model_type": {"classifier": labels},
        "max_concurrent_requests": config.max_requests,
        "max_input_length": info.max_tokens,
        "max_client_batch_size": config.max_items,
        "version": __version__,
    }


def _format_error(error: RewardError) -> tuple[int, Any]:
    message = escape_invalid_utf8(str(error))
    if isinstance(error, EmptyInput):
        return error.http_status, {"error": message, "error_type": "Empty"}
    status = STATUS_BY_NATIVE_STATUS.get(error.http_status, error.http_status)
    return status, {"error": message, "error_type": ERROR_TYPES.get(status, "Backend")}


ENDPOINTS = (Endpoint(("/predict",), frozenset({"inputs"}), _parse, _render, _format_error),)
PROBES = (Probe(("/health",), lambda config: None, _format_error, requires_ready=True),)
DESCRIPTIONS = (Description(("/info",), _render_info, _format_error),)
