"""Wrappers around Ray's private APIs. Only `batching/router.py` also uses those APIs.

Ray changes them without notice, so each function imports what it needs when it is called, and has a
fallback where a supported Ray version lacks the API. If a patch no longer fits, one that keeps
ports or requests on this machine raises, and any other is skipped with a warning.
"""

from __future__ import annotations

import asyncio
import inspect
import json
import logging
import os
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from unittest.mock import MagicMock, patch

import ray
from ray.exceptions import RayError

from cluster.errors import ConfigError
from cluster.serving.runtime.versions import suggest_tested_ray

if TYPE_CHECKING:
    from ray.serve.handle import DeploymentHandle
    from ray.serve.request_router import RequestRouter
    from ray.serve.schema import ServeDeploySchema

logger = logging.getLogger(__name__)

T = TypeVar("T")
API_CHANGED = (ImportError, AttributeError, TypeError)
"""What the use of a private API raises after it was moved, renamed or given other arguments."""
NO_CLUSTER = "00" * 28
"""A placeholder cluster id for Ray's GCS client. A client that is given an id does not contact the
cluster until its first call."""
KV_NAMESPACE = "reward-cluster"
"""Namespace of the values that the service stores in the GCS."""
ROUTER_TIMEOUT_S = 5.0
"""How long to wait for the thread that routes the calls of Serve's handles, in seconds."""

LOOPBACK_HOST = "LOCALHOST"
"""The host in the address of a Ray cluster that listens on loopback only. A process that joins Ray
replaces `127.0.0.1` and `localhost` with the machine's network address, where such a cluster does
not listen. Ray leaves this spelling unchanged, and host names are case-insensitive."""


@contextmanager
def _optional_patch(purpose: str) -> Iterator[None]:
    """Skip the rest of the block, with a warning, if the private API that it uses has changed."""
    try:
        yield
    except API_CHANGED as error:
        _warn_skipped(purpose, str(error))


@cache
def _warn_skipped(purpose: str, cause: str) -> None:
    logger.warning(
        "Cannot %s with Ray %s (%s). Rewards are not affected.", purpose, ray.__version__, cause
    )


@contextmanager
def _required_patch(purpose: str) -> Iterator[None]:
    """Raise ConfigError if the private API that the block uses has changed."""
    try:
        yield
    except API_CHANGED as error:
        raise _make_patch_error(purpose, str(error)) from error


def _make_patch_error(purpose: str, cause: str) -> ConfigError:
    return ConfigError(
        f"cannot {purpose} with Ray {ray.__version__} ({cause}). Start Ray yourself and pass "
        f"--address, or {suggest_tested_ray()}"
    )


class Job(NamedTuple):
    """A Ray job. `ip` and `pid` identify its driver process."""

    ended: bool
    ip: str
    pid: int


def list_jobs() -> dict[str, Job]:
    """Return all Ray jobs by hex id. This queries the GCS and needs no dashboard."""
    from ray._private import worker

    untyped: Any = worker.global_worker
    infos = untyped.gcs_client.get_all_job_info(
        skip_submission_job_info_field=True, skip_is_running_tasks_field=True
    )
    return {
        job_id.hex(): Job(job.is_dead, job.driver_ip_address, job.driver_pid)
        for job_id, job in infos.items()
    }


def get_session_dir() -> str | None:
    """Return Ray's log and socket directory on this node, or None outside a Ray node."""
    from ray._private import worker

    node: Any = worker.global_worker.node
    return None if node is None else str(node.get_session_dir_path())


