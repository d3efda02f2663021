"""Client actor: the Ray actor that rollout workers call.

    ref = client.score.remote(conversations)   # returns an ObjectRef immediately
    results = ray.get(ref)                     # a Score or a RewardError per conversation

An actor that dies or hangs is restarted, and Ray reruns its pending calls. Calls of
`score_stream` are not rerun, because their results would arrive in a different order. Instead,
`RewardService.stream` resubmits the conversations that have no result yet.

Importing this module needs only Ray and numpy. The actor's process imports a backend:
`serving/actor/ray_backend.py` for a service on its Ray cluster, or else `http_backend.py`.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping, Sequence
from contextlib import aclosing, contextmanager
from dataclasses import asdict, replace
from functools import lru_cache, partial
from typing import TYPE_CHECKING, Any

import numpy as np
import ray

from cluster.calls import wire
from cluster.calls.deadline import Deadline
from cluster.calls.identity import make_ray_attempt
from cluster.calls.options import (
    Caller,
    CallOptions,
    Fields,
    ScoreResult,
    check_job_name,
    check_phase,
    raise_first_error,
)
from cluster.calls.parts import LINGER_S, iter_parts
from cluster.calls.progress import find_slowest
from cluster.client.actor_facade import is_in_facade
from cluster.client.backend import Backend, create_ray_backend
from cluster.client.caller_warning import ResultsWithWarning
from cluster.client.named_actors import CONTROL_GROUP, stop_actor
from cluster.client.watchdog import start_watchdog
from cluster.data.conversation import NOT_A_LIST_MESSAGE, as_list
from cluster.data.group_ids import Groups, check_grouping
from cluster.data.results import valid_items
from cluster.data.sample import is_tensor
from cluster.data.trainer_values import TrainerRewards
from cluster.data.transforms import Transforms, parse_transforms, uses_groups
from cluster.errors import InvalidInput, NotReady, RewardError
from cluster.runtime.names import APP
from cluster.runtime.ray_jobs import exit_with_job
from cluster.types import Chat, Conversation, ModelInfo, Phase, Score

if TYPE_CHECKING:
    from cluster.rewards.plan import RewardPlan, RewardSelection

    Ref = ray.ObjectRef[Any]  # Older versions of Ray cannot evaluate this.


class RewardClient:
    """The Ray actor that tokenizes and scores conversations for many concurrent callers.

    Use `connect` to get a handle. The actor retries while the service is overloaded, starting or
    recovering. Its scoring methods take the options of `RewardService.score`, and three more:

    - `deadline`: An absolute time on the caller's clock, such as `time.time() + 30`. It includes
      time in transit and Ray's reruns. `deadline_s` starts when the actor receives the call, and
      starts again if a restarted actor reruns it.
    - `job`: The hexadecimal id of the caller's Ray job. The service drops the calls of a job that
      has finished. The default is the actor's job.
    - `caller`: `{"job_name": ...}` names the training job for the statistics, and
      `{"patience_s": ...}` gives a call without a deadline a patience.

    Args:
        app: The name of the Serve application.
        job: The Ray job that the actor belongs to, or "" for none.
        ends_with_job: Whether the actor exits when that job finishes.
        job_name: The name for those of that job's calls that state none.
        priority: The priority of those of that job's calls that state none.
    """

    def __init__(
        self,
        app: str = APP,
        job: str = "",
        ends_with_job: bool = False,
        job_name: str = "",
        priority: int = 0,
    ) -> None:
        self._app = app
        self._job = job
        self._job_name = job_name
        self._priority = priority
        self._backend = self._create_backend()
        self._is_shut = False
        self._n_calls = 0
        self._process_id = secrets.token_hex(8)
        self._prepare()
        if is_in_facade():  # Ray may not restart a process that a user has created.
            start_watchdog()
        if job and ends_with_job:
            exit_with_job(job, stop_actor)

    async def score(
        self,
        conversations: Sequence[Conversation | Ref],
        priority: int | None = None,
        deadline_s: float | None = None,
        strict: bool = False,
        deadline: Deadline | float | None = None,
        job: str = "",
        transforms: Transforms = (),
        fields: Fields = None,
        rewards: RewardSelection = None,
        adapter: str = "",
        step: int | None = None,
        per_turn: bool = False,
        groups: Groups = None,
        phase: Phase | None = None,
        caller: Mapping[str, Any] | None = None,
        trainer_rewards: TrainerRewards = None,
    ) -> list[ScoreResult]:
        """Score conversations. All scores of one call come from the same revision of the model.

        `conversations`, or any of its items, may be an `ObjectRef`. `Client.score` documents the
        options, except `deadline`, `job` and `caller`, which this class documents.

        Returns:
            A `Score` or a `RewardError` for each conversation, in order.

        Raises:
            InvalidInput: The call as a whole is malformed, or its transforms need `groups`.
        """
        conversations = _list_conversations(conversations)
        n = len(conversations)
        job = job or self._job
        options = CallOptions.create(
            n,
            priority=self._choose_priority(priority, job),
            deadline_s=deadline_s,
            deadline=deadline,
            job=job,
            transforms=parse_transforms(transforms),
            fields=fields,
            rewards=rewards,
            adapter=adapter,
            step=step,
            per_turn=per_turn,
            groups=groups,
            phase=phase,
            trainer_rewards=trainer_rewards,
            caller=self._identify_caller(caller, n, job),
        )
        items: Sequence[Any] = [None] * n
        with self._track_call():
            if self._is_shut:
                results: list[ScoreResult] = [_make_shutdown_error(i) for i in range(n)]
            else:
                items, results = await self._backend.score(conversations, options)
        if strict:
            raise_first_error(results)
        # If nothing was scored, text may be unread, and the errors say more than its groups do.
        if uses_groups(options.transforms):
            has_scores = bool(valid_items(results))
            warning = check_grouping(items, options.groups, has_scores)
            if warning:
                return ResultsWithWarning(results, warning)
        return results

    async def score_group(
        self,
        prompt: Chat | str,
        responses: Sequence[str | Ref],
        priority: int | None = None,
        deadline_s: float | None = None,
        strict: bool = False,
        deadline: Deadline | float | None = None,
        job: str = "",
        transforms: Transforms = (),
        fields: Mapping[str, Any] | None = None,
        rewards: RewardSelection = None,
        adapter: str = "",
        step: int | None = None,
        per_turn: bool = False,
        phase: Phase | None = None,
        caller: Mapping[str, Any] | None = None,
        trainer_rewards: TrainerRewards = None,
    ) -> list[ScoreResult]:
        """Score several responses to one prompt. The model processes the shared prompt only once.

        A string prompt is one user message. `fields` is one mapping of metadata, such as the
        reference answer, that applies to all responses. They form a group, for group rewards.
        `responses`, or any of its items, may be an `ObjectRef`.
        """
        if isinstance(responses, str) or not _is_sequence(responses):
            raise InvalidInput(
                "responses must be a list of strings, one for each response to score"
            )
        pairs: list[Any] = [(prompt, response) for response in responses]
        return await self.score(
            pairs,
            priority=priority,
            deadline_s=deadline_s,
            strict=strict,
            deadline=deadline,
            job=job,
            transforms=transforms,
            fields=None if fields is None else [fields] * len(responses),
            rewards=rewards,
            adapter=adapter,
            step=step,
            per_turn=per_turn,
            groups=[0] * len(responses),
            phase=phase,
            trainer_rewards=trainer_rewards,
            caller=caller,
        )

    async def score_stream(
        self,
        conversations: Sequence[Conversation | Ref],
        priority: int | None = None,
        deadline_s: float | None = None,
        deadline: Deadline | float | None = None,
        job: str = "",
        fields: Fields = None,
        rewards: RewardSelection = None,
        adapter: str = "",
        per_turn: bool = False,
        caller: Mapping[str, Any] | None = None,
        step: int | None = None,
    ) -> AsyncGenerator[tuple[int, ScoreResult], None]:
        """Yield `(index, result)` as each conversation completes.

        Call it with `.options(num_returns="streaming")`. During a rolling update, the scores of one
        stream can have different revisions.
        """
        conversations = _list_conversations(conversations)
        n = len(conversations)
        job = job or self._job
        options = CallOptions.create(
            n,
            priority=self._choose_priority(priority, job),
            deadline_s=deadline_s,
            deadline=deadline,
            job=job,
            fields=fields,
            rewards=rewards,
            adapter=adapter,
            step=step,
            per_turn=per_turn,
            caller=self._identify_caller(caller, n, job),
        )
        async with aclosing(self._iter_parts(conversations, options)) as parts:
            async for part in parts:
                for indexed in part:
                    yield indexed

    async def rewards(
        self,
        conversations: Sequence[Conversation | Ref],
        priority: int | None = None,
        deadline_s: float | None = None,
        job: str = "",
        adapter: str = "",
    ) -> tuple[list[float | None], list[str | None]]:
        """Score conversations and return plain lists, for a caller without this package installed.

        Returns:
            A list of rewards and a list of error messages, each with an entry per conversation.
            The reward is None if scoring failed, and the message is None if it succeeded.

        Raises:
            ValueError: The call as a whole is malformed.
        """
        try:
            results = await self.score(
                conversations, priority, deadline_s, job=job, adapter=adapter
            )
        except InvalidInput as error:
            raise ValueError(str(error)) from None
        rewards = [result.reward if isinstance(result, Score) else None for result in results]
        errors = [None if isinstance(result, Score) else str(result) for result in results]
        if isinstance(results, ResultsWithWarning):
            rewards = ResultsWithWarning(rewards, results.warning)
        return rewards, errors

    async def ready(
        self, deadline_s: float | None = None, deadline: Deadline | float | None = None
    ) -> str:
        """Wait until a replica can score and this actor has loaded the tokenizer.

        Returns:
            The revision of the served model, or "" for a service without a model.

        Raises:
            DeadlineExceeded: The service was not ready in time.
        """
        model = await self._backend.wait_until_ready(self._to_deadline(deadline_s, deadline))
        return model.revision

    async def model(self, deadline_s: float | None = None) -> ModelInfo:
        """Return a description of the served model. Raises DeadlineExceeded."""
        return await self._backend.fetch_model(self._to_deadline(deadline_s))

    async def reward_plan(self, deadline_s: float | None = None) -> RewardPlan | None:
        """Return which reward components the service combines and how; see `Client.reward_plan`."""
        return await self._backend.fetch_plan(self._to_deadline(deadline_s))

    async def sleep(self, level: int = 1, deadline_s: float | None = None) -> None:
        """Put the service to sleep, which frees its GPU memory. See `RewardService.sleep`."""
        await self._backend.sleep(level, self._to_deadline(deadline_s))

    async def wake(self, deadline_s: float | None = None) -> None:
        """Wake a sleeping service. See `RewardService.wake`."""
        await self._backend.wake(self._to_deadline(deadline_s))

    async def is_sleeping(self) -> bool:
        """Return whether the service is asleep or falling asleep."""
        return await self._backend.is_sleeping()

    async def update_weights(
        self,
        tensors: Mapping[str, Any] | Sequence[Ref],
        version: str,
        partial: bool = False,
        deadline_s: float | None = None,
    ) -> None:
        """Load new weights into every replica. See `RewardService.update_weights`.

        `tensors` is a `state_dict`, or a list of `ObjectRef`s that each hold some of the tensors,
        which is what `RewardService` passes.
        """
        await self._backend.update_weights(tensors, version, partial, self._to_deadline(deadline_s))

    async def handle(self, request: Mapping[str, Any]) -> wire.Record:
        """Run the method that `request` names, and return its result or error as a plain dict.

        `cluster.calls.wire` defines both dicts. `RewardService` and `reward-cluster status` call
        the actor this way, because any release can read the protocol number in a plain dict.
        """
        try:
            name, arguments = _read_request(request)
            value = await getattr(self, _WIRE_METHODS[name])(**arguments)
        except RewardError as error:
            return wire.make_response(error)
        if name == "score":
            value = [wire.result_to_record(result) for result in value]
        return wire.make_response(asdict(value) if name == "model" else value)

    async def handle_stream(self, request: Mapping[str, Any]) -> AsyncIterator[wire.Record]:
        """Run `score_stream` with the plain dicts of `handle` as its request and results."""
        try:
            _, arguments = _read_request(request)
            async with aclosing(self.score_stream(**arguments)) as results:
                async for i, result in results:
                    yield wire.make_response((i, wire.result_to_record(result)))
        except RewardError as error:
            yield wire.make_response(error)

    async def _handle_merged(self, request: Mapping[str, Any]) -> AsyncIterator[wire.Record]:
        """Score the calls that a client has merged, and yield lists of results."""
        try:
            _, arguments = _read_request(request)
            conversations = arguments.pop("conversations")
            calls = arguments.pop("calls", ())
            n = len(conversations)
            caller = self._identify_caller(
                arguments.pop("caller", None), n, arguments.get("job", "")
            )
            options = CallOptions.create(n, caller=caller, **arguments)
            options = replace(options, is_merged=True, calls=calls)
            async with aclosing(self._iter_parts(conversations, options, LINGER_S)) as parts:
                async for part in parts:
                    yield wire.make_response([(i, wire.result_to_record(r)) for i, r in part])
        except RewardError as error:
            yield wire.make_response(error)

    async def _iter_parts(
        self, conversations: Sequence[Any], options: CallOptions, linger_s: float = 0.0
    ) -> AsyncGenerator[list[tuple[int, ScoreResult]], None]:
        with self._track_call():
            if self._is_shut:
                yield [(i, _make_shutdown_error(i)) for i in range(len(conversations))]
                return
            score_each = partial(self._backend.score_each, conversations, options)
            async with aclosing(iter_parts(score_each, linger_s)) as parts:
                async for part in parts:
                    yield [indexed for results in part for indexed in results.items()]

    @ray.method(concurrency_group=CONTROL_GROUP)
    async def shut(self) -> int:
        """Reject new calls before a shutdown, and return the number of calls in flight."""
        self._is_shut = True
        return self._n_calls

    async def _read_status(self, timeout_s: float) -> wire.Record:
        return await self._backend.fetch_status(timeout_s)

    async def _read_progress(self) -> wire.Record:
        at, cause = find_slowest(await self._backend.fetch_progress())
        return {"idle_s": time.monotonic() - at, "cause": cause}

    async def _ping(self) -> wire.Record:
        identity = {"process": self._process_id, "job_name": self._job_name}
        return {"idle_s": 0.0, "cause": "it does not respond", **identity}

    async def _read_function_inputs(self, deadline_s: float | None = None) -> wire.Record:
        return await self._backend.fetch_function_inputs(self._to_deadline(deadline_s))

    async def _read_reward_state(self, deadline_s: float | None = None) -> wire.Record:
        return await self._backend.fetch_reward_state(self._to_deadline(deadline_s))

    async def _flush_reports(self) -> None:
        await self._backend.flush_reports()

    def _identify_caller(self, stated: Any, n: int, job: str) -> Caller:
        """Other Ray jobs may share this actor, and do not take its job's name."""
        return _read_caller(stated, n, job, self._job_name if job == self._job else "")

    def _choose_priority(self, stated: int | None, job: str) -> int:
        if stated is not None:
            return stated
        return self._priority if job == self._job else 0

    def _create_backend(self) -> Backend:
        backend = create_ray_backend(self._app)
        backend.leave_draining_node(lambda: self._n_calls == 0)
        return backend

    def _prepare(self) -> None:
        self._backend.prepare()

    @contextmanager
    def _track_call(self) -> Iterator[None]:
        self._n_calls += 1
        try:
            yield
        finally:
            self._n_calls -= 1

    def _to_deadline(
        self, deadline_s: float | None, deadline: Deadline | float | None = None
    ) -> float | None:
        return CallOptions.create(0, deadline_s=deadline_s, deadline=deadline).deadline


