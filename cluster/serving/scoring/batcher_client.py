"""Batcher client: every item gets a score or an error, whichever process dies.

Items whose response is lost or retryable are resubmitted until their deadline. Scoring is
idempotent and the batcher caches recent results, so a retry is cheap and safe.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, contextmanager
from typing import Any, NamedTuple

from ray.serve.handle import DeploymentHandle

from cluster.calls.deadline import Deadline, await_by_deadline, sleep_before_retry
from cluster.calls.options import CallOptions
from cluster.calls.retry import (
    IncompleteResponse,
    compute_backoff_s,
    is_being_cancelled,
    is_retryable,
    unwrap_ray_error,
)
from cluster.errors import DeadlineExceeded, RewardError
from cluster.rewards.plan import RewardPlan
from cluster.runtime.names import BATCHER
from cluster.serving.batching.router import ONLY
from cluster.serving.protocol import BatchResult, NotBegun, ScoreRequest, ServedModel
from cluster.serving.runs.messages import StatsReport
from cluster.serving.scoring.batcher_choice import list_batchers, split_by_batcher
from cluster.serving.scoring.own_replica import is_being_replaced
from cluster.serving.scoring.part_fetcher import fetch_parts
from cluster.serving.scoring.waits import MODEL, waits
from cluster.serving.stamp import from_bytes, is_other_release, to_bytes
from cluster.serving.state.app_handle import AppHandle
from cluster.types import EncodedBatch, Encoding, ModelInfo, Score

logger = logging.getLogger(__name__)

IndexedResult = tuple[int, Score | RewardError]

WARNING_INTERVAL_S = 10.0
CALL_ENDED = RewardError(
    "the call ended before the item was scored, because it was cancelled or interrupted; send the "
    "item again"
)


class _Submission(NamedTuple):
    """With `patience_s`, the batcher returns the finished part of a call that has stalled."""

    options: CallOptions
    stream: bool
    patience_s: float | None
    batcher_id: str | None


class BatcherClient:
    """A client of one Serve application's batcher, which queues and batches scoring requests.

    Args:
        app: The name of the application.
        wait: Whether to retry while the service is full or not ready, instead of returning
            Overloaded or NotReady. Lost requests are always retried.

    Attributes:
        plan_id: The id of the service's composite reward config (`RewardPlan`), as given in the
            last response. It is "" if the service has none, and None before the first response.
    """

    def __init__(self, app: str, *, wait: bool = True) -> None:
        self.plan_id: str | None = None
        self.app = app
        self._wait = wait
        self._handle = AppHandle(app)
        self._next_warning_at = 0.0

    async def iter_results(
        self, encodings: Mapping[int, Encoding], options: CallOptions, stream: bool = False
    ) -> AsyncIterator[IndexedResult]:
        """Yield (index, result) exactly once for every key of `encodings`.

        With `stream`, results arrive as each batch completes, from the batcher's `score_stream`.
        Otherwise they arrive together, from its `score_bytes`.
        """
        results: asyncio.Queue[IndexedResult] = asyncio.Queue()
        patience_s = None if stream else options.patience.get_seconds((self.app, MODEL))
        tasks = []
        for batcher_id, part in split_by_batcher(encodings, list_batchers(self.app)).items():
            submission = _Submission(options, stream, patience_s, batcher_id)
            tasks.append(asyncio.create_task(self._emit_all(part, submission, results.put_nowait)))
        try:
            for _ in range(len(encodings)):
                yield await results.get()
        finally:
            for task in tasks:
                task.cancel()

    async def fetch_model_info(self, deadline: float | None) -> ModelInfo:
        """Return the model that a replica has loaded, waiting for one if necessary."""
        info: ModelInfo = await self._query("model_info", deadline)
        return info

    async def fetch_served(self, deadline: float | None) -> ServedModel:
        """Return the served model and the config from which its tokenizer is loaded."""
        served: ServedModel = await self._query("served", deadline)
        return served

    async def fetch_reward_plan(self, deadline: float | None) -> RewardPlan | None:
        """Return the settings of the service's composite reward, or None if it has none."""
        plan: RewardPlan | None = await self._query("plan", deadline)
        self.plan_id = "" if plan is None else plan.id
        return plan

    async def send_stats(self, report: StatsReport) -> None:
        """Send reward statistics without retries."""
        await self._call_statistics_host("observe", to_bytes(report))

    async def claim_samples(self, sample_ids: list[int]) -> tuple[set[int], bool]:
        """Return which of these samples were already reported, and whether samples are recorded."""
        repeated, is_recording = await self._call_statistics_host("claim", to_bytes(sample_ids))
        return repeated, is_recording

    async def fetch_scored_rewards(self, job: str, attempt: str) -> set[str]:
        """Return the names of the rewards that have scored a sample of `job`, without retries."""
        launch = to_bytes((job, attempt))
        names: set[str] = await self._call_statistics_host("scored_rewards", launch)
        return names

    async def _call_statistics_host(self, method: str, message: bytes) -> Any:
        """All processes choose the same batcher, so that one sees every step whole."""
        async with self._handle.open_call() as batcher:
            ids = list_batchers(self.app)
            only = {ONLY: min(ids)} if len(ids) > 1 else {}
            return await await_response(getattr(batcher, method).remote(message, **only))

    async def fetch_adapters(self, deadline: float | None) -> set[str]:
        """Return the names of the adapters that any replica has."""
        adapters: set[str] = await self._query("adapters", deadline)
        return adapters

    async def _emit_all(
        self,
        pending: dict[int, Encoding],
        submission: _Submission,
        emit: Callable[[IndexedResult], None],
    ) -> None:
        """Pass one result per item of `pending` to `emit`, even on a failure or a cancellation."""
        final_error = CALL_ENDED
        try:
            final_error = await self._submit_with_retries(pending, submission, emit)
        except Exception as error:
            final_error = to_reward_error(error)
        finally:
            for i in pending:
                emit((i, final_error.at(i)))

    async def _submit_with_retries(
        self,
        pending: dict[int, Encoding],
        submission: _Submission,
        emit: Callable[[IndexedResult], None],
    ) -> RewardError:
        """Submit `pending` with retries, emitting and removing each item that gets a result.

        Returns:
            The error for the items that remain in `pending`.
        """
        options = submission.options
        n_without_progress = 0
        for attempt in itertools.count():
            failure: BaseException = IncompleteResponse(
                "the batcher's response is missing some items"
            )
            n_submitted = len(pending)
            try:
                async with self._handle.open_call() as batcher:
                    async for i, item in self._submit(batcher, dict(pending), submission):
                        if isinstance(item, RewardError) and item.retryable:
                            failure = item
                        else:
                            del pending[i]
                            emit((i, item.at(i) if isinstance(item, RewardError) else item))
            except (Exception, asyncio.CancelledError) as error:
                if is_being_cancelled():
                    raise
                failure = unwrap_ray_error(error)
            if not pending:
                return CALL_ENDED
            if submission.batcher_id:
                submission = submission._replace(batcher_id=None)
                if isinstance(failure, NotBegun):  # That batcher has just stopped.
                    continue
            is_rejection = isinstance(failure, RewardError) and not is_other_release(failure)
            if is_rejection and not self.waits_for(options):
                return to_reward_error(failure)
            if not await should_retry(failure, n_without_progress, self.app, BATCHER):
                return to_reward_error(failure)
            n_without_progress = 0 if len(pending) < n_submitted else n_without_progress + 1
            if not await sleep_before_retry(compute_backoff_s(failure, attempt), options.deadline):
                return _make_timeout_error(failure)
            logger.info(
                "Retrying %d items automatically after a temporary failure: %s",
                len(pending),
                failure,
            )
        raise AssertionError("unreachable")

    async def _submit(
        self,
        batcher: DeploymentHandle[Any],
        pending: Mapping[int, Encoding],
        submission: _Submission,
    ) -> AsyncIterator[IndexedResult]:
        """Send one request for `pending`, and yield its results under the same keys."""
        keys = list(pending)
        encodings = list(pending.values())
        batch = EncodedBatch.from_encodings(encodings)
        options, stream, patience_s, batcher_id = submission
        deadline = options.deadline
        request = ScoreRequest(
            batch,
            priority=options.priority,
            deadline=Deadline.from_monotonic(deadline),
            wait=self.waits_for(options),
            job=options.job,
            job_name=options.load_name,
            patience_s=patience_s,
        )
        sent: bytes | bytearray = to_bytes(request)
        if batch.images:
            sent = bytearray(sent)  # The batcher can free this, and keep one copy per image.
        only = {ONLY: batcher_id} if batcher_id else {}
        if not stream:
            response = await await_by_deadline(_score_batch(batcher, sent, **only), deadline)
            result: BatchResult = from_bytes(response)
            self._note(result)
            for i, item in zip(keys, result.to_scores(encodings), strict=True):
                yield i, item
            return
        stream_parts = fetch_parts(batcher, "score_stream", sent, deadline, batcher_id)
        async with aclosing(stream_parts) as parts:
            async for message in parts:
                index, part = from_bytes(message)
                self._note(part)
                part_encodings = [encodings[k] for k in index]
                for k, item in zip(index, part.to_scores(part_encodings), strict=True):
                    yield keys[k], item

    def waits_for(self, options: CallOptions) -> bool:
        """Return whether the call waits while the service is full or not ready."""
        return options.wait or self._wait

    def _note(self, result: BatchResult) -> None:
        self.plan_id = result.plan
        if len(result.errors) < len(result):
            waits.note_result(self.app, BATCHER)

    async def _query(self, method: str, deadline: float | None) -> Any:
        """Call a batcher method other than scoring, and retry transient errors until `deadline`."""
        with self._warn_while_waiting():
            for attempt in itertools.count():
                try:
                    async with self._handle.open_call() as batcher:
                        response = batcher.query.remote(to_bytes(method))
                        return from_bytes(await await_by_deadline(response, deadline))
                except (Exception, asyncio.CancelledError) as error:
                    if is_being_cancelled():
                        raise
                    failure = unwrap_ray_error(error)
                if not await should_retry(failure, attempt, self.app, BATCHER):
                    raise to_reward_error(failure) from failure
                if not await sleep_before_retry(compute_backoff_s(failure, attempt), deadline):
                    raise _make_timeout_error(failure) from failure
        raise AssertionError("unreachable")

    @contextmanager
    def _warn_while_waiting(self) -> Iterator[None]:
        """Log a warning every `WARNING_INTERVAL_S` while any such block runs."""
        loop = asyncio.get_running_loop()
        started = time.monotonic()
        timer: asyncio.TimerHandle

        def warn() -> None:
            nonlocal timer
            timer = loop.call_later(WARNING_INTERVAL_S, warn)
            if time.monotonic() < self._next_warning_at:
                return
            self._next_warning_at = time.monotonic() + 0.99 * WARNING_INTERVAL_S  # Timers jitter.
            logger.warning(
                "No response from application %r for %.0f s; still waiting. Check that it is "
                "deployed under this name and has a running replica. For a service on another "
                "Ray cluster, pass `url` to `connect`.",
                self.app,
                time.monotonic() - started,
            )

        timer = loop.call_later(WARNING_INTERVAL_S, warn)
        try:
            yield
        finally:
            timer.cancel()