@contextmanager
def patch_local_head(loopback: bool) -> Iterator[None]:
    """Make `ray.init` in this block start a head node that sends no outbound requests.

    Even without a dashboard, Ray starts its API server to collect usage statistics. That process
    queries the cloud metadata endpoints whether or not reporting is enabled, and no setting turns
    it off, so it is not started.

    Args:
        loopback: Bind all of Ray's ports to the loopback interface.

    Raises:
        ConfigError: The patch does not fit this Ray version. The caller must shut Ray down.
    """
    purpose, is_applied = "start a cluster that stays private to this machine", False

    def skip_api_server(head: Any, *args: Any, **options: Any) -> None:
        nonlocal is_applied
        head._webui_url = ""
        # Rewrite the address now, before the raylet and the driver start and pass it on to clients.
        if loopback:
            with _required_patch(purpose):
                head._gcs_address = f"{LOOPBACK_HOST}:{head._gcs_address.rpartition(':')[2]}"
                head._init_gcs_client()
        is_applied = True

    with ExitStack() as stack:
        with _required_patch(purpose):
            from ray._private import node, ray_constants

            stack.enter_context(patch.object(node.Node, "start_api_server", skip_api_server))
            if loopback:
                # This is Ray's single-machine mode, the default on macOS and Windows.
                variable = ray_constants.ENABLE_RAY_CLUSTERS_ENV_VAR
                if variable not in os.environ:
                    os.environ[variable] = "0"
                    stack.callback(os.environ.pop, variable)
                stack.enter_context(patch.object(ray_constants, "ENABLE_RAY_CLUSTER", False))
        was_running = ray.is_initialized()
        yield
    if not (is_applied or was_running) and ray.is_initialized():
        raise _make_patch_error(purpose, "Node.start_api_server was not called")


def is_loopback_address(address: str) -> bool:
    """Return whether `address` belongs to a cluster that `patch_local_head` bound to loopback."""
    return address.startswith(f"{LOOPBACK_HOST}:")


def with_loopback_server(deployment: type) -> type:
    """Return a subclass of `deployment` whose replicas bind Serve's gRPC server to loopback.

    Serve starts this server in every replica, after the constructor, and always binds it to all
    interfaces.
    """

    def create(cls: type, *args: Any, **kwargs: Any) -> Any:
        with _required_patch("bind the gRPC servers of replicas to loopback"):
            _bind_grpc_to_loopback()
        return object.__new__(cls)

    members = {"__new__": create, "__module__": deployment.__module__}
    return type(deployment.__name__, (deployment,), members)


def _bind_grpc_to_loopback() -> None:
    from grpc.aio._server import Server

    def on_loopback(add_port: Callable[..., int]) -> Callable[..., int]:
        def add(server: Any, address: str, *credentials: Any) -> int:
            is_public = address in ("[::]:0", "0.0.0.0:0")
            return add_port(server, "127.0.0.1:0" if is_public else address, *credentials)

        return add

    for name in ("add_insecure_port", "add_secure_port"):
        setattr(Server, name, on_loopback(getattr(Server, name)))


def set_auth_mode(mode: str) -> None:
    """Set Ray's auth mode, `token` or `disabled`, for this process and its children.

    Unlike setting RAY_AUTH_MODE, this also works after Ray has been imported.
    """
    if os.environ.get("RAY_AUTH_MODE") == mode:
        return
    os.environ["RAY_AUTH_MODE"] = mode
    from ray import _raylet

    untyped: Any = _raylet
    if hasattr(untyped, "Config"):
        untyped.Config.initialize("")
    if hasattr(untyped, "AuthenticationTokenLoader"):
        untyped.AuthenticationTokenLoader.instance().reset_cache()


def find_auth_token() -> str | None:
    """Return the auth token that Ray finds for this process in any auth mode, or None."""
    from ray import _raylet

    untyped: Any = _raylet
    if not hasattr(untyped, "AuthenticationTokenLoader"):
        return os.environ.get("RAY_AUTH_TOKEN")
    loader = untyped.AuthenticationTokenLoader.instance()
    loader.reset_cache()
    if not loader.has_token(ignore_auth_mode=True):
        return None
    return str(loader.get_raw_token(ignore_auth_mode=True))


