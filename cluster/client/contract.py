"""The client contract: the methods that the Ray and HTTP clients have in common.

`RewardService` and `HttpClient` are `Client`s. `AsyncRewardService` and `AsyncHttpClient` are
`AsyncClient`s. These base classes validate a call and build its `CallOptions`, and a subclass only
sends the call over Ray or HTTP.

`update_weights` is the only operation outside the contract, and only the Ray clients have it. Its
tensors travel through Ray's object store, and the HTTP API deliberately has no route that replaces
the weights of a served model.
"""

from __future__ import annotations

import asyncio
import warnings
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Generator, Iterator, Sequence
from contextlib import aclosing, closing
from functools import cached_property
from typing import TYPE_CHECKING, Self

from cluster.calls.call_merger import MAX_HOLD_S, CallMerger, MergedCalls, is_mergeable
from cluster.calls.options import CallOptions, Fields, ScoreResult, raise_first_error
from cluster.client.job_priority import choose_priority
from cluster.client.media import AsyncClientMedia, ClientMedia, digest_media
from cluster.client.snapshot import snapshot_call
from cluster.data.conversation import as_list
from cluster.data.group_ids import Groups, check_grouping
from cluster.data.images import MAX_IMAGE_BYTES
from cluster.data.media import contains_media
from cluster.data.reward_log import get_reward_log
from cluster.data.trainer_values import TrainerRewards
from cluster.data.transforms import Transforms, uses_groups
from cluster.types import Conversation, ModelInfo, Phase

if TYPE_CHECKING:
    from cluster.rewards.plan import RewardPlan, RewardSelection

PROBE_TIMEOUT_S = 10.0
"""Seconds that `ready()` and `model()` wait for the service."""


