"""HTTP service: the state that all routes share, and the interfaces that they call."""

from __future__ import annotations

import itertools
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePath
from typing import Any, Protocol, TypeVar

from fastapi import Request, Response

from cluster.calls.call_groups import list_groups
from cluster.calls.deadline import sleep_before_retry
from cluster.calls.options import CallOptions, CallTokens, EmitPart
from cluster.calls.retry import compute_backoff_s
from cluster.config import HttpConfig
from cluster.data.failures import CircuitBreaker
from cluster.data.images import ImageTable
from cluster.data.media import contains_media
from cluster.data.results import valid_items, with_errors
from cluster.data.sample import Sample
from cluster.data.transforms import add_transformed_rewards
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import InvalidInput, NotReady, RewardError
from cluster.rewards.plan import RewardPlan
from cluster.serving.http.api_keys import KeyRing
from cluster.serving.http.errors import make_error_response
from cluster.serving.http.json_body import parse_object
from cluster.serving.http.limits import BodyReader, RequestLimit
from cluster.serving.http.polled_requests import PolledRequests
from cluster.serving.http.request_parser import ScoreQuery
from cluster.serving.status.snapshots import Snapshot
from cluster.serving.telemetry.metrics import ServingMetrics
from cluster.types import Conversation, Encoding, ModelInfo, Score

T = TypeVar("T")


class AdapterResolver:
    """Finds the LoRA adapter that the `model` field of a vLLM-style request names.

    If the service has never had an adapter, every name means the base model. Otherwise any name but
    the base model's is treated as an adapter, so that a request for a removed adapter fails instead
    of getting another model's reward.
    """

    def __init__(self) -> None:
        self._seen: set[str] = set()
        self._model = ""

    async def resolve(self, model: str, scorer: Scorer, deadline_s: float) -> str:
        """Return the LoRA adapter that a request's `model` names, or "" for the base model.

        `model` is an adapter's name, the base model's name, or `<base model>:<adapter>`.

        Raises:
            NotReady: No replica started serving within `deadline_s`.
        """
        if not model:
            return ""
        deadline = time.monotonic() + deadline_s
        for attempt in itertools.count():
            try:
                info = await scorer.info()
            except NotReady as error:
                if self._model:
                    break
                if not await sleep_before_retry(compute_backoff_s(error, attempt), deadline):
                    raise
            else:
                self._model = info.model
                self._seen |= info.adapters.keys()
                break
        if not self._seen and not self._is_base_model(model):
            self._seen |= await scorer.fetch_adapter_names()  # `info` may predate a redeployment
        if model in self._seen and model != self._model:
            return model
        if not self._seen or self._is_base_model(model):
            return ""
        base, _, last = model.rpartition(":")
        return last if last in self._seen and self._is_base_model(base) else model

    def _is_base_model(self, model: str) -> bool:
        """Return whether `model` names the base model.

        Only the last path component is compared, since the client may know the model by another
        path.
        """
        return PurePath(model).name == PurePath(self._model).name


