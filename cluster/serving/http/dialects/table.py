"""Registry of the compatible APIs, and the choice of an endpoint for a request.

If several APIs share a path, the keys of the request body decide. If the keys match several APIs,
the one listed first in `http.dialects` handles the request.
"""

from __future__ import annotations

from collections.abc import Sequence

from cluster.serving.http.dialects import (
    infinity,
    sglang,
    tei,
    trainers,
    triton,
    vllm,
)
from cluster.serving.http.dialects.endpoint import Body, Description, Endpoint, Probe
from cluster.serving.http.errors import ErrorFormatter
from cluster.types import Dialect

ENDPOINTS: dict[Dialect, tuple[Endpoint, ...]] = {
    "openrlhf": trainers.OPENRLHF,
    "slime": trainers.SLIME,
    "llamafactory": trainers.LLAMAFACTORY,
    "infinity": infinity.ENDPOINTS,
    "vllm": vllm.ENDPOINTS,
    "sglang": sglang.ENDPOINTS,
    "tei": tei.ENDPOINTS,
    "triton": triton.ENDPOINTS,
}
PROBES: dict[Dialect, tuple[Probe, ...]] = {
    "infinity": infinity.PROBES,
    "vllm": vllm.PROBES,
    "sglang": sglang.PROBES,
    "tei": tei.PROBES,
    "triton": triton.PROBES,
}
DESCRIPTIONS: dict[Dialect, tuple[Description, ...]] = {
    "vllm": vllm.DESCRIPTIONS,
    "sglang": sglang.DESCRIPTIONS,
    "tei": tei.DESCRIPTIONS,
}

NATIVE_SCORE_PATH = "/v1/score"
"""The only path that the native API shares with a compatible API (vLLM's)."""

UNREAD_BODY_DIALECTS: dict[str, Dialect] = {"/classify": "vllm"}
"""For a path that several compatible APIs share, the API whose error format is used at first.

Which API a request is for is known only once its body is parsed, so earlier errors need a default.
A path that is not listed here uses the first API that serves it. vLLM's format suits `/classify`,
because the clients of the other APIs can read it too.
"""


def map_endpoints(dialects: Sequence[Dialect]) -> dict[str, tuple[Endpoint, ...]]:
    """Map each path to its endpoints, in order of precedence."""
    endpoints: dict[str, tuple[Endpoint, ...]] = {}
    for dialect in dialects:
        for endpoint in ENDPOINTS[dialect]:
            for path in endpoint.paths:
                endpoints[path] = (*endpoints.get(path, ()), endpoint)
    return endpoints


def map_probes(dialects: Sequence[Dialect]) -> dict[str, Probe]:
    """Map each path to its health or metadata endpoint, for the enabled `dialects`."""
    enabled = (each for dialect in reversed(dialects) for each in PROBES.get(dialect, ()))
    return {path: probe for probe in enabled for path in probe.paths}


def map_descriptions(dialects: Sequence[Dialect]) -> dict[str, Description]:
    """Map each path to its model information endpoint."""
    enabled = (each for dialect in reversed(dialects) for each in DESCRIPTIONS.get(dialect, ()))
    return {path: description for description in enabled for path in description.paths}


def map_error_formatters(dialects: Sequence[Dialect]) -> dict[str, ErrorFormatter]:
    """Map each path to the error format that applies before the request body is read."""
    info_routes = map_probes(dialects) | map_descriptions(dialects)
    error_formatters = {path: route.format_error for path, route in info_routes.items()}
    error_formatters |= {
        path: endpoints[0].format_error
        for path, endpoints in map_endpoints(dialects).items()
        if path != NATIVE_SCORE_PATH
    }
    for path, dialect in UNREAD_BODY_DIALECTS.items():
        if dialect in dialects:
            error_formatters[path] = next(
                each.format_error for each in ENDPOINTS[dialect] if path in each.paths
            )
    return error_formatters


def select_endpoint(endpoints: Sequence[Endpoint], body: Body) -> Endpoint | None:
    """Return the first endpoint that accepts `body`, or None."""
    return next((each for each in endpoints if each.accepts(body)), None)
