"""The client of the `Rewards` deployment, which runs rules, functions and judges."""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import (
    Awaitable,
    Callable,
    Container,
    Hashable,
    Iterator,
    Mapping,
    Sequence,
    Set,
)
from contextlib import aclosing
from pickle import PicklingError
from typing import Any

from cluster.calls.deadline import sleep_before_retry
from cluster.calls.options import CallOptions
from cluster.calls.retry import (
    IncompleteResponse,
    compute_backoff_s,
    is_being_cancelled,
    unwrap_ray_error,
)
from cluster.config.judges import OWN_APP
from cluster.errors import DeadlineExceeded, NotReady, RevisionChanged, RewardError
from cluster.rewards.components import Question
from cluster.rewards.plan import RewardPlan, describe_source, make_failed_component
from cluster.runtime.cached_call import CachedCall
from cluster.runtime.names import REWARDS
from cluster.serving.scoring.batcher_client import should_retry, to_reward_error
from cluster.serving.scoring.components.component_call import EmitRow
from cluster.serving.scoring.components.rewards_request import RewardsRequest
from cluster.serving.scoring.part_fetcher import fetch_parts
from cluster.serving.scoring.waits import MODEL, Stage, waits
from cluster.serving.stamp import from_bytes, to_bytes
from cluster.serving.state.app_handle import AppHandle
from cluster.serving.state.probes import PROBE_TIMEOUT_S
from cluster.types import Component

logger = logging.getLogger("ray.serve.reward_cluster")

MAX_SAMPLES_PER_REQUEST = 256
"""The maximum samples per request to `Rewards`. A larger call is split, so that it spreads over the
replicas and the autoscaler sees its size."""
PLAN_CHECK_INTERVAL_S = 5.0
"""Seconds between checks that the reward config has not changed while a request is pending. An
update may remove the `Rewards` deployment, and the request would then wait forever."""
PLAN_CHANGED_MESSAGE = "the service's reward config changed during the call; retry the call"
_LATE_CODES = DeadlineExceeded.code, NotReady.code


