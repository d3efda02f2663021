"""Clients on Ray: `connect` for futures, `RewardService` and `AsyncRewardService` for results.

    ref = connect().score.remote(conversations)      # see `RewardClient`
    results = RewardService().score(conversations)   # the same call, blocking

A client actor belongs to one application, whose name is part of the actor's name.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncGenerator, Generator, Iterable, Iterator, Mapping
from functools import cache
from typing import TYPE_CHECKING, Any

import ray
from ray.exceptions import ActorDiedError, GetTimeoutError, RayError

from cluster.errors import DeadlineExceeded, NotReady, RewardError
from cluster.serving.calls import CallOptions, ScoreResult
from cluster.serving.client.actor import RewardClient
from cluster.serving.client.actor_call import (
    ActorCall,
    StreamState,
    applies_patience,
    compute_response_timeout_s,
    make_score_arguments,
    start_control_call,
)
from cluster.serving.client.actor_progress import ActorProgress, NoResponse, ResponseTimer
from cluster.serving.client.contract import PROBE_TIMEOUT_S, AsyncClient, Client
from cluster.serving.client.http_actor import Endpoint, connect_over_http, keep_handle, place_actor
from cluster.serving.client.identity import get_job_name
from cluster.serving.client.named_actors import (
    create_actor,
    find_actor,
    make_actor_name,
    wait_until_replaced,
)
from cluster.serving.client.searching_actor import SearchingRewardClient
from cluster.serving.client.service_choice import DEFAULT_APP, Search, choose_service
from cluster.serving.deadline import Deadline, cap_wait_s, check_deadline, decode_deadline
from cluster.serving.names import NAMESPACE, URL_VARIABLE
from cluster.serving.retry import PROCESS_DIED, unwrap_ray_error
from cluster.serving.runtime.job_entry import resolve_app
from cluster.serving.runtime.ray_jobs import get_current_job_id
from cluster.serving.runtime.ray_private import get_actor_id
from cluster.serving.runtime.ray_session import fetch_runtime_env, require_app
from cluster.serving.runtime.versions import require_supported_ray
from cluster.types import Conversation, ModelInfo

if TYPE_CHECKING:
    from ray.actor import ActorHandle

    from cluster.data.transforms import Transforms
    from cluster.rewards.plan import RewardPlan

logger = logging.getLogger(__name__)

CREATE_TIMEOUT_S = 30.0
"""Seconds to wait for the service to create a client actor, before this process creates it."""
ACTOR_EXIT_TIMEOUT_S = 5.0
"""Seconds to wait until Ray's name lookup stops returning an actor that has exited."""


def connect(
    app: str = DEFAULT_APP,
    *,
    name: str | None = None,
    per_node: bool = False,
    detached: bool = False,
    wait: bool = False,
    url: str | None = None,
    key: str | None = None,
) -> ActorHandle[RewardClient]:
    """Find or create the actor through which this Ray job scores conversations.

    All processes of the job get the same actor. A process that is not connected to Ray joins the
    cluster that runs the service. If the service is not on the caller's cluster, it is found as the
    hooks find it, and the actor calls it over HTTP. Under `reward-cluster run`, it is the job's.

    Args:
        app: The name of the Serve application.
        name: A name for the actor. Jobs that pass the same name share the actor.
        per_node: Use one actor per node, so that a single actor is not a bottleneck.
        detached: Keep the actor until `disconnect`. By default it exits a few seconds after the job
            that created it.
        wait: Do not raise if the application is not deployed yet. Calls then wait for it: on this
            cluster, or at `url`.
        url: The address of the service, which is then always called over HTTP.
        key: The API key for HTTP. The default is `REWARD_API_KEY`.

    Returns:
        A handle to a `RewardClient`.

    Raises:
        NotReady: No Ray cluster was found, or no service.
        Unauthorized: The service rejected the API key.
    """
    chosen = choose_service(app, url, key, name, wait)
    return _connect_to(chosen, name, per_node, detached, wait)