class Client(ABC):
    """A blocking client of a reward service. It is thread-safe and a context manager."""

    def score(
        self,
        conversations: Sequence[Conversation],
        priority: int | None = None,
        deadline_s: float | None = None,
        strict: bool = False,
        transforms: Transforms = (),
        fields: Fields = None,
        rewards: RewardSelection = None,
        adapter: str = "",
        step: int | None = None,
        per_turn: bool = False,
        groups: Groups = None,
        phase: Phase | None = None,
        trainer_rewards: TrainerRewards = None,
    ) -> list[ScoreResult]:
        """Score conversations. The call is retried while the service is overloaded or recovering.

        Args:
            conversations: Lists of messages, `(prompt, response)` pairs, `ChatWithTools`, templated
                texts or token ids.
            priority: An integer from -1000 to 1000. Higher priorities are scored first. The default
                is `REWARD_CLUSTER_PRIORITY`, or 0.
            deadline_s: Seconds after which each unscored item becomes a `DeadlineExceeded`.
            strict: If any conversation fails, raise the first error instead of returning it.
            transforms: Post-processing steps for the rewards, such as `clip` or `normalise`, whose
                result is `Score.transformed_reward`. Give them as names, as `{"name": ...,
                "parameters": ...}` or as `TransformConfig`s. `centre`, `normalise` and
                `leave_one_out` compare the rewards within each group; see `groups`.
            fields: A mapping of metadata per conversation, for rule-based rewards and custom reward
                functions, such as `{"answer": "12"}`.
            rewards: If the service combines several reward components (models, rules, judges or
                functions), the ones to compute: a list of names, or a mapping from name to weight.
                None selects all of them, and an empty list selects the model's raw reward.
            adapter: The name of the LoRA adapter to use. The default is the base model.
            step: The training step. It groups reward statistics, and a reward function that names
                `step` receives it.
            per_turn: Also return the model's reward after each assistant turn, in
                `Score.turn_rewards`. Token ids and unreadable texts have no turns.
            groups: A string or an integer per conversation. Conversations of this call with equal
                ids form a group. By default, those that differ only in their last message do, so
                multi-turn episodes, unreadable texts and token ids need ids.
            phase: `train` or `eval`. Evaluation has a curve of its own in the job's history.
            trainer_rewards: The trainer's own reward or None for each conversation, if it adds the
                service's to that. They are shown and recorded, and change no result.

        Returns:
            A `Score` or a `RewardError` for each conversation, in order.

        Raises:
            InvalidInput: The call as a whole is malformed, or its transforms need `groups` and
                would otherwise give every conversation 0.
            ConfigError: The service runs a release with another protocol, or
                `REWARD_CLUSTER_PRIORITY` is invalid.
            NotReady: The service is unreachable.
            Unauthorized: The service rejected the API key.
        """
        items = as_list(conversations)
        options = CallOptions.create(
            len(items),
            priority=choose_priority(priority),
            deadline_s=deadline_s,
            transforms=transforms,
            fields=fields,
            rewards=rewards,
            adapter=adapter,
            step=step,
            per_turn=per_turn,
            groups=groups,
            phase=phase,
            trainer_rewards=trainer_rewards,
        )
        has_media = _has_media(items)
        if uses_groups(options.transforms):
            _check_grouping(digest_media(items) if has_media else items, options)
        results = self._score_media(items, options) if has_media else self._score(items, options)
        get_reward_log().record_warnings(results)
        if strict:
            raise_first_error(results)
        return results

    def stream(
        self,
        conversations: Sequence[Conversation],
        priority: int | None = None,
        deadline_s: float | None = None,
        fields: Fields = None,
        rewards: RewardSelection = None,
        adapter: str = "",
        per_turn: bool = False,
        step: int | None = None,
    ) -> Iterator[tuple[int, ScoreResult]]:
        """Score conversations, and yield each result as soon as it is available.

        The arguments are those of `score`. Closing the generator cancels the remaining work. During
        a rolling update, the scores of one stream can have different revisions.

        Yields:
            `(index, result)` exactly once per conversation, in any order. `index` is the position
                in `conversations`, and `result` is a `Score` or a `RewardError`.
        """
        items = as_list(conversations)
        options = CallOptions.create(
            len(items),
            priority=choose_priority(priority),
            deadline_s=deadline_s,
            fields=fields,
            rewards=rewards,
            adapter=adapter,
            step=step,
            per_turn=per_turn,
        )
        if _has_media(items):
            return self._stream_media(*snapshot_call(items, options))
        return self._stream(items, options)

    def _score_media(self, items: list[Conversation], options: CallOptions) -> list[ScoreResult]:
        with self._media.prepare(self, items, options) as call:
            results = call.errors or self._score(call.items, options)
            call.finish(results)
        return results

    def _stream_media(
        self, items: list[Conversation], options: CallOptions
    ) -> Generator[tuple[int, ScoreResult], None, None]:
        with self._media.prepare(self, items, options) as call:
            if call.errors:
                yield from enumerate(call.errors)
                return
            with closing(self._stream(call.items, options)) as results:
                for i, result in results:
                    call.finish([result])
                    yield i, result

    @cached_property
    def _media(self) -> ClientMedia:
        return ClientMedia()

    @abstractmethod
    def ready(self) -> bool:
        """Return whether the service is ready for scoring calls. Waits at most about 10 seconds.

        Raises:
            ConfigError: The service runs a release with another protocol.
        """

    @abstractmethod
    def model(self) -> ModelInfo:
        """Return a description of the served model.

        Raises:
            NotReady: No replica responded within about 10 seconds.
        """

    @abstractmethod
    def reward_plan(self, deadline_s: float | None = None) -> RewardPlan | None:
        """Return which reward components (models, rules, judges) the service combines, and how.

        Over HTTP, the URL of an LLM judge comes without its query string, which may hold a key.

        Args:
            deadline_s: Seconds to wait for a service that is starting or recovering.

        Returns:
            The settings of each component and of their weighted total, or None if the service
                scores only with its model.

        Raises:
            DeadlineExceeded: The service did not respond in time.
            NotReady: The service is unreachable.
        """

    @abstractmethod
    def sleep(self, level: int = 1, deadline_s: float | None = None) -> None:
        """Put the service to sleep, which frees its GPU memory. Scoring calls wait until `wake`.

        Args:
            level: 1 keeps the weights in host memory. 2 reloads them from the checkpoint on waking.
            deadline_s: Seconds to wait for the replicas to finish their batches and sleep.

        Raises:
            DeadlineExceeded: Some replicas are not asleep yet. They continue in the background.
        """

    @abstractmethod
    def wake(self, deadline_s: float | None = None) -> None:
        """Wake a sleeping service, and wait until every replica can score.

        Args:
            deadline_s: Seconds to wait for the replicas.

        Raises:
            NotReady: A replica cannot wake, usually because another process still uses its device
                memory. The replica keeps retrying.
            DeadlineExceeded: Some replicas are not awake yet. They continue in the background.
        """

    @abstractmethod
    def is_sleeping(self) -> bool:
        """Return whether the service is asleep or falling asleep."""

    @abstractmethod
    def close(self) -> None:
        """Release the client's connections."""

    @abstractmethod
    def _score(self, items: list[Conversation], options: CallOptions) -> list[ScoreResult]: ...

    @abstractmethod
    def _stream(
        self, items: list[Conversation], options: CallOptions
    ) -> Generator[tuple[int, ScoreResult], None, None]: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncClient(ABC):
    """The asyncio version of `Client`. Cancelling a task cancels its call.

    Small concurrent calls share requests.
    """

    _max_hold_s = MAX_HOLD_S

    async def score(
        self,
        conversations: Sequence[Conversation],
        priority: int | None = None,
        deadline_s: float | None = None,
        strict: bool = False,
        transforms: Transforms = (),
        fields: Fields = None,
        rewards: RewardSelection = None,
        adapter: str = "",
        step: int | None = None,
        per_turn: bool = False,
        groups: Groups = None,
        phase: Phase | None = None,
        trainer_rewards: TrainerRewards = None,
    ) -> list[ScoreResult]:
        """Score conversations. See `Client.score`."""
        items = as_list(conversations)
        options = CallOptions.create(
            len(items),
            priority=choose_priority(priority),
            deadline_s=deadline_s,
            transforms=transforms,
            fields=fields,
            rewards=rewards,
            adapter=adapter,
            step=step,
            per_turn=per_turn,
            groups=groups,
            phase=phase,
            trainer_rewards=trainer_rewards,
        )
        has_media = _has_media(items)
        may_merge = is_mergeable(items) and self._can_merge(items, options)
        if may_merge or has_media:
            items, options = snapshot_call(items, options)
        if uses_groups(options.transforms):
            digested = await asyncio.to_thread(digest_media, items) if has_media else items
            _check_grouping(digested, options)
        # Each merger has its own requests, so text never waits with images.
        send_alone = self._score_media if has_media else self._score
        send_merged = self._score_merged_media if has_media else self._score_merged
        merger = CallMerger(send_alone, send_merged, max_hold_s=self._max_hold_s)
        results = await (merger.score if may_merge else send_alone)(items, options)
        get_reward_log().record_warnings(results)
        if strict:
            raise_first_error(results)
        return results

    def stream(
        self,
        conversations: Sequence[Conversation],
        priority: int | None = None,
        deadline_s: float | None = None,
        fields: Fields = None,
        rewards: RewardSelection = None,
        adapter: str = "",
        per_turn: bool = False,
        step: int | None = None,
    ) -> AsyncGenerator[tuple[int, ScoreResult], None]:
        """Yield `(index, result)` to an `async for` loop. See `Client.stream`."""
        items = as_list(conversations)
        options = CallOptions.create(
            len(items),
            priority=choose_priority(priority),
            deadline_s=deadline_s,
            fields=fields,
            rewards=rewards,
            adapter=adapter,
            step=step,
            per_turn=per_turn,
        )
        if _has_media(items):
            return self._stream_media(*snapshot_call(items, options))
        return self._stream(items, options)

    async def _score_media(
        self, items: list[Conversation], options: CallOptions
    ) -> list[ScoreResult]:
        async with self._media.prepare(self, items, options) as call:
            results = call.errors or await self._score(call.items, options)
            call.finish(results)
        return results

    async def _score_merged_media(self, calls: MergedCalls) -> None:
        # The responses to one prompt have the same images, which are thus encoded once. The merger
        # halves a request that has more, since its slowest call keeps all of them in the service.
        async with self._media.prepare(self, calls.items, calls.options, MAX_IMAGE_BYTES) as call:
            if call.errors:
                calls.deliver(dict(enumerate(call.errors)))
                return
            calls.items = call.items
            await self._score_merged(calls)
            call.finish(calls.list_results())

    def _can_merge(self, items: list[Conversation], options: CallOptions) -> bool:
        return False

    async def _score_merged(self, calls: MergedCalls) -> None:
        async with aclosing(self._stream(calls.items, calls.options)) as results:
            async for i, result in results:
                calls.deliver({i: result})

    async def _stream_media(
        self, items: list[Conversation], options: CallOptions
    ) -> AsyncGenerator[tuple[int, ScoreResult], None]:
        async with self._media.prepare(self, items, options) as call:
            if call.errors:
                for indexed in enumerate(call.errors):
                    yield indexed
                return
            async with aclosing(self._stream(call.items, options)) as results:
                async for i, result in results:
                    call.finish([result])
                    yield i, result

    @cached_property
    def _media(self) -> AsyncClientMedia:
        return AsyncClientMedia()

    @abstractmethod
    async def ready(self) -> bool:
        """Return whether the service is ready for scoring calls. See `Client.ready`."""

    @abstractmethod
    async def model(self) -> ModelInfo:
        """Return a description of the served model. See `Client.model`."""

    @abstractmethod
    async def reward_plan(self, deadline_s: float | None = None) -> RewardPlan | None:
        """Return which reward components the service combines and how; see `Client.reward_plan`."""

    @abstractmethod
    async def sleep(self, level: int = 1, deadline_s: float | None = None) -> None:
        """Put the service to sleep, which frees its GPU memory. See `Client.sleep`."""

    @abstractmethod
    async def wake(self, deadline_s: float | None = None) -> None:
        """Wake a sleeping service. See `Client.wake`."""

    @abstractmethod
    async def is_sleeping(self) -> bool:
        """Return whether the service is asleep or falling asleep."""

    @abstractmethod
    async def close(self) -> None:
        """Release the client's connections."""

    @abstractmethod
    async def _score(
        self, items: list[Conversation], options: CallOptions
    ) -> list[ScoreResult]: ...

    @abstractmethod
    def _stream(
        self, items: list[Conversation], options: CallOptions
    ) -> AsyncGenerator[tuple[int, ScoreResult], None]: ...

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def _has_media(items: Sequence[Conversation]) -> bool:
    return any(map(contains_media, items))


def _check_grouping(items: Sequence[Conversation], options: CallOptions) -> None:
    """Report accidental groups of one before the call is sent."""
    if warning := check_grouping(items, options.groups):
        warnings.warn(warning, stacklevel=3)