def is_authorized(address: str, timeout_s: float) -> bool:
    """Return whether the cluster at `address` accepts this process's auth mode and token.

    Raises:
        ConnectionError: No cluster responds.
    """
    from ray import _raylet
    from ray.exceptions import AuthenticationError  # A trainer's Ray may lack it.

    untyped: Any = _raylet
    client = untyped.GcsClient(address=address, cluster_id=NO_CLUSTER)
    try:
        client.check_alive([], timeout=timeout_s)
    except AuthenticationError as error:  # Ray also raises it for a wrong cluster id
        return "InvalidAuthToken" not in error.message
    except Exception as error:  # Ray's C++ errors have no common base class
        raise ConnectionError(str(error)) from None
    return True


def fetch_head_versions(address: str, timeout_s: float) -> tuple[str, str] | None:
    """Return the Ray and Python versions of the cluster at `address`, or None if unknown."""
    from ray import _raylet

    untyped: Any = _raylet
    try:
        client = untyped.GcsClient(address=address)
        metadata = json.loads(client.internal_kv_get(b"CLUSTER_METADATA", b"cluster", timeout_s))
        return str(metadata["ray_version"]), str(metadata["python_version"])
    except Exception:  # Leave the version check to Ray if its metadata format has changed.
        return None


def canonicalize_address(address: str) -> str:
    """Normalize a cluster address, so that it can be compared with Ray's `gcs_address`."""
    from ray._private import services

    untyped: Any = services
    return str(untyped.canonicalize_bootstrap_address(address))


def find_local_addresses() -> list[str]:
    """Return the addresses of the Ray clusters on this machine.

    If the cluster of the latest `ray start` is running, only its address is returned.
    """
    from ray._private import services

    untyped: Any = services
    latest, running = untyped.find_bootstrap_address(None), sorted(untyped.find_gcs_addresses())
    return [latest] if latest in running else running


def wait_for_controller(timeout_s: float) -> None:
    """Wait until Serve's controller responds, if there is one. Serve's API has no such timeout.

    A cached handle to any other controller is dropped.

    Raises:
        GetTimeoutError: The controller does not respond in time.
        ActorDiedError: The controller is shutting down.
    """
    from ray.serve._private import constants

    try:
        controller = ray.get_actor(constants.SERVE_CONTROLLER_NAME, constants.SERVE_NAMESPACE)
    except ValueError:
        controller = None
    with _optional_patch("reconnect to a new Serve instance"):
        # Serve tells its cached handle's cluster by the job id, which repeats on another cluster.
        cached = getattr(sys.modules.get("ray.serve.context"), "_global_client", None)
        if cached is not None and cached._controller._actor_id != getattr(
            controller, "_actor_id", 0
        ):
            forget_controller()
    if controller is None:
        return
    ray.get(controller.check_alive.remote(), timeout=timeout_s)


@contextmanager
def preserve_log_filter() -> Iterator[None]:
    """Restore this process's filter for worker logs after the block.

    Looking up Serve's controller makes the calling process print the logs of every job.
    """
    with ExitStack() as stack:
        with _optional_patch("hide the logs of other jobs"):
            from ray._private import worker

            before = getattr(worker.global_worker, "_filter_logs_by_job", True)
            stack.callback(setattr, worker.global_worker, "_filter_logs_by_job", before)
        yield


@contextmanager
def filter_log_lines(keep: Callable[[str], bool], apps: Sequence[str] = ()) -> Iterator[None]:
    """Print only the worker log lines that `keep` accepts while the block runs.

    With `apps`, it sees only the lines of those applications' replicas, and lines about them.
    """

    def is_relevant(batch: Any, line: str) -> bool:
        return not apps or any(app in f"{batch.get('actor_name')} {line}" for app in apps)

    def filtered(handle: Callable[[Any], None]) -> Callable[[Any], None]:
        def run(batch: Any) -> None:
            if isinstance(batch, dict) and "lines" in batch:
                lines = [line for line in batch["lines"] if is_relevant(batch, line)]
                lines = [line for line in lines if keep(str(line))]
                batch = batch | {"lines": lines}
            handle(batch)

        return run

    def replace_handler(dispatcher: Any, name: str, handle: Callable[[Any], None]) -> None:
        add, remove = dispatcher.add_handler, dispatcher.remove_handler
        remove(name)
        add(name, handle)

    with ExitStack() as stack:
        with _optional_patch("hide routine log lines"):
            from ray._private import ray_logging

            dispatcher: Any = getattr(ray_logging, "global_worker_stdstream_dispatcher", None)
            for name, handle in list(getattr(dispatcher, "handlers", ())):
                replace_handler(dispatcher, name, filtered(handle))
                stack.callback(replace_handler, dispatcher, name, handle)
        yield


