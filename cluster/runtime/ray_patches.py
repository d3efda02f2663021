"""Changes to Ray's private state and behaviour.

Only `ray_replica_port.py`, `ray_metrics_port.py` and `batching/router.py` make others.

If a patch no longer fits, one that keeps ports or requests on this machine raises, and any other is
skipped with a warning. Each states when it can be removed, which must hold for the oldest supported
Ray.
"""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import sys
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache, partial
from types import ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any, TypeVar
from unittest.mock import patch

import ray

from cluster.errors import ConfigError
from cluster.runtime.versions import suggest_tested_ray

if TYPE_CHECKING:
    from ray.serve.handle import DeploymentHandle

logger = logging.getLogger(__name__)
T = TypeVar("T")
API_CHANGED = (ImportError, AttributeError, TypeError)
"""What the use of a private API raises after it was moved, renamed or given other arguments."""
ROUTER_TIMEOUT_S = 5.0
"""How long to wait for the thread that routes the calls of Serve's handles, in seconds."""
LOOPBACK_HOST = "LOCALHOST"
"""The host in the address of a Ray cluster that listens on loopback only. A process that joins Ray
replaces `127.0.0.1` and `localhost` with the machine's network address, where such a cluster does
not listen. Ray leaves this spelling unchanged, and host names are case-insensitive."""
AGENT_PORTS = (
    "metrics_agent_port",
    "metrics_export_port",
    "dashboard_agent_listen_port",
    "runtime_env_agent_port",
)
AGENT_HTTP_PORT = 52365
FIXED_PORTS = (44217, 44227, AGENT_HTTP_PORT)
"""Default ports of Ray's autoscaler, dashboard and agent, which Linux also offers as free ones."""


@contextmanager
def optional_patch(purpose: str) -> Iterator[None]:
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
def required_patch(purpose: str, alternative: str = "") -> Iterator[None]:
    """Raise ConfigError if the private API that the block uses has changed."""
    try:
        yield
    except API_CHANGED as error:
        raise make_changed_api_error(purpose, str(error), alternative) from error


def make_changed_api_error(purpose: str, cause: str, alternative: str = "") -> ConfigError:
    """Return the error for a changed private API. It names the newest tested Ray."""
    lead_in = f"{alternative}, or" if alternative else "To fix this,"
    return ConfigError(
        f"cannot {purpose} with Ray {ray.__version__} ({cause}). {lead_in} {suggest_tested_ray()}"
    )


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
    # Remove when `ray.init` can bind to loopback, and sends nothing with usage statistics off.
    purpose = "start a cluster that stays private to this machine"
    alternative = "Start Ray yourself and pass --address"
    is_applied = False

    def skip_api_server(head: Any, *args: Any, **options: Any) -> None:
        nonlocal is_applied
        head._webui_url = ""
        # Rewrite the address now, before the raylet and the driver start and pass it on to clients.
        if loopback:
            with required_patch(purpose, alternative):
                head._gcs_address = f"{LOOPBACK_HOST}:{head._gcs_address.rpartition(':')[2]}"
                head._init_gcs_client()
        is_applied = True

    with ExitStack() as stack:
        with required_patch(purpose, alternative):
            from ray._private import node, ray_constants

            stack.enter_context(patch.object(node.Node, "start_api_server", skip_api_server))
            if loopback:
                # This is Ray's single-machine mode, the default on macOS and Windows.
                variable = ray_constants.ENABLE_RAY_CLUSTERS_ENV_VAR
                if variable not in os.environ:
                    os.environ[variable] = "0"
                    stack.callback(os.environ.pop, variable)
                stack.enter_context(patch.object(ray_constants, "ENABLE_RAY_CLUSTER", False))
        if loopback:
            # No node can join, and the autoscaler's status would fill the log.
            # Remove when `ray.init` has an option for this.
            with optional_patch("leave out the autoscaler"):
                stack.enter_context(patch.object(node.Node, "start_monitor", lambda _: None))
            stack.enter_context(skip_uv_hook())
        was_running = ray.is_initialized()
        yield
    if not (is_applied or was_running) and ray.is_initialized():
        raise make_changed_api_error(purpose, "Node.start_api_server was not called", alternative)