@dataclass(frozen=True, slots=True)
class Service:
    """The scorer, settings, API keys and limits that all HTTP routes share."""

    scorer: Scorer
    config: HttpConfig
    metrics: ServingMetrics
    keys: KeyRing
    limit: RequestLimit
    body_reader: BodyReader
    activated: bool = False
    polled: PolledRequests | None = None
    adapters: AdapterResolver = field(default_factory=AdapterResolver)
    breaker: CircuitBreaker = field(default_factory=CircuitBreaker)

    async def read_body(self, request: Request) -> dict[str, Any]:
        """Read and parse the request's JSON object, within the size limits."""
        return parse_object(await self.body_reader.read(request))

    def reject(self, request: Request, error: RewardError) -> Response:
        """Count the error of a whole request, and return its response."""
        if error.item is None:  # Per-item errors are counted where they are raised.
            self.metrics.record_error(error.code)
        return make_error_response(error, request.scope)

    async def is_ready(self) -> bool:
        """Return whether a replica is serving and new requests are accepted."""
        return not self.limit.draining and await self.scorer.ready()

    async def score(
        self, query: ScoreQuery, emit: EmitPart | None = None
    ) -> list[Score | RewardError]:
        """Score a parsed request, and return a score or an error for each conversation, in order.

        `emit` gets each result of a merged request as soon as it is ready.

        Raises:
            NotReady: The service is shutting down.
            Overloaded: Too many requests or tokens are in flight.
        """
        results: dict[int, Score | RewardError] = {}

        def take(part: Mapping[int, Score | RewardError]) -> None:
            found = {positions[k]: result for k, result in part.items()}
            results.update(found)
            if emit:
                emit(_transform_each_call(query, found))

        with self.limit.admit(query.min_tokens, query.first_sample_id):
            adapter = query.adapter or await self.adapters.resolve(
                query.model, self.scorer, query.deadline_s
            )
            # A malformed member is passed on, so that the rest of its group is not ranked alone.
            positions = [
                i
                for i, item in enumerate(query.items)
                if not isinstance(item.conversation, RewardError)
                or item.get_compared_group() is not None
            ]
            chats = [query.samples[i] for i in positions]
            options = query.to_options(positions, adapter)
            if chats and query.is_merged:
                if emit:
                    emit({i: e for i, e in enumerate(query.samples) if isinstance(e, RewardError)})
                await self.scorer.score_each(chats, options, take)
            elif chats:
                results |= zip(positions, await self.scorer.score(chats, options), strict=True)
        for i, item in enumerate(query.items):
            if isinstance(item.conversation, RewardError):
                if i not in results:
                    self.metrics.record_error(item.conversation.code)
                results[i] = item.conversation
        scored = [r.at(i) if isinstance(r, RewardError) else r for i, r in sorted(results.items())]
        if query.calls:
            return list(_transform_each_call(query, dict(enumerate(scored))).values())
        return add_transformed_rewards(
            query.samples,
            scored,
            query.transforms,
            [item.group for item in query.items],
        )

    async def process_valid_items(
        self,
        query: ScoreQuery,
        process: Callable[[list[Conversation]], Awaitable[Sequence[T | RewardError]]],
    ) -> list[T | RewardError]:
        """Call `process` with the conversations that parsed, and return a result for every item.

        An item that failed to parse keeps its position and gets its parse error.
        """
        conversations: list[Conversation | InvalidInput] = [
            item.conversation for item in query.items
        ]
        for conversation in conversations:
            if isinstance(conversation, RewardError):
                self.metrics.record_error(conversation.code)
        valid: list[Conversation] = valid_items(conversations)
        return with_errors(conversations, await process(valid) if valid else ())


def _transform_each_call(
    query: ScoreQuery, results: Mapping[int, Score | RewardError]
) -> dict[int, Score | RewardError]:
    transformed = dict(results)
    for indices in list_groups(query.calls, results):
        samples = [query.samples[i] for i in indices]
        groups = [query.items[i].group for i in indices]
        raw = [results[i] for i in indices]
        changed = add_transformed_rewards(samples, raw, query.transforms, groups)
        transformed.update(zip(indices, changed, strict=True))
    return transformed