def forget_controller() -> None:
    """Clear Serve's cached handle to a controller that has exited."""
    with _optional_patch("reconnect to a new Serve instance"):
        from ray.serve import context

        untyped: Any = context
        untyped._set_global_client(None)


def get_http_host_and_port() -> tuple[str, int] | None:
    """Return Serve's HTTP host and port, or None if Serve is not running."""
    from ray import serve

    client: Any = serve.context._get_global_client(raise_if_no_controller_running=False)
    return client and (client.http_config.host, client.http_config.port)


def get_http_proxy(node_id: str) -> Any:
    """Return the HTTP proxy actor on a node, or raise ValueError if there is none."""
    from ray.serve._private import constants

    return ray.get_actor(f"{constants.SERVE_PROXY_NAME}-{node_id}", constants.SERVE_NAMESPACE)


def find_serve_actor(name: str) -> Any:
    """Return the actor of Serve with this name, such as a replica, or None."""
    from ray.serve._private import constants

    with suppress(ValueError):
        return ray.get_actor(name, constants.SERVE_NAMESPACE)
    return None


def list_serve_actors() -> list[tuple[str, Any]]:
    """Return the controller and the healthy proxies of a running Serve, each with its role."""
    from ray import serve

    client: Any = serve.context._get_global_client()
    details = client.get_serve_details()
    proxies = [each for each in details["proxies"].values() if each["status"] == "HEALTHY"]
    entries = [("controller", details["controller_info"]), *(("HTTP proxy", p) for p in proxies)]
    actors = [(role, find_serve_actor(entry["actor_name"])) for role, entry in entries]
    return [(role, actor) for role, actor in actors if actor is not None]


def deploy(schema: ServeDeploySchema) -> None:
    """Submit a complete config to the running Serve instance without waiting."""
    from ray import serve

    client: Any = serve.context._get_global_client()
    client.deploy_apps(schema, _blocking=False)


def find_serve_controller_id() -> str | None:
    """Return the hex id of Serve's controller, or None. The id survives controller restarts."""
    from ray.serve._private import constants

    try:
        controller = ray.get_actor(constants.SERVE_CONTROLLER_NAME, constants.SERVE_NAMESPACE)
    except ValueError:
        return None
    return str(controller._actor_id.hex())


def get_deployment_start_ms(app: str, deployment: str) -> int | None:
    """Return when a deployment was created, in milliseconds, or None if it does not exist.

    Redeploying keeps the time unless the deployment was deleted in between.
    """
    info = _get_deployment_info(app, deployment)
    return None if info is None else int(info.start_time_ms)


def get_deployment_block(app: str, deployment: str) -> dict[str, Any]:
    """Return an existing deployment's replica count and actor options, as in a config file."""
    info = _get_deployment_info(app, deployment)
    config, scaling = info.deployment_config, info.deployment_config.autoscaling_config
    block = {"ray_actor_options": info.replica_config.ray_actor_options}
    block["max_replicas_per_node"] = info.replica_config.max_replicas_per_node
    if scaling is None:
        return block | {"num_replicas": config.num_replicas}
    bounds = {"min_replicas": scaling.min_replicas, "max_replicas": scaling.max_replicas}
    return block | {"autoscaling_config": bounds}