@contextmanager
def skip_uv_hook() -> Iterator[None]:
    """Make `ray.init` in this block ignore a `uv run` above this process.

    Ray would upload the current folder, and start each worker in a new environment. Its variable
    for this is read at import, and would reach the trainers that this process starts.
    """
    # Remove when `ray.init` has an option for this.
    with ExitStack() as stack:
        with optional_patch("keep Ray from uploading the current folder under `uv run`"):
            from ray._private import ray_constants

            switch = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
            stack.enter_context(patch.object(ray_constants, switch, False))
        yield


@contextmanager
def reserve_agent_ports() -> Iterator[None]:
    """Give the agents of each node that starts in this block their ports in advance.

    Otherwise the raylet aborts unless they report their ports within a fixed 15 s, which imports
    can exceed on a busy machine or a network file system (ray-project/ray#65983). A process that
    starts over 30 s before the agents exports no metrics.
    """
    # Remove when the raylet's wait can be set, and the agent's HTTP port can be chosen.
    purpose = "start a node without waiting for its agents"

    def reserve_and_start(node: Any, *args: Any, **options: Any) -> Any:
        with optional_patch(purpose):
            from ray import _raylet

            unset = (None, 0, AGENT_HTTP_PORT)  # The default is left to the trainer's Ray.
            for name in AGENT_PORTS:
                if getattr(node._ray_params, name) in unset:
                    setattr(node._ray_params, name, _reserve_port(node))
            untyped: Any = _raylet
            untyped.persist_port(  # The raylet reads this port only from the agent's file.
                node.get_session_dir_path(),
                node.node_id,
                untyped.DASHBOARD_AGENT_LISTEN_PORT_NAME,
                node._ray_params.dashboard_agent_listen_port,
            )
        return start_raylet(node, *args, **options)

    with ExitStack() as stack:
        with optional_patch(purpose):
            from ray._private.node import Node

            start_raylet = Node.start_raylet
            stack.enter_context(patch.object(Node, "start_raylet", reserve_and_start))
        yield


def _reserve_port(owner: object) -> int:
    """Return a port that a server can bind, but that Linux hands to nobody while `owner` lives."""
    while True:
        holder = socket.socket()
        weakref.finalize(owner, holder.close)
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("", 0))
        if (port := int(holder.getsockname()[1])) not in FIXED_PORTS:
            return port


def is_loopback_address(address: str) -> bool:
    """Return whether `address` belongs to a cluster that `patch_local_head` bound to loopback."""
    return address.startswith(f"{LOOPBACK_HOST}:")


def set_auth_mode(mode: str) -> None:
    """Set Ray's auth mode, `token` or `disabled`, for this process and its children.

    Unlike setting RAY_AUTH_MODE, this also works after Ray has been imported.
    """
    if os.environ.get("RAY_AUTH_MODE") == mode:
        return
    os.environ["RAY_AUTH_MODE"] = mode
    reload_auth_settings()


def reload_auth_settings() -> None:
    """Make Ray read its auth mode and token from the environment again."""
    # Remove when `ray.init` takes the auth mode, or reads the variables on each call.
    with required_patch("turn on Ray's token"):
        from ray import _raylet

        untyped: Any = _raylet
        untyped.Config.initialize("")
        untyped.AuthenticationTokenLoader.instance().reset_cache()


@contextmanager
def preserve_log_filter() -> Iterator[None]:
    """Restore this process's filter for worker logs after the block.

    Looking up Serve's controller makes the calling process print the logs of every job.
    """
    # Remove when the lookup leaves the filter unchanged.
    with ExitStack() as stack:
        with optional_patch("hide the logs of other jobs"):
            from ray._private import worker

            before = getattr(worker.global_worker, "_filter_logs_by_job", True)
            stack.callback(setattr, worker.global_worker, "_filter_logs_by_job", before)
        yield


@contextmanager
def filter_log_lines(keep: Callable[[str], bool], apps: Sequence[str] = ()) -> Iterator[None]:
    """Print only the worker log lines that `keep` accepts while the block runs.

    With `apps`, it sees only the lines of those applications' replicas, and lines about them.
    """
    # Remove when Ray has a public filter for the worker logs that a driver prints.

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
        add = dispatcher.add_handler
        remove = dispatcher.remove_handler
        remove(name)
        add(name, handle)

    with ExitStack() as stack:
        with optional_patch("hide routine log lines"):
            from ray._private import ray_logging

            dispatcher: Any = getattr(ray_logging, "global_worker_stdstream_dispatcher", None)
            for name, handle in list(getattr(dispatcher, "handlers", ())):
                replace_handler(dispatcher, name, filtered(handle))
                stack.callback(replace_handler, dispatcher, name, handle)
        yield