def _connect_to(
    chosen: str | Endpoint | Search, name: str | None, per_node: bool, detached: bool, wait: bool
) -> ActorHandle[RewardClient]:
    full_name = _name_actor(chosen, name, per_node)
    job = "" if name is not None and detached else get_current_job_id()
    node = ray.get_runtime_context().get_node_id() if per_node else ""
    if isinstance(chosen, Endpoint):
        actor: ActorHandle[RewardClient] = connect_over_http(
            chosen, full_name, job, node, ends_with_job=not detached, wait=wait
        )
        return actor
    if isinstance(chosen, Search):
        chosen.begin()
        job_name = get_job_name() if job else ""
        arguments = chosen, job_name, job, not detached
        placement = place_actor("", is_loopback=False)
        actor = create_actor(SearchingRewardClient, full_name, *arguments, placement=placement)
        return keep_handle(full_name, actor)
    app = chosen
    require_supported_ray(f"; pass `url`, or set {URL_VARIABLE}")
    if not wait:
        require_app(app)
    _log_app(app)
    service: Any = find_actor(app)
    if service is not None:
        # The service creates the actor in its environment, since the caller's may lack packages.
        with contextlib.suppress(RayError, ValueError):  # either actor may have exited
            created = service.create_client.remote(
                name=full_name, job=job, ends_with_job=not detached, node=node
            )
            ray.get(created, timeout=CREATE_TIMEOUT_S)
            return ray.get_actor(full_name, namespace=NAMESPACE)
    environment = fetch_runtime_env(app)
    args = full_name, app, job, not detached
    return create_actor(RewardClient, *args, node=node, environment=environment)


def disconnect(
    app: str = DEFAULT_APP,
    *,
    name: str | None = None,
    per_node: bool = False,
    url: str | None = None,
    key: str | None = None,
) -> bool:
    """Stop the client actor that `connect` returns for the same arguments.

    Its pending calls fail with `ActorDiedError`. The next `connect` creates a new actor.

    Returns:
        False if there was no such actor.
    """
    chosen = (
        choose_service(app, url, key, name, False) if ray.is_initialized() else resolve_app(app)
    )
    full_name = _name_actor(chosen, name, per_node)
    actor = find_actor(full_name)
    if actor is None:
        return False
    ray.kill(actor, no_restart=True)
    wait_until_replaced(full_name, get_actor_id(actor), ACTOR_EXIT_TIMEOUT_S)
    return True


def list_client_actors(app: str) -> list[ActorHandle[RewardClient]]:
    """Return handles to all client actors of the application, whichever Ray job created them."""
    prefixes = f"{app}/", f"{app}@"
    names = [
        actor["name"]
        for actor in ray.util.list_named_actors(all_namespaces=True)
        if actor["namespace"] == NAMESPACE
        and (actor["name"] == app or actor["name"].startswith(prefixes))
    ]
    return [actor for actor in map(find_actor, names) if actor is not None]


def _name_actor(service: str | Endpoint | Search, name: str | None, per_node: bool) -> str:
    if isinstance(service, Search):
        service = service.app
    prefix = service.name if isinstance(service, Endpoint) else service
    return make_actor_name(prefix, name, per_node)


@cache
def _log_app(app: str) -> None:
    logger.info("Using the reward service %r on this Ray cluster for futures.", app)


