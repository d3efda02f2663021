"""The client of the `Rewards` deployment, which runs rules, functions and judges."""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from typing import Any

from cluster.config.judges import OWN_APP
from cluster.errors import DeadlineExceeded, RevisionChanged, RewardError
from cluster.rewards.components import Question
from cluster.rewards.plan import (
    RewardPlan,
    describe_source,
    make_failed_component,
)
from cluster.serving.batching.app_handle import AppHandle
from cluster.serving.batching.batcher_client import await_response, to_reward_error
from cluster.serving.batching.waits import MODEL, Stage, waits
from cluster.serving.deadline import (
    Deadline,
    await_by_deadline,
    sleep_before_retry,
)
from cluster.serving.names import REWARDS
from cluster.serving.protocol import from_bytes, to_bytes
from cluster.serving.retry import (
    compute_backoff_s,
    is_being_cancelled,
    is_retryable,
    unwrap_ray_error,
)
from cluster.serving.runtime.cached_call import CachedCall
from cluster.serving.runtime.probes import PROBE_TIMEOUT_S
from cluster.types import Component

logger = logging.getLogger("ray.serve.reward_cluster")

ComponentRows = list[dict[str, Component]]
"""One dict per sample. It maps the name of each component of the composite reward to that
component's value or error."""
MAX_SAMPLES_PER_REQUEST = 256
"""The maximum samples per request to `Rewards`. A larger call is split, so that it spreads over the
replicas and the autoscaler sees its size."""
PLAN_CHECK_INTERVAL_S = 5.0
"""Seconds between checks that the reward config has not changed while a request is pending. An
update may remove the `Rewards` deployment, and the request would then wait forever."""
PLAN_CHANGED_MESSAGE = "the service's reward config changed during the call; retry the call"


class RewardFunctionsClient:
    """Calls an application's `Rewards` deployment, which runs rules, functions and judges.

    Args:
        app: The name of the application.
        fetch_plan: Returns the application's current composite reward config, given a deadline.
    """

    def __init__(
        self, app: str, fetch_plan: Callable[[float | None], Awaitable[RewardPlan | None]]
    ) -> None:
        self._app, self._handle = app, AppHandle(app, REWARDS)
        self._current_plan = CachedCall(lambda: fetch_plan(time.monotonic() + PROBE_TIMEOUT_S), 0.0)

    async def compute_components(
        self,
        plan: RewardPlan,
        questions: Sequence[Question],
        deadline: float | None,
        job: str = "",
        groups: Sequence[Hashable] = (),
        priority: int = 0,
        job_name: str = "",
    ) -> ComponentRows:
        """Run the requested rules, functions and judges; return their values or errors per sample.

        Requests that get lost are retried. If the service's reward config has changed from `plan`,
        the error is RevisionChanged. `groups` is empty, or has each question's group id; the
        members of a group must be neighbours.
        """
        # A service before 0.3.0 takes no further arguments, and has no component that needs them.
        is_extended = plan.group_names or plan.hosted_judges
        name = (job_name,) if job_name and plan.hosted_judges else ()
        requests = asyncio.gather(
            *(
                self._request(
                    plan,
                    questions[part],
                    deadline,
                    job,
                    (groups[part], priority, *name) if is_extended else (),
                )
                for part in _split_into_requests(len(questions), groups)
            )
        )
        try:
            # If an update removes the deployment, Serve would queue these requests forever.
            with waits.track(self._list_stages(plan, questions)):
                while not (await asyncio.wait([requests], timeout=PLAN_CHECK_INTERVAL_S))[0]:
                    if not await self._is_deployed(plan):
                        return _fail_all(plan, questions, RevisionChanged(PLAN_CHANGED_MESSAGE))
            return [row for rows in requests.result() for row in rows]
        finally:
            if requests.cancel():
                requests.add_done_callback(lambda done: done.cancelled() or done.exception())

    def _list_stages(self, plan: RewardPlan, questions: Sequence[Question]) -> list[Stage]:
        names = {name for question in questions for name in question.names}
        hosts = [app for name, app in plan.hosted_judges.items() if name in names]
        models = [(self._app if app == OWN_APP else app, MODEL) for app in hosts]
        return [(self._app, name) for name in names] + models

    async def _request(
        self,
        plan: RewardPlan,
        questions: Sequence[Question],
        deadline: float | None,
        job: str,
        arguments: tuple[Any, ...],
    ) -> ComponentRows:
        for attempt in itertools.count():
            try:
                async with self._handle.open_call() as rewards:
                    # The job id goes after the pickle, where earlier releases ignore it.
                    request = (
                        to_bytes((plan.id, questions, Deadline.from_monotonic(deadline)))
                        + job.encode()
                    )
                    response = await_response(rewards.answer.remote(request, *arguments))
                    rows: ComponentRows = from_bytes(await await_by_deadline(response, deadline))
                    waits.note_result(self._app, REWARDS)
                    return rows
            except (Exception, asyncio.CancelledError) as error:
                if is_being_cancelled():
                    raise
                cause = unwrap_ray_error(error)
            if not is_retryable(cause, attempt):
                return _fail_all(plan, questions, to_reward_error(cause))
            if not await self._is_deployed(plan):
                return _fail_all(plan, questions, RevisionChanged(PLAN_CHANGED_MESSAGE))
            if not await sleep_before_retry(compute_backoff_s(cause, attempt), deadline):
                message = f"the reward was not computed before the deadline; last error: {cause}"
                return _fail_all(plan, questions, DeadlineExceeded(message))
            logger.info(
                "Retrying the rules, functions and judges of %d samples automatically after a "
                "temporary failure: %s",
                len(questions),
                cause,
            )
        raise AssertionError("unreachable")

    async def _is_deployed(self, plan: RewardPlan) -> bool:
        try:
            current = await self._current_plan.get()
        except RewardError:  # an unreachable batcher does not prevent rules from running
            return True
        return current is not None and current.id == plan.id


def _split_into_requests(n: int, groups: Sequence[Hashable]) -> Iterator[slice]:
    """Yield slices of about `MAX_SAMPLES_PER_REQUEST` samples that do not divide a group."""
    start = 0
    while start < n:
        end = start + MAX_SAMPLES_PER_REQUEST
        while groups and end < n and groups[end] == groups[end - 1]:
            end += 1
        yield slice(start, end)
        start = end


def _fail_all(plan: RewardPlan, questions: Sequence[Question], error: RewardError) -> ComponentRows:
    failures = {
        n: make_failed_component(describe_source(plan.rewards[n]), error)
        for n in plan.function_names
    }
    return [{name: failures[name] for name in question.names} for question in questions]