class RewardFunctionsClient:
    """Calls an application's `Rewards` deployment, which runs rules, functions and judges.

    Args:
        app: The name of the application.
        fetch_plan: Returns the application's current composite reward config, given a deadline.
    """

    def __init__(
        self, app: str, fetch_plan: Callable[[float | None], Awaitable[RewardPlan | None]]
    ) -> None:
        self._app = app
        self._handle = AppHandle(app, REWARDS)
        self._current_plan = CachedCall(lambda: fetch_plan(time.monotonic() + PROBE_TIMEOUT_S), 0.0)

    async def compute_components(
        self, plan: RewardPlan, questions: Sequence[Question], options: CallOptions, emit: EmitRow
    ) -> None:
        """Run the requested rules, functions and judges, and call `emit` once for each sample.

        Requests that get lost are retried. If the service's reward config has changed from `plan`,
        the error is RevisionChanged. The members of a group must be neighbours.
        """
        pending = dict(enumerate(questions))

        def settle(i: int, row: Mapping[str, Component]) -> None:
            if pending.pop(i, None) is not None:
                for name, component in row.items():
                    if component.code in _LATE_CODES:
                        options.patience.spend(name)
                emit(i, row)

        async def request(part: range) -> None:
            error = await self._request(plan, questions, part, pending, options, settle)
            if error is None:
                return
            units = list(_split(part, options.groups, 1))
            if isinstance(error, RewardError) or len(units) == 1:
                fail(part, _explain(error))
            else:  # One sample may be the cause, as with a field that cannot be unpickled.
                middle = units[len(units) // 2].start
                await asyncio.gather(
                    request(range(part.start, middle)), request(range(middle, part.stop))
                )

        def fail(part: range, error: RewardError) -> None:
            for i in filter(pending.__contains__, part):
                settle(i, _fail(plan, questions[i], error))

        whole = range(len(questions))
        names = {n for each in questions for n in each.names}
        parts = _split(whole, options.groups, MAX_SAMPLES_PER_REQUEST)
        requests = asyncio.gather(*map(request, parts))
        try:
            patience_s = options.patience.get_seconds(*names)
            async with waits.watch(self._list_stages(plan, names), patience_s):
                # If an update removes the deployment, Serve would queue these requests forever.
                while not (await asyncio.wait([requests], timeout=PLAN_CHECK_INTERVAL_S))[0]:
                    if not await self._is_deployed(plan):
                        raise RevisionChanged(PLAN_CHANGED_MESSAGE)
            requests.result()
        except RewardError as error:
            fail(whole, error)
        finally:
            if requests.cancel():
                requests.add_done_callback(lambda done: done.cancelled() or done.exception())

    def _list_stages(self, plan: RewardPlan, names: Set[str]) -> list[Stage]:
        stages: list[Stage] = []
        for name in plan.add_conditions(names):
            if name not in plan.hosted_judges:
                stages.append((self._app, name))
            elif plan.hosted_judges[name] == OWN_APP:
                stages.append((self._app, MODEL))
            else:
                stages.append((plan.hosted_judges[name], MODEL))
        return stages

    async def _request(
        self,
        plan: RewardPlan,
        questions: Sequence[Question],
        part: range,
        pending: Container[int],
        options: CallOptions,
        settle: EmitRow,
    ) -> BaseException | None:
        """Settle the questions in `part`, and return the error of those that remain pending."""
        for attempt in itertools.count():
            indices = [i for i in part if options.groups or i in pending]  # A group is sent whole.
            try:
                request = to_bytes(RewardsRequest.select(plan.id, questions, options, indices))
                async with self._handle.open_call() as rewards:
                    await _ask(rewards, request, indices, options.deadline, settle, self._app)
                return None
            except (Exception, asyncio.CancelledError) as error:
                if is_being_cancelled():
                    raise
                cause = unwrap_ray_error(error)
            if not await should_retry(cause, attempt, self._app, REWARDS):
                return cause
            if not await self._is_deployed(plan):
                return RevisionChanged(PLAN_CHANGED_MESSAGE)
            if not await sleep_before_retry(compute_backoff_s(cause, attempt), options.deadline):
                return DeadlineExceeded(
                    f"the reward was not computed before the deadline; last error: {cause}"
                )
            logger.info(
                "Retrying the rules, functions and judges of up to %d samples automatically after "
                "a temporary failure: %s",
                len(indices),
                cause,
            )
        raise AssertionError("unreachable")

    async def _is_deployed(self, plan: RewardPlan) -> bool:
        try:
            current = await self._current_plan.get()
        except RewardError:  # an unreachable batcher does not prevent rules from running
            return True
        return current is not None and current.id == plan.id


async def _ask(
    rewards: Any,
    request: bytes,
    indices: Sequence[int],
    deadline: float | None,
    settle: EmitRow,
    app: str,
) -> None:
    """Send the request for the questions at `indices`, and settle each as its row arrives."""
    n_missing = len(indices)
    async with aclosing(fetch_parts(rewards, "stream", request, deadline)) as parts:
        async for part in parts:
            for i, row in from_bytes(part):
                settle(indices[i], row)
                n_missing -= 1
            waits.note_result(app, REWARDS)
    if n_missing:
        raise IncompleteResponse("the response of Rewards is missing some samples")


def _split(whole: range, groups: Sequence[Hashable], size: int) -> Iterator[range]:
    """Yield ranges of about `size` samples that do not divide a group."""
    start = whole.start
    while start < whole.stop:
        end = min(whole.stop, start + size)
        while groups and end < whole.stop and groups[end] == groups[end - 1]:
            end += 1
        yield range(start, end)
        start = end


def _explain(error: BaseException) -> RewardError:
    if isinstance(error, PicklingError | TypeError | AttributeError | ImportError):
        return RewardError(
            f"{to_reward_error(error).message}. If `fields` has objects of your own classes, "
            "replace them with plain values"
        )
    return to_reward_error(error)


def _fail(plan: RewardPlan, question: Question, error: RewardError) -> dict[str, Component]:
    return {
        n: make_failed_component(describe_source(plan.rewards[n]), error) for n in question.names
    }
