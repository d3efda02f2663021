"""Conversation scorer: scores a call with one model, for both the client actor and HTTP.

A large call is split into windows (groups of conversations), so that only a few windows' token ids
are in memory at a time. Every item gets a score or an error by the deadline. All scores that
`score` returns come from one model revision: during a rolling update it rescores the others.
`run` emits each result immediately, so its revisions can differ.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import suppress
from typing import Any

from cluster.calls.options import CallOptions, CallTokens, ScoreResult
from cluster.calls.parts import open_task_group
from cluster.errors import DeadlineExceeded, RevisionChanged, RewardError
from cluster.serving.scoring.batcher_client import BatcherClient
from cluster.serving.scoring.call import feed_at_once
from cluster.serving.scoring.rescoring import RescoreBackoff
from cluster.serving.scoring.served_encoder import ServedEncoder
from cluster.serving.scoring.waits import MODEL
from cluster.serving.scoring.window_scorer import EmitResult, WindowScorer
from cluster.serving.scoring.windows import split_into_windows, take_opening
from cluster.types import Score

ConversationFeed = AsyncIterator[Mapping[int, Any]]
"""Yields a call's items by index as they become available, for example as object references
resolve. One that cannot be obtained is replaced by its error. `ConversationScorer` takes admitted
samples or the inputs of a hosted judge."""

MAX_WINDOWS_PER_CALL = 8
"""The maximum number of windows (groups of conversations) in flight per call."""
OPENING_WAIT_S = 0.25
"""How long an opening window may be tokenized alone, without other threads that compete for the
GIL. The limit keeps windows that wait for a model from spending their patience in turn."""
WEIGHTS_CHANGED_MESSAGE = "the model's weights changed during the call; retry the call"


class ConversationScorer:
    """Scores the conversations of any number of concurrent calls.

    Args:
        batcher: The client of the application's batcher.
        max_tokens: The token limit per call. A larger call fails as a whole with TooLong.
    """

    def __init__(self, batcher: BatcherClient, max_tokens: int | None = None) -> None:
        self._batcher = batcher
        self._max_tokens = max_tokens
        self._windows = WindowScorer(batcher)

    @property
    def encoder(self) -> ServedEncoder:
        """The tokenizer and chat template of the served model."""
        return self._windows.encoder

    async def score(
        self, n: int, feed: ConversationFeed, options: CallOptions
    ) -> list[ScoreResult]:
        """Return a score or an error for each of the `n` conversations that `feed` yields.

        All scores come from one model revision: if the weights change during the call, items are
        scored again, and get RevisionChanged if time runs out.
        """
        results: dict[int, ScoreResult] = {}
        received = await self.run(n, feed, options, results.__setitem__)
        await self._unify_revisions(received, results, options)
        return [results[i] for i in range(n)]

    async def run(
        self,
        n: int,
        feed: ConversationFeed,
        options: CallOptions,
        emit: EmitResult,
        stream: bool = False,
    ) -> dict[int, Any]:
        """Score the `n` samples from `feed`, call `emit` exactly once for each, and return them.

        With `stream`, results arrive batch by batch, and otherwise window by window.
        """
        missing = set(range(n))
        received: dict[int, Any] = {}
        tokens = CallTokens(self._max_tokens)

        def emit_once(i: int, item: ScoreResult) -> None:
            if i in missing:
                missing.discard(i)
                if isinstance(item, DeadlineExceeded):
                    options.patience.spend((self._batcher.app, MODEL))
                emit(i, item.at(i) if isinstance(item, RewardError) else item)

        slots = asyncio.Semaphore(MAX_WINDOWS_PER_CALL)

        async def score_window(items: Mapping[int, Any], tokenized: asyncio.Event) -> None:
            try:
                await self._windows.score(items, options, emit_once, stream, tokens, tokenized)
            except RewardError as error:
                if error in tokens.errors:
                    raise
                for i in items:
                    emit_once(i, error)
            finally:
                tokenized.set()
                slots.release()

        async def start_window(items: Mapping[int, Any]) -> asyncio.Event:
            await slots.acquire()
            tokenized = asyncio.Event()
            group.create_task(score_window(items, tokenized))
            return tokenized

        async with open_task_group() as group:
            async for arrived in _stop_at_deadline(feed, options.deadline):
                received.update(arrived)
                for i, item in arrived.items():
                    if isinstance(item, RewardError):
                        emit_once(i, item)
                valid = {i: arrived[i] for i in arrived if i in missing}
                # A call's first window must not fill a queue that would then reject its second.
                opening = take_opening(valid) if self._batcher.waits_for(options) else []
                for items in opening:
                    tokenized = await start_window(items)
                    with suppress(TimeoutError):
                        async with asyncio.timeout(OPENING_WAIT_S):
                            await tokenized.wait()
                for items in split_into_windows(valid):
                    await start_window(items)
        for i in sorted(missing):
            emit_once(
                i,
                DeadlineExceeded(
                    "the deadline passed before the item's ObjectRef was ready; allow a longer "
                    "deadline, or check the Ray task that produces this conversation",
                    i,
                ),
            )
        return received

    async def _unify_revisions(
        self, received: Mapping[int, Any], results: dict[int, ScoreResult], options: CallOptions
    ) -> None:
        """Rescore items until all scores come from the same model revision as the latest score."""
        backoff = RescoreBackoff(options.deadline)
        while outdated := _find_outdated(results):
            error = RevisionChanged(WEIGHTS_CHANGED_MESSAGE)
            if not await backoff.wait(error):
                results.update({i: error.at(i) for i in outdated})
                return
            rescored: dict[int, ScoreResult] = {}
            conversations = {i: received[i] for i in outdated}
            await self._rescore(conversations, options, rescored)
            for i in outdated:
                del results[i]  # keep the results in order of arrival
            results.update(rescored)

    async def _rescore(
        self,
        conversations: Mapping[int, Any],
        options: CallOptions,
        results: dict[int, ScoreResult],
    ) -> None:
        keys = list(conversations)

        def emit(position: int, item: ScoreResult) -> None:
            i = keys[position]
            results[i] = item.at(i) if isinstance(item, RewardError) else item

        await self.run(
            len(keys), feed_at_once(dict(enumerate(conversations.values()))), options, emit
        )


async def _stop_at_deadline(feed: ConversationFeed, deadline: float | None) -> ConversationFeed:
    """Yield the conversations that arrive from `feed`, and stop waiting at the deadline."""
    while True:
        try:
            async with asyncio.timeout_at(deadline):
                arrived = await anext(feed)
        except (StopAsyncIteration, TimeoutError):
            return
        yield arrived


def _find_outdated(results: Mapping[int, ScoreResult]) -> list[int]:
    """Return the items whose revision or settings differ from that of the last score to arrive."""
    revisions = {i: r.origin for i, r in results.items() if isinstance(r, Score)}
    if len(set(revisions.values())) < 2:
        return []
    last = next(reversed(revisions.values()))
    return [i for i, revision in revisions.items() if revision != last]