async def _score_batch(
    batcher: DeploymentHandle[Any], request: bytes | bytearray, **only: str
) -> Any:
    return await await_response(batcher.score_bytes.remote(request, **only))


async def await_response(response: Any) -> Any:
    """Await a deployment's response, and cancel the request if the caller is cancelled."""
    try:
        return await response
    except asyncio.CancelledError:
        response.cancel()
        raise


async def should_retry(failure: BaseException, attempt: int, app: str, deployment: str) -> bool:
    """Return whether this process should call `deployment` again after `attempt` other failures.

    A replica that an upgrade is replacing would be refused forever. It returns the error instead,
    so that its caller retries with the replacement.
    """
    if not is_other_release(failure):
        return is_retryable(failure, attempt)
    waits.note_refusal(app, deployment, failure.message)
    return not await is_being_replaced()


def to_reward_error(failure: BaseException) -> RewardError:
    """Convert a failure that will not be retried to the `RewardError` that the caller gets.

    An unexpected exception is logged, and the caller sees only its class. It becomes a plain
    `RewardError`, which a substitute such as `if_failed` never replaces.
    """
    if isinstance(failure, RewardError):
        return failure
    logger.error(
        "A call to the reward service failed with an unexpected error. It is not retried; the "
        "traceback below shows the cause.",
        exc_info=failure,
    )
    return RewardError(
        f"the service failed with an unexpected {type(failure).__name__}; see its log for details"
    )


def _make_timeout_error(failure: BaseException) -> RewardError:
    return DeadlineExceeded(
        f"the request did not succeed before the deadline; last error: {failure}"
    )