class RewardService(Client):
    """A blocking client for scripts and trainers on Ray. Ctrl-C cancels the call in flight.

    Args:
        app: The name of the Serve application.
        client: A handle from `connect` to use instead of this job's client actor. If that actor
            exits, calls raise `NotReady`.
        patience_s: In a call without a deadline, an item becomes a `DeadlineExceeded` if what it
            waits for makes no progress for this many seconds. By default, it waits.

    Raises:
        NotReady: No Ray cluster was found, or it does not serve `app`.
    """

    def __init__(
        self,
        app: str = DEFAULT_APP,
        *,
        client: ActorHandle[RewardClient] | None = None,
        patience_s: float | None = None,
    ) -> None:
        check_deadline(patience_s)
        self._progress = ActorProgress(patience_s)
        self._app = choose_service(app, None, None, None, False) if client is None else None
        self.client: Any = client if client is not None else self._connect()

    def ready(self) -> bool:
        try:
            self._probe("ready")
        except (RewardError, RayError):
            return False
        return True

    def model(self) -> ModelInfo:
        info: ModelInfo = self._probe("model")
        return info

    def reward_plan(self, deadline_s: float | None = None) -> RewardPlan | None:
        plan: RewardPlan | None = self._control("reward_plan", deadline_s)
        return plan

    def function_inputs(self, deadline_s: float | None = None) -> Mapping[str, list[str]]:
        """Return which of a trainer's values each reward function needs. Hooks call this."""
        if not hasattr(self.client, "package_version"):  # The first releases have no such method.
            return {}
        return dict(self._control("function_inputs", deadline_s))

    def _reward_state(self, deadline_s: float) -> Mapping[str, Any]:
        if not hasattr(self.client, "package_version"):
            return {}
        return dict(self._control("reward_state", deadline_s))

    def sleep(self, level: int = 1, deadline_s: float | None = None) -> None:
        self._control("sleep", deadline_s, level=level)

    def wake(self, deadline_s: float | None = None) -> None:
        self._control("wake", deadline_s)

    def is_sleeping(self) -> bool:
        return bool(self._call_with_reconnect("is_sleeping", {}))

    def close(self) -> None:
        """Do nothing, because the whole Ray job shares the client actor. `disconnect` stops it."""

    def update_weights(
        self,
        tensors: Mapping[str, Any] | Iterable[tuple[str, Any]],
        version: str,
        partial: bool = False,
        deadline_s: float | None = None,
    ) -> None:
        """Load new weights into every replica, and wait until all of them use the weights.

        Only the Ray clients have this method, because the tensors travel through Ray's object
        store.

        Args:
            tensors: A `state_dict` of floating-point torch tensors or numpy arrays, or an iterable
                of `(name, tensor)` pairs, which is consumed one tensor at a time.
            version: A unique name for these weights, such as `step-100`. Scores report it as their
                `revision`.
            partial: Whether `tensors` may be a subset of the model's tensors.
            deadline_s: Seconds to wait for the replicas.

        Raises:
            InvalidInput: The tensors do not match the model. No replica has changed.
        """
        from cluster.serving.control.weight_chunks import pack_into_chunks

        refs = [ray.put(chunk) for chunk in pack_into_chunks(tensors)]
        self._control("update_weights", deadline_s, tensors=refs, version=version, partial=partial)

    def submit(
        self,
        items: list[Conversation],
        priority: int,
        deadline: Deadline | None,
        strict: bool,
        transforms: Transforms,
        more: Mapping[str, Any] | None = None,
    ) -> Any:
        """Start a scoring call and return an `ObjectRef` of its results, without waiting for them.

        The arguments go to `RewardClient.score`: `items` are the conversations, and `more` holds
        any further keyword arguments. This method is kept for backward compatibility; new code can
        call `connect().score.remote`.
        """
        return self.client.score.remote(
            items,
            priority,
            None,
            strict,
            deadline,
            get_current_job_id(),
            transforms,
            **(more or {}),
        )

    def reconnect(self, error: BaseException, deadline: Deadline | None = None) -> None:
        """Connect to a new client actor after the previous one died with `error`.

        Raises:
            NotReady: The actor was passed to the constructor, so it cannot be replaced.
        """
        if self._app is None:
            raise NotReady(
                "the client actor that was passed to this client has exited; call connect() again, "
                "and create a new client with the handle that it returns"
            ) from error
        if isinstance(error, ActorDiedError) and error.actor_id:
            name = _name_actor(self._app, None, False)
            wait_until_replaced(
                name, error.actor_id, cap_wait_s(decode_deadline(deadline), ACTOR_EXIT_TIMEOUT_S)
            )
        self.client = self._connect(is_repeated=True)

    def _connect(self, is_repeated: bool = False) -> Any:
        """Connect to the service that was chosen first. A new search could find another."""
        assert self._app is not None
        wait = is_repeated and isinstance(self._app, Endpoint)
        return _connect_to(self._app, None, False, False, wait)

    def _score(self, items: list[Conversation], options: CallOptions) -> list[ScoreResult]:
        arguments = make_score_arguments(items, options, self._progress.patience_s)
        try:
            results: list[ScoreResult] = self._call_with_reconnect(
                "score", arguments, options.deadline
            )
        except NoResponse as late:
            return late.list_errors(len(items))
        return results

    def _stream(
        self, items: list[Conversation], options: CallOptions
    ) -> Generator[tuple[int, ScoreResult], None, None]:
        state = StreamState(items, options, self._progress.patience_s)
        timer = ResponseTimer(self._progress, options.deadline)
        try:
            while state.missing:
                call = ActorCall(self.client, "score_stream", state.begin_attempt())
                failure: BaseException | None = None
                try:
                    with _scoring(call), contextlib.suppress(StopIteration):
                        while state.missing:
                            for indexed in call.parse(timer.get(self.client, call.ref)):
                                yield state.record(*indexed)
                except PROCESS_DIED as error:
                    failure = error
                if state.missing:
                    timer.check(self.client)
                    seconds, needs_new_actor = state.end_attempt(failure)
                    if failure is not None and needs_new_actor:
                        self.reconnect(failure, Deadline.from_monotonic(options.deadline))
                    time.sleep(seconds)
        except NoResponse as late:
            yield from state.fail(late.error)

    def _probe(self, method: str) -> Any:
        """Call the client actor's `ready` or `model` method, and return the result.

        Raises NotReady if there is no response within `PROBE_TIMEOUT_S`.
        """
        try:
            return self._control(method, PROBE_TIMEOUT_S)
        except DeadlineExceeded as error:
            raise NotReady(
                f"no replica responded within {PROBE_TIMEOUT_S:g} s; check `reward-cluster status`"
            ) from error

    def _control(self, method: str, deadline_s: float | None, **arguments: Any) -> Any:
        """Call a method that does not score. The deadline holds even if the actor hangs."""
        deadline = CallOptions.create(0, deadline_s=deadline_s).deadline
        arguments["deadline_s"] = deadline_s
        try:
            return self._call_with_reconnect(method, arguments, deadline)
        except GetTimeoutError:
            raise DeadlineExceeded(
                f"the client actor did not respond to {method}() within {deadline_s} s, and may "
                "still run it; allow a longer deadline, or check `reward-cluster status`"
            ) from None

    def _call_with_reconnect(
        self, method: str, arguments: Mapping[str, Any], deadline: float | None = None
    ) -> Any:
        try:
            return self._call(method, arguments, deadline)
        except ActorDiedError as error:
            self.reconnect(error, Deadline.from_monotonic(deadline))
            return self._call(method, arguments, deadline)

    def _call(self, method: str, arguments: Mapping[str, Any], deadline: float | None) -> Any:
        if method == "score":
            with _scoring(call := ActorCall(self.client, method, arguments)):
                return call.parse(
                    ResponseTimer(self._progress, deadline).get(self.client, call.ref)
                )
        # It is never cancelled, because a half-done sleep or weight update should run to its end.
        call = start_control_call(self.client, method, arguments, deadline)
        try:
            return call.parse(ray.get(call.ref, timeout=compute_response_timeout_s(deadline)))
        except RewardError as error:
            raise unwrap_ray_error(error) from None