class Scorer(Protocol):
    """The interface through which routes score conversations."""

    @property
    def plan(self) -> RewardPlan | None:
        """The reward plan of the call that has just returned."""

    @property
    def plan_id(self) -> str:
        """The id of the reward plan of the call that has just returned, or "" if it had none."""

    async def score(
        self, conversations: Sequence[Any], options: CallOptions
    ) -> list[Score | RewardError]:
        """Return a score or an error for each conversation, in order, by the deadline.

        The conversations are admitted samples. If the queue is full, the result is an `Overloaded`
        error, unless `options.wait` is set. An error in place of a sample becomes its result.
        """

    async def score_each(
        self, conversations: Sequence[Any], options: CallOptions, emit: EmitPart
    ) -> None:
        """Like `score`, but for merged calls, each of which is emitted when it is ready."""

    async def info(self) -> ModelInfo:
        """Describe the model that the replicas serve. Raises NotReady if no replica is serving."""

    async def fetch_adapter_names(self) -> set[str]:
        """Ask the replicas for the names of their LoRA adapters, bypassing the cache of `info`."""

    async def ready(self) -> bool:
        """Return whether startup is complete, so that a conversation could be scored right away."""


@dataclass(frozen=True, slots=True)
class TokenizedChat:
    """A tokenized conversation, as `/v1/tokenize` returns it.

    `tokens` has the text of each id, and `prompt_len` counts the tokens before the response (0 if
    unknown). `n_bos` counts leading BOS tokens. `truncated` is true if the start was cut to fit.
    """

    ids: list[int]
    tokens: list[str]
    prompt_len: int
    n_bos: int
    truncated: bool


class Inspector(Protocol):
    """The interface through which routes tokenize, and read the status and the reward settings."""

    async def tokenize(
        self, conversations: Sequence[Conversation], *, deadline_s: float
    ) -> list[TokenizedChat | RewardError]:
        """Return the tokens or the error of each conversation, in order."""

    async def status(self) -> Snapshot:
        """Return the service's status, which may be cached for up to a second."""

    async def samples(self, recording: str, first: int, last: int) -> bytes:
        """Return the recorded rows of the steps `first` to `last` as JSON lines, or b""."""

    async def reward_plan(self, *, deadline_s: float) -> RewardPlan | None:
        """Return which reward components the service combines and how, or None if it has none."""

    async def function_inputs(self, *, deadline_s: float) -> dict[str, list[str]]:
        """Return which of a trainer's values each reward function needs."""

    async def reward_state(self, *, deadline_s: float) -> dict[str, Any]:
        """Return the `RewardState` of the rules, functions and judges as a dict."""


class Sleeper(Protocol):
    """How routes control sleep mode; see `cluster.serving.state.sleeping`."""

    async def sleep(self, level: int, *, deadline_s: float) -> None:
        """Put the replicas to sleep, and wait until all of them are asleep."""

    async def wake(self, *, deadline_s: float) -> None:
        """Wake the replicas, and wait until all of them can score."""

    async def is_sleeping(self) -> bool:
        """Return whether the replicas are asleep or are going to sleep."""


ENCODE_BATCH_SIZE = 64
"""The number of conversations that are encoded between checks of the token limit."""


def tokenize_conversations(
    encoder: ChatEncoder, conversations: Sequence[Conversation], max_tokens: int
) -> list[TokenizedChat | RewardError]:
    """Tokenize conversations. Raises TooLong if their total exceeds `max_tokens`."""
    images = ImageTable()  # A request may name an image that it has sent earlier by its digest.
    items: list[Any] = [
        images.reduce(Sample.of(each)) if contains_media(each) else each for each in conversations
    ]
    tokens = CallTokens(max_tokens)
    results: list[TokenizedChat | RewardError] = []
    for start in range(0, len(items), ENCODE_BATCH_SIZE):
        for encoding in encoder.encode_all(items[start : start + ENCODE_BATCH_SIZE]):
            if isinstance(encoding, RewardError):
                results.append(encoding.at(len(results)))
            else:
                tokens.add(encoding.n_tokens)
                results.append(_describe_tokens(encoder, encoding))
    return results


def _describe_tokens(encoder: ChatEncoder, encoding: Encoding) -> TokenizedChat:
    ids = encoding.vocabulary_ids.tolist()
    texts = encoder.decode_tokens(ids)
    return TokenizedChat(ids, texts, encoding.prompt_len, encoding.n_bos, encoding.truncated)