@cache
def mute_counters(prefix: str) -> None:
    """Drop this process's counters and histograms whose names start with `prefix`."""
    # Remove when Ray's metrics agent forgets the series of a process or node that has exited.
    with optional_patch("limit the metrics of short-lived processes"):
        from ray.util import metrics

        untyped: Any = metrics.Metric
        record = untyped._record

        def record_unless_muted(metric: Any, *args: Any, **options: Any) -> None:
            is_muted = getattr(metric, "_name", "").startswith(prefix)
            if not is_muted or isinstance(metric, metrics.Gauge):
                record(metric, *args, **options)

        untyped._record = record_unless_muted


def forget_controller() -> None:
    """Clear Serve's cached handle to a controller that has exited."""
    # Remove when Serve notices that its cached controller has exited or is another cluster's.
    with optional_patch("reconnect to a new Serve instance"):
        from ray.serve import context

        untyped: Any = context
        untyped._set_global_client(None)


def use_single_event_loop(deployment: type[T]) -> type[T]:
    """Make Serve run its own code and this deployment's code on the same event loop.

    This saves two thread switches in each direction of a call. The deployment must not block the
    loop for more than tens of milliseconds.

    Serve reads the setting after it has loaded the class. Setting the environment variable instead
    would require a `runtime_env`, with which Ray starts Python twice for every process.
    """
    # Remove when this is an option of a deployment.
    with optional_patch("run a deployment on Serve's event loop, which is faster,"):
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
    # Remove when `_check_exists` has a public equivalent.
    from ray import serve

    _resend_state_to_new_handles()
    allow_concurrent_configs()
    with optional_patch("get a handle without waiting for Serve's controller"):
        return _use_actor_calls(serve.get_deployment_handle(deployment, app, _check_exists=False))
    return _use_actor_calls(serve.get_deployment_handle(deployment, app))  # type: ignore[unreachable]


def route_on_current_loop(handle: DeploymentHandle[T]) -> DeploymentHandle[T]:
    """Make `handle` route its calls on the caller's event loop instead of in a Serve thread.

    This has no effect if the handle has already been used.
    """
    # Remove when `_run_router_in_separate_loop` is a public option of a handle.
    _resend_state_to_new_handles()
    allow_concurrent_configs()
    untyped: Any = handle
    if getattr(untyped, "is_initialized", True) is False:
        with optional_patch("route calls on the caller's event loop, which is faster,"):
            untyped._init(_run_router_in_separate_loop=False)
    return _use_actor_calls(handle)


def route_in_serve_thread(handle: DeploymentHandle[T]) -> DeploymentHandle[T]:
    """Make `handle` route its calls in a Serve thread, so that any event loop can call it.

    In throughput mode, Serve would bind it to the loop of its first call, which a cached handle
    can outlive. A handle that has already been used keeps its loop.
    """
    # Remove when `_run_router_in_separate_loop` is a public option of a handle.
    untyped: Any = handle
    if getattr(untyped, "is_initialized", True) is False:
        with optional_patch("call a handle from several event loops"):
            untyped._init(_run_router_in_separate_loop=True)
    return _use_actor_calls(handle)


def _use_actor_calls(handle: DeploymentHandle[T]) -> DeploymentHandle[T]:
    """Keep `handle` off gRPC, which throughput mode selects, but replicas have no port for."""
    # Remove when `_by_reference` is public, and can be set without starting the handle.
    untyped: Any = handle
    options = getattr(untyped, "handle_options", None)
    with required_patch("call replicas as actors"):
        if options is not None and options._by_reference is False:
            untyped.handle_options = options.copy_and_update(_by_reference=True)
    return handle