def get_deployment_args(app: str, deployment: str) -> tuple[Any, ...]:
    """Return the arguments of a deployment's constructor, or () if it does not exist."""
    info = _get_deployment_info(app, deployment)
    return () if info is None else tuple(info.replica_config.init_args)


def list_app_details() -> dict[str, Any]:
    """Return Serve's `ApplicationDetails` as dicts, by name. There are none without Serve."""
    from ray import serve

    client: Any = serve.context._get_global_client(raise_if_no_controller_running=False)
    return {} if client is None else dict(client.get_serve_details()["applications"])


def _get_deployment_info(app: str, deployment: str) -> Any:
    from ray import serve

    client: Any = serve.context._get_global_client()
    try:
        return client.get_deployment_info(deployment, app)[0]
    except KeyError:
        return None


class DeploymentTarget(NamedTuple):
    """What Serve's controller wants a deployment's replicas to be.

    Attributes:
        version: The code version, which changes with the application's `args`.
        may_be_zero: Whether it autoscales with `min_replicas: 0`.
    """

    version: str
    user_config: Any
    may_be_zero: bool


def get_deployment_target(app: str, deployment: str) -> DeploymentTarget | None:
    """Return a deployment's current settings, or None if it does not exist."""
    if (info := _get_deployment_info(app, deployment)) is None:
        return None
    scaling = info.deployment_config.autoscaling_config
    may_be_zero = scaling is not None and scaling.min_replicas == 0 and info.target_capacity != 0
    return DeploymentTarget(info.version, info.deployment_config.user_config, may_be_zero)


def compare_with_target(
    app: str, deployment: str, actors: Sequence[str], timeout_s: float
) -> list[bool | None]:
    """Return whether each named replica actor has its deployment's current settings.

    The result is None for a replica that does not respond within `timeout_s` seconds.
    """
    from ray.serve._private import constants

    info, refs = _get_deployment_info(app, deployment), {}
    for name in actors if info else ():
        with suppress(ValueError):  # The replica has exited.
            actor: Any = ray.get_actor(name, constants.SERVE_NAMESPACE)
            refs[name] = actor.__ray_call__.remote(attrgetter("_replica_impl._version"))
    ready, _ = ray.wait(list(refs.values()), num_returns=len(refs) or 1, timeout=timeout_s)
    matches: dict[str, bool | None] = dict.fromkeys(actors)
    for name in (name for name, ref in refs.items() if ref in ready):
        with _optional_patch("read the config of a replica"), suppress(RayError):
            version = ray.get(refs[name])
            matches[name] = (
                version.code_version == info.version
                and version.deployment_config.user_config == info.deployment_config.user_config
                and version.ray_actor_options == info.replica_config.ray_actor_options
            )
    return list(matches.values())


def put_gcs_value(key: str, value: bytes, overwrite: bool = True) -> None:
    """Store `value` in the GCS for the lifetime of the Ray cluster."""
    from ray.experimental import internal_kv

    untyped: Any = internal_kv
    untyped._internal_kv_put(key, value, overwrite=overwrite, namespace=KV_NAMESPACE)


def list_gcs_keys(prefix: str) -> list[str]:
    """Return the keys of `put_gcs_value` that start with `prefix`."""
    from ray.experimental import internal_kv

    untyped: Any = internal_kv
    if not untyped._internal_kv_initialized():
        return []
    return [key.decode() for key in untyped._internal_kv_list(prefix, namespace=KV_NAMESPACE)]


def delete_gcs_value(key: str) -> None:
    """Delete what `put_gcs_value` stored under `key`, if anything."""
    from ray.experimental import internal_kv

    untyped: Any = internal_kv
    untyped._internal_kv_del(key, namespace=KV_NAMESPACE)


def get_gcs_value(key: str) -> bytes | None:
    """Return the value that `put_gcs_value` stored under `key`, or None."""
    from ray.experimental import internal_kv

    untyped: Any = internal_kv
    value: bytes | None = untyped._internal_kv_get(key, namespace=KV_NAMESPACE)
    return value