@contextlib.contextmanager
def _scoring(call: ActorCall) -> Iterator[None]:
    """Cancel `call` if the block is interrupted, and remove Ray's wrapper from its errors."""
    try:
        yield
    except RewardError as error:
        raise unwrap_ray_error(error) from None
    except BaseException:
        ray.cancel(call.ref)
        raise


class AsyncRewardService(AsyncClient):
    """The asyncio version of `RewardService`, with the same arguments.

    It supports any number of concurrent calls, from any event loop.
    """

    def __init__(
        self,
        app: str = DEFAULT_APP,
        *,
        client: ActorHandle[RewardClient] | None = None,
        patience_s: float | None = None,
    ) -> None:
        self._service = RewardService(app, client=client, patience_s=patience_s)

    async def ready(self) -> bool:
        return await asyncio.to_thread(self._service.ready)

    async def model(self) -> ModelInfo:
        return await asyncio.to_thread(self._service.model)

    async def reward_plan(self, deadline_s: float | None = None) -> RewardPlan | None:
        return await asyncio.to_thread(self._service.reward_plan, deadline_s)

    async def sleep(self, level: int = 1, deadline_s: float | None = None) -> None:
        await asyncio.to_thread(self._service.sleep, level, deadline_s)

    async def wake(self, deadline_s: float | None = None) -> None:
        await asyncio.to_thread(self._service.wake, deadline_s)

    async def is_sleeping(self) -> bool:
        return await asyncio.to_thread(self._service.is_sleeping)

    async def close(self) -> None:
        """Do nothing, because the whole Ray job shares the client actor. `disconnect` stops it."""

    async def update_weights(
        self,
        tensors: Mapping[str, Any] | Iterable[tuple[str, Any]],
        version: str,
        partial: bool = False,
        deadline_s: float | None = None,
    ) -> None:
        """Load new weights into every replica. See `RewardService.update_weights`."""
        await asyncio.to_thread(self._service.update_weights, tensors, version, partial, deadline_s)

    async def _score(self, items: list[Conversation], options: CallOptions) -> list[ScoreResult]:
        # A retry repeats the sample ids.
        arguments = make_score_arguments(items, options, self._service._progress.patience_s)
        try:
            return await self._score_once(arguments, options)
        except ActorDiedError as error:
            await self._reconnect(error, options)
            return await self._score_once(arguments, options)

    def _can_merge(self, items: list[Conversation], options: CallOptions) -> bool:
        """Merge what `handle_merged` takes in every release. The actor merges the other calls."""
        is_single = len(items) == 1 and not isinstance(items[0], ray.ObjectRef)
        return is_single and not (options.groups or options.transforms)

    async def _score_once(
        self, arguments: Mapping[str, Any], options: CallOptions
    ) -> list[ScoreResult]:
        actor = self._service.client
        timer = ResponseTimer(self._service._progress, options.deadline)
        try:
            with _scoring(call := ActorCall(actor, "score", arguments)):
                results: list[ScoreResult] = call.parse(await timer.get_async(actor, call.ref))
        except NoResponse as late:
            return late.list_errors(len(arguments["conversations"]))
        return results

    async def _stream(
        self, items: list[Conversation], options: CallOptions
    ) -> AsyncGenerator[tuple[int, ScoreResult], None]:
        service, method = self._service, "score_merged" if options.is_merged else "score_stream"
        state = StreamState(items, options, service._progress.patience_s)
        timer = ResponseTimer(service._progress, options.deadline)
        try:
            while state.missing:
                actor, failure = service.client, None
                if options.is_merged and not applies_patience(actor):
                    indices = list(state.missing)
                    results = await self._score([*state.missing.values()], options.select(indices))
                    for indexed in zip(indices, results, strict=True):
                        yield indexed
                    return
                call = ActorCall(actor, method, state.begin_attempt())
                try:
                    with _scoring(call), contextlib.suppress(StopAsyncIteration):
                        while state.missing:
                            response = await timer.get_async(actor, _get_next(call.ref))
                            for indexed in call.parse(response):
                                yield state.record(*indexed)
                except PROCESS_DIED as error:
                    failure = error
                if state.missing:
                    timer.check(actor)
                    seconds, needs_new_actor = state.end_attempt(failure)
                    if failure is not None and needs_new_actor:
                        await self._reconnect(failure, options)
                    await asyncio.sleep(seconds)
        except NoResponse as late:
            for indexed in state.fail(late.error):
                yield indexed

    async def _reconnect(self, error: BaseException, options: CallOptions) -> None:
        await asyncio.to_thread(
            self._service.reconnect, error, Deadline.from_monotonic(options.deadline)
        )


async def _get_next(refs: Any) -> Any:
    return await (await anext(refs))