@cache
def _resend_state_to_new_handles() -> None:
    """Make Serve send a deployment's config and replicas again when a process adds a handle to it.

    A new handle polls for both by itself, until the process's shared poll delivers a change of
    either. If that change comes first, the handle never gets the other, and its calls wait forever.
    """
    # Remove when Serve's shared poll gives its current state to each router that registers,
    # and a stopped poll drops its late response.
    purpose = "make sure that a new handle gets its deployment's config"
    with optional_patch(purpose):
        from ray.serve._private.router import SharedRouterLongPollClient

        shared_poll: Any = SharedRouterLongPollClient
        register = shared_poll._register

        def register_and_resend(shared: Any, router: Any, *args: Any, **kwargs: Any) -> None:
            register(shared, router, *args, **kwargs)
            with optional_patch(purpose):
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


@cache
def allow_concurrent_configs() -> None:
    """Let two threads read a deployment's config at once, as a new handle and `serve.status` do.

    Each registers the module of the autoscaling policy with cloudpickle, and then unregisters it.
    The second to finish would raise ValueError.
    """
    # Remove when Serve's configs hold a lock while they pickle a policy or a router.
    with optional_patch("read Serve's configs in several threads"):
        from ray.serve import config

        untyped: Any = config
        members = vars(untyped.cloudpickle)
        unregister = untyped.cloudpickle.unregister_pickle_by_value

        def unregister_if_registered(module: ModuleType) -> None:
            with suppress(ValueError):
                unregister(module)

        replaced = {"unregister_pickle_by_value": unregister_if_registered}
        untyped.cloudpickle = SimpleNamespace(**members | replaced)


def stop_routers() -> None:
    """Cancel the background tasks of every Serve handle that this process has used.

    They outlive `ray.shutdown`. Those of an autoscaling deployment then log an error with each
    report of its metrics, or start a new cluster. Serve itself only stops the handles in its cache.
    """
    # Remove when `ray.shutdown` stops the routers of all handles.
    if (router := sys.modules.get("ray.serve._private.router")) is None:
        return

    async def cancel_others() -> None:
        for task in asyncio.all_tasks() - {asyncio.current_task()}:
            task.cancel()

    with optional_patch("stop Serve's handles"), suppress(TimeoutError):
        if (loop := router.SingletonThreadRouter._asyncio_loop) is not None:
            asyncio.run_coroutine_threadsafe(cancel_others(), loop).result(ROUTER_TIMEOUT_S)


@contextmanager
def pause_routers() -> Iterator[None]:
    """Block the thread of Serve's handles. If it calls Ray during a shutdown, the process exits."""
    # Remove when a call during `ray.shutdown` raises instead of ending the process.
    paused = threading.Event()
    resumed = threading.Event()
    cancelled = threading.Event()

    def pause() -> None:
        paused.set()
        resumed.wait()
        cancel_tasks()  # A config update just before the pause starts a handle's tasks again.
        loop = asyncio.get_running_loop()
        loop.call_soon(cancel_tasks)  # So can the callbacks that were queued meanwhile.
        loop.call_soon(cancelled.set)

    def cancel_tasks() -> None:
        for task in asyncio.all_tasks():
            task.cancel()

    try:
        with optional_patch("pause Serve's handles"):
            router = sys.modules.get("ray.serve._private.router")
            if router and (loop := router.SingletonThreadRouter._asyncio_loop) is not None:
                loop.call_soon_threadsafe(pause)
                paused.wait(ROUTER_TIMEOUT_S)
        yield
    finally:
        resumed.set()
        if paused.is_set():  # Otherwise the caller's next request could be cancelled too.
            cancelled.wait(ROUTER_TIMEOUT_S)


@contextmanager
def drop_router_updates() -> Iterator[None]:
    """Discard what Serve's controller sends to handles, which also ends their polling.

    A handle that processes an update after a shutdown calls Ray, which fails or connects again.
    """
    # Remove when `ray.shutdown` stops the routers of all handles.
    with ExitStack() as patches:
        with optional_patch("end the polling of Serve's handles"):
            if long_poll := sys.modules.get("ray.serve._private.long_poll"):
                client = long_poll.LongPollClient
                discard = patch.object(client, "_schedule_to_event_loop", lambda *_: None)
                patches.enter_context(discard)
        yield


def disable_auto_init() -> None:
    """Keep a thread that outlives `ray.shutdown` from starting a new cluster by calling Ray."""
    # Remove when automatic initialization can be turned off after Ray has been imported.
    with optional_patch("stop Ray from starting by itself"):
        from ray._private import auto_init_hook

        auto_init_hook.enable_auto_connect = False