def has_autoscaling_stats_bug() -> bool:
    """Return whether defining `record_autoscaling_stats` would keep this replica from starting.

    This happens in Ray 2.55 for deployments without an `autoscaling_config`.
    """
    if not ray.__version__.startswith("2.55."):
        return False
    from ray import serve
    from ray.serve.exceptions import RayServeException

    try:
        config: Any = serve.get_replica_context()._deployment_config
    except RayServeException:
        return False
    return config.autoscaling_config is None


def use_single_event_loop(deployment: type[T]) -> type[T]:
    """Make Serve run its own code and this deployment's code on the same event loop.

    This saves two thread switches in each direction of a call. The deployment must not block the
    loop for more than tens of milliseconds.

    Serve reads the setting after it has loaded the class. Setting the environment variable instead
    would require a `runtime_env`, with which Ray starts Python twice for every process.
    """
    with _optional_patch("run a deployment on Serve's event loop, which is faster,"):
        from ray.serve._private import replica

        untyped: Any = replica
        if untyped.RAY_SERVE_RUN_USER_CODE_IN_SEPARATE_THREAD:
            untyped.RAY_SERVE_RUN_USER_CODE_IN_SEPARATE_THREAD = False
    return deployment


def get_unchecked_handle(deployment: str, app: str) -> Any:
    """Return a deployment handle without asking Serve's controller whether the deployment exists.

    By default, `serve.get_deployment_handle` waits for the controller, which may be busy or
    restarting.
    """
    from ray import serve

    _resend_state_to_new_handles()
    with _optional_patch("get a handle without waiting for Serve's controller"):
        return serve.get_deployment_handle(deployment, app, _check_exists=False)
    return serve.get_deployment_handle(deployment, app)  # type: ignore[unreachable]


def route_on_current_loop(handle: DeploymentHandle[T]) -> DeploymentHandle[T]:
    """Make `handle` route its calls on the caller's event loop instead of in a Serve thread.

    This has no effect if the handle has already been used.
    """
    _resend_state_to_new_handles()
    untyped: Any = handle
    if getattr(untyped, "is_initialized", True) is False:
        with _optional_patch("route calls on the caller's event loop, which is faster,"):
            untyped._init(_run_router_in_separate_loop=False)
    return handle


@cache
def _resend_state_to_new_handles() -> None:
    """Make Serve send a deployment's config and replicas again when a process adds a handle to it.

    A new handle polls for both by itself, until the process's shared poll delivers a change of
    either. If that change comes first, the handle never gets the other, and its calls wait forever.
    """
    purpose = "make sure that a new handle gets its deployment's config"
    with _optional_patch(purpose):
        from ray.serve._private.router import SharedRouterLongPollClient

        shared_poll: Any = SharedRouterLongPollClient
        register = shared_poll._register

        def register_and_resend(shared: Any, router: Any, *args: Any, **kwargs: Any) -> None:
            register(shared, router, *args, **kwargs)
            with _optional_patch(purpose):
                seen = shared.long_poll_client.snapshot_ids
                seen.update({key: -1 for key in seen if router.deployment_id in key})
                own = router.long_poll_client
                for key, listener in own.key_listeners.items():
                    own.key_listeners[key] = partial(_notify_unless_stopped, own, listener)

        shared_poll._register = register_and_resend


def _notify_unless_stopped(poll: Any, listener: Callable[[Any], None], update: Any) -> None:
    """Drop a stopped poll's late response, which would overwrite the shared poll's newer one."""
    if poll.is_running:
        listener(update)


def get_default_request_router() -> type[RequestRouter]:
    """Return the request router class that Serve uses by default."""
    from ray.serve._private.request_router.pow_2_router import PowerOfTwoChoicesRequestRouter

    return PowerOfTwoChoicesRequestRouter


