"""Types that describe the endpoints of a compatible API.

The suffix `_N` marks a sequence with one entry per conversation of the request.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from cluster.config import HttpConfig
from cluster.errors import InvalidInput, RewardError
from cluster.serving.http.errors import ErrorFormatter, render_error
from cluster.serving.http.json_body import parse_object
from cluster.types import Conversation, ModelInfo, Phase, Score

Body = Mapping[str, Any]
Conversations = Iterable[Conversation | InvalidInput]
"""A request's conversations, with an error in place of each invalid one.

They are parsed lazily, so parsing can stop once a request has too many.
"""


@dataclass(frozen=True, slots=True)
class Parsed:
    """A request to a compatible API, as `Endpoint.parse` returns it.

    Attributes:
        conversations_N: The conversations to score.
        options: API-specific request options that `Endpoint.render` needs.
        priority: Scheduling priority; higher values run first.
        model: The model named in the request, which may be an adapter.
        adapter: The adapter, if the request names one explicitly.
        fields_N: The samples' metadata for rules. It may have fewer entries than there are samples.
        phase: The phase that the samples' labels are marked with.
    """

    conversations_N: Conversations
    options: Any = None
    priority: int = 0
    model: str = ""
    adapter: str = ""
    fields_N: Iterable[Mapping[str, Any] | None] = ()
    phase: Phase | None = None


@dataclass(frozen=True, slots=True)
class RequestRewards:
    """The rewards of a request, which `Endpoint.render` turns into a response.

    Attributes:
        rewards_N: A reward for each conversation, never NaN.
        scores_N: The scores; None where `http.reward_for_failed` supplied the reward.
        model: The name of the served model.
        created: The Unix time of the response.
        activated: Whether `engine.activation` has already turned the rewards into probabilities.
    """

    rewards_N: Sequence[float]
    scores_N: Sequence[Score | None]
    model: str
    request_id: str
    created: int
    activated: bool = False

    def get_values(self, as_probability: bool) -> list[float]:
        """Return the rewards, as probabilities if `as_probability` is set.

        The sigmoid converts them, unless the engine has already returned probabilities.
        """
        if as_probability and not self.activated:
            return [sigmoid(reward) for reward in self.rewards_N]
        return list(self.rewards_N)

    @property
    def n_tokens(self) -> int:
        return sum(score.n_tokens for score in self.scores_N if score is not None)


@dataclass(frozen=True, slots=True)
class Content:
    """A response body with its media type and headers, for responses that are not plain JSON."""

    body: bytes
    media_type: str
    headers: Mapping[str, str] = field(default_factory=dict)


def decode_json_body(content: bytes, headers: Mapping[str, str]) -> Body:
    """Parse a request body as a JSON object, or raise InvalidInput."""
    return parse_object(content)


@dataclass(frozen=True, slots=True)
class Endpoint:
    """A scoring endpoint that emulates the API of another server, such as vLLM.

    Attributes:
        keys: A request belongs to this endpoint if its body has any of these keys.
        parse: Parses the body. Raises InvalidInput if the request as a whole is invalid.
        render: Returns the response as a JSON value or as Content.
        format_error: Returns the status and JSON value that this API's clients expect for an error.
        decode: Decodes the raw body, given the headers. Endpoints that share a path must use the
            same function.
    """

    paths: tuple[str, ...]
    keys: frozenset[str]
    parse: Callable[[Body], Parsed]
    render: Callable[[Parsed, RequestRewards], Any]
    format_error: ErrorFormatter
    methods: tuple[str, ...] = ("POST",)
    decode: Callable[[bytes, Mapping[str, str]], Body] = decode_json_body

    def accepts(self, body: Body) -> bool:
        """Return whether the request body has one of the keys that identify this endpoint."""
        return not self.keys.isdisjoint(body)


@dataclass(frozen=True, slots=True)
class Probe:
    """A health or metadata endpoint that needs no API key.

    Attributes:
        render: Returns the JSON response, or None for an empty body.
        when_ready: Whether to return 503 until a replica is serving.
        status: The HTTP status of the response.
    """

    paths: tuple[str, ...]
    render: Callable[[HttpConfig], Any]
    format_error: ErrorFormatter
    requires_ready: bool = False
    status: int = 200
    methods: tuple[str, ...] = ("GET", "HEAD")


@dataclass(frozen=True, slots=True)
class Description:
    """A compatible endpoint that describes the model, such as `/v1/models`. It needs the API key.

    Attributes:
        render: Builds the JSON response from the model's description, the HTTP settings and the
            current Unix time.
    """

    paths: tuple[str, ...]
    render: Callable[[ModelInfo, HttpConfig, int], Any]
    format_error: ErrorFormatter


def format_native_error(error: RewardError) -> tuple[int, Any]:
    """Format an error as the native API does, for protocols that define no error format."""
    return error.http_status, {"error": render_error(error)}


def sigmoid(reward: float) -> float:
    """Compute 1 / (1 + exp(-reward)) without overflow."""
    if reward >= 0:
        return 1 / (1 + math.exp(-reward))
    odds = math.exp(reward)
    return odds / (1 + odds)