_WIRE_METHODS = {
    "status": "_read_status",
    "progress": "_read_progress",
    "ping": "_ping",
    "flush_reports": "_flush_reports",
    "function_inputs": "_read_function_inputs",
    "reward_state": "_read_reward_state",
} | {
    name: name
    for name in (
        "score",
        "ready",
        "model",
        "reward_plan",
        "sleep",
        "wake",
        "is_sleeping",
        "update_weights",
    )
}
"""Maps the method name in a request of `handle` to the `RewardClient` method that runs it."""


def _read_request(request: Mapping[str, Any]) -> tuple[str, wire.Record]:
    """Return the name and the keyword arguments of the method that `request` calls."""
    name, arguments = wire.read_request(request)
    if "conversations" in arguments:
        arguments["conversations"] = wire.conversations_from_record(arguments["conversations"])
    return name, arguments


def _read_caller(caller: Any, n: int, job: str, default_name: str) -> Caller:
    """Validate what a caller says about itself."""
    if caller is None:
        caller = {}
    if not isinstance(caller, Mapping):
        raise InvalidInput('`caller` must be a mapping, such as {"job_name": "my-run"}')
    first = caller.get("first_sample_id")
    patience_s = caller.get("patience_s")
    if patience_s is not None and not (isinstance(patience_s, int | float) and patience_s > 0):
        raise InvalidInput("`patience_s` in `caller` must be a number of seconds above 0")
    sample_ids: Sequence[int] = range(first, first + n) if isinstance(first, int) else ()
    if "sample_offsets" in caller:  # A stream is resumed with the samples that have no result.
        sample_ids = [first + i for i in caller["sample_offsets"]]
    job_name = check_job_name(caller.get("job_name")) or default_name
    phase = check_phase(caller.get("phase"))
    return Caller(job_name, _get_attempt(job), phase, sample_ids, patience_s)


_get_attempt = lru_cache(maxsize=256)(make_ray_attempt)
"""An actor stays on one Ray cluster, so a job's attempt does not change."""


def _make_shutdown_error(index: int) -> NotReady:
    return NotReady(
        "the service is shutting down and accepts no new calls; retry once it is running again",
        index,
    )


def _list_conversations(conversations: Any) -> list[Any]:
    if not _is_sequence(conversations):
        raise InvalidInput(NOT_A_LIST_MESSAGE)
    return as_list(conversations)


def _is_sequence(value: Any) -> bool:
    """Return whether `value` is a sequence or an array of items. Flat ids are one item."""
    if isinstance(value, np.ndarray) and value.dtype.kind in "OU":
        return value.ndim == 1
    if isinstance(value, np.ndarray) or is_tensor(value):
        return bool(value.ndim == 2)
    return isinstance(value, Sequence)