def list_names_used_by_router() -> set[str]:
    """Return the attributes and globals that the methods of Serve's router refer to."""
    from ray.serve._private.router import AsyncioRouter

    methods = inspect.getmembers(AsyncioRouter, inspect.isfunction)
    return {name for _, method in methods for name in inspect.unwrap(method).__code__.co_names}


def sends_in_java_format(replica_class: type) -> bool:
    """Return whether this subclass of `RunningReplica` calls a Python replica as a Java one."""
    from ray.serve.request_router import PendingRequest

    replica, transport = replica_class(MagicMock(is_cross_language=False)), MagicMock()
    request = PendingRequest(args=[b""], kwargs={}, metadata=MagicMock(), future=MagicMock())
    with patch.object(replica, "_get_replica_wrapper", return_value=transport):
        replica.try_send_request(request, with_rejection=False)
    return bool(transport.send_request_java.called)


async def call_each_replica(handle: Any, method: str, *args: Any) -> Sequence[Any]:
    """Call `method` on every running replica of `handle`.

    The public `broadcast` method only returns all responses together.

    Returns:
        One result per replica, to be awaited with `get_async()`.

    Raises:
        DeploymentUnavailableError: No replica is known.
    """
    if hasattr(type(handle), "broadcast"):
        response = handle.broadcast(method, *args)
        results: Sequence[Any] = await response._fetch_replica_results_async()
        return results
    return await _call_each_replica_of_ray_2_55(handle.options(method_name=method), args)


async def _call_each_replica_of_ray_2_55(handle: Any, args: Sequence[Any]) -> Sequence[Any]:
    from ray.serve._private.default_impl import get_request_metadata
    from ray.serve.exceptions import DeploymentUnavailableError
    from ray.serve.request_router import PendingRequest

    make_metadata: Any = get_request_metadata
    router = handle._router._asyncio_router

    async def send() -> list[Any]:
        await router._request_router_initialized.wait()
        replicas = list(router.request_router.curr_replicas.values())
        if not replicas:
            raise DeploymentUnavailableError(router.deployment_id)
        requests = [
            PendingRequest(
                args=list(args),
                kwargs={},
                metadata=make_metadata(handle.init_options, handle.handle_options),
            )
            for _ in replicas
        ]
        sent = zip(replicas, requests, strict=True)
        return [replica.try_send_request(each, with_rejection=False) for replica, each in sent]

    # The router may run on a separate event loop.
    sending = asyncio.run_coroutine_threadsafe(send(), router._event_loop)
    return await asyncio.wrap_future(sending)


def stop_routers() -> None:
    """Cancel the background tasks of every Serve handle that this process has used.

    They outlive `ray.shutdown`. Those of an autoscaling deployment then log an error with each
    report of its metrics, or start a new cluster. Serve itself only stops the handles in its cache.
    """
    if (router := sys.modules.get("ray.serve._private.router")) is None:
        return

    async def cancel_others() -> None:
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    with _optional_patch("stop Serve's handles"), suppress(TimeoutError):
        if (loop := router.SingletonThreadRouter._asyncio_loop) is not None:
            asyncio.run_coroutine_threadsafe(cancel_others(), loop).result(ROUTER_TIMEOUT_S)


@contextmanager
def pause_routers() -> Iterator[None]:
    """Block the thread of Serve's handles. If it calls Ray during a shutdown, the process exits."""
    paused, resumed = threading.Event(), threading.Event()

    def pause() -> None:
        paused.set()
        resumed.wait()

    try:
        with _optional_patch("pause Serve's handles"):
            router = sys.modules.get("ray.serve._private.router")
            if router and (loop := router.SingletonThreadRouter._asyncio_loop) is not None:
                loop.call_soon_threadsafe(pause)
                paused.wait(ROUTER_TIMEOUT_S)
        yield
    finally:
        resumed.set()


def disable_auto_init() -> None:
    """Keep a thread that outlives `ray.shutdown` from starting a new cluster by calling Ray."""
    with _optional_patch("stop Ray from starting by itself"):
        from ray._private import auto_init_hook

        auto_init_hook.enable_auto_connect = False
