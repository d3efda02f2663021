"""Deploy a validated Serve config and wait until it serves or fails."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import re
import shutil
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import ray
from ray import serve
from ray.exceptions import ActorDiedError, GetTimeoutError, RayError
from ray.serve.config import gRPCOptions
from ray.serve.exceptions import RayServeException
from ray.serve.schema import ApplicationStatus, ProxyStatus, ServeDeploySchema

from cluster.checkpoint import fingerprint_local_folders
from cluster.config import WeightsConfig
from cluster.config.loader import parse_config
from cluster.errors import ConfigError, NotReady
from cluster.launch.serve.hidden_credentials import with_hidden_credentials
from cluster.launch.serve.rollout import Rollout, check_rollout
from cluster.launch.serve.serve_config import (
    APP_IMPORT_PATH,
    get_user_config,
    iter_reward_apps,
    update_block,
)
from cluster.launch.serve.start_failures import StartFailures
from cluster.launch.serve.upgrade import prepare_upgrade
from cluster.rewards.plan import needs_model
from cluster.runtime import ray_private
from cluster.runtime.names import INGRESS, REPLICA, STOP_COMMAND
from cluster.runtime.placement import HEAD_RESOURCE, list_nodes
from cluster.runtime.ray_errors import get_first_line
from cluster.runtime.ray_private import get_http_host_and_port
from cluster.runtime.resources import check_deployment_fit
from cluster.runtime.serve_calls import fetch_serve_status, guard_serve_call
from cluster.runtime.waiting import REPORT_INTERVAL_S, format_wait
from cluster.serving.config_checks import count_shared_replicas, shares_all_gpus
from cluster.serving.http.api_keys import KeyRing
from cluster.serving.replica.loaded import apply_weights_config
from cluster.serving.state.probes import PROBE_TIMEOUT_S, call_all_replicas
from cluster.serving.state.scale_to_zero import StandbyRecord
from cluster.types import ModelInfo

logger = logging.getLogger(__name__)

MISSING_MODULE = re.compile("No module named '([^']+)'")
FAILED_STATUSES = (ApplicationStatus.DEPLOY_FAILED, ApplicationStatus.UNHEALTHY)
NEWER_SECTIONS = ("controller_options", "tracing_config")
INGRESS_READY_TIMEOUT_S = 30.0
POLL_INTERVAL_S = 0.2
CONFIRMATIONS = 10
"""The successive polls that must find a rollout complete while Serve is still at work. Just after a
config is submitted, the deployments still have the previous one as their target."""


def check_resources(schema: ServeDeploySchema) -> None:
    """Raise ConfigError if a replica needs more GPUs than any node has.

    The check is skipped for applications that set `replica.gpus_may_join`.
    """
    nodes: list[dict[str, Any]] = ray.nodes()  # type: ignore[no-untyped-call]
    max_node_gpus = max((node["Resources"].get("GPU", 0) for node in nodes), default=0)
    for app, config in iter_reward_apps(schema):
        for deployment in app.deployments:
            if config.replica.gpus_may_join:
                continue
            block = deployment.model_dump(exclude_unset=True)
            requested = (block.get("ray_actor_options") or {}).get("num_gpus") or 0
            if deployment.name == REPLICA and requested > max_node_gpus:
                raise ConfigError(
                    f"each replica requests {requested:g} GPU, but the largest node has "
                    f"{max_node_gpus:g}, so replicas would stay pending. Run `ray start` on a "
                    "machine with enough GPUs first, set `replica.gpus_may_join: true` if an "
                    "autoscaler will add such a machine, or serve on the CPU with "
                    "`reward-cluster serve --local --model MODEL`"
                )


def check_runtime_envs(schema: ServeDeploySchema, timeout_s: float) -> None:
    """Check each application's `runtime_env` by starting a worker in it on the head node.

    Ray retries forever if a worker exits during startup, and Serve then waits without a timeout.

    Raises:
        ConfigError: A `runtime_env` cannot be set up.
        NotReady: No worker has started within `timeout_s` seconds.
    """
    end = time.monotonic() + timeout_s
    for app in schema.applications:
        if not app.runtime_env:
            continue
        subject = f"the runtime_env of application {app.name!r}"
        program = _find_missing_python(app.runtime_env)
        if program:
            raise ConfigError(
                f"{subject} sets py_executable to {program!r}, which is not an executable on the "
                "head node; use a path that exists on every node"
            )
        task: Any = ray.remote(num_cpus=0, max_retries=0, resources={HEAD_RESOURCE: 0.001})(
            lambda: None
        )
        try:
            probe = task.options(runtime_env=app.runtime_env).remote()
            ray.get(probe, timeout=max(0.0, end - time.monotonic()))
        except GetTimeoutError:
            ray.cancel(probe)
            raise NotReady(
                f"Ray cannot run a test task: no worker has started in {subject} after "
                f"{timeout_s:g} s. Check that the Python of that environment can import Ray "
                f"{ray.__version__}, or increase --timeout if packages are still being installed; "
                "raylet.err and runtime_env_setup-*.log in Ray's logs have the details"
            ) from None
        except (RayError, ValueError) as error:
            cause = str(error).strip().rpartition("\n")[2].strip()
            raise ConfigError(
                f"{subject} cannot be set up: {cause}; check `runtime_env` in the Serve config"
            ) from None


def _find_missing_python(runtime_env: Mapping[str, Any]) -> str | None:
    """Return the absolute path in `py_executable` if the head node has no such executable.

    This can be checked only when running on the head node; elsewhere the result is None.
    """
    program = next(iter(str(runtime_env.get("py_executable") or "").split()), "")
    if not program.startswith("/") or "$" in program or shutil.which(program):
        return None
    nodes: list[dict[str, Any]] = ray.nodes()  # type: ignore[no-untyped-call]
    heads = [node for node in nodes if HEAD_RESOURCE in node["Resources"]]
    is_head = any(node["NodeManagerHostname"] == socket.gethostname() for node in heads)
    return program if is_head else None


def with_key_digests(schema: ServeDeploySchema) -> tuple[ServeDeploySchema, str]:
    """Add hashes of the configured API keys to each HTTP Ingress deployment's `user_config`.

    Returns:
        The new config, and a description of its keys, such as `2 keys`.

    Raises:
        ConfigError: A file or environment variable with API keys is unreadable or empty.
    """
    schema = schema.model_copy(deep=True)
    summaries = []
    for app, config in iter_reward_apps(schema):
        keys = KeyRing.from_user_config(get_user_config(app, INGRESS), config.http)
        update_block(app, INGRESS, user_config=keys.to_user_config())
        summaries.append(str(keys))
    return schema, ", ".join(dict.fromkeys(summaries))


def with_folder_fingerprints(schema: ServeDeploySchema) -> ServeDeploySchema:
    """Add a fingerprint of local model folders to each Replica's `user_config`.

    Serve notifies replicas only if their config changes, so without the fingerprint they would miss
    new files in the same folder.
    """
    schema = schema.model_copy(deep=True)
    for app, config in iter_reward_apps(schema):
        if not needs_model(config):
            continue
        given = get_user_config(app, REPLICA)
        weights = parse_config(WeightsConfig, given)
        fingerprint = fingerprint_local_folders(apply_weights_config(config.engine, weights))
        if not fingerprint or weights.content:
            continue
        named = given or {"model": config.engine.model, "revision": config.engine.revision}
        update_block(app, REPLICA, user_config=named | {"content": fingerprint})
    return schema


def deploy(
    schema: ServeDeploySchema,
    *,
    upgrade: bool = True,
    echo: Callable[[str], None] = logger.warning,
) -> None:
    """Submit the config without waiting. Serve starts or updates whatever has changed.

    Args:
        schema: A validated Serve config.
        upgrade: Also restart the processes whose package has been replaced since they started.
        echo: Prints a message about such an upgrade.

    Raises:
        ConfigError: The cluster's Python lacks a package, or Serve refuses `tracing_config`.
        NotReady: Serve is shutting down.
    """
    start = partial(
        serve.start,
        proxy_location=schema.proxy_location,
        http_options=schema.http_options.model_dump(),
        grpc_options=gRPCOptions(**schema.grpc_options.model_dump()),
        logging_config=schema.logging_config,
        **_select_newer_sections(schema),
    )
    try:
        try:
            start()
        except ActorDiedError:
            if ray_private.find_serve_controller_id() is None:
                raise
            start()  # Serve replaces a proxy that is slow to start, so try again.
        if upgrade:
            schema = prepare_upgrade(schema, echo)
        ray_private.deploy(with_hidden_credentials(schema))
    except (RayError, RayServeException) as error:
        if MISSING_MODULE.search(str(error)):
            raise ConfigError(_extract_reason(str(error))) from None
        cause = str(error).strip().rpartition("\n")[2]
        if "tracing_config" in start.keywords and "tracing" in cause.lower():
            raise ConfigError(f"Serve has refused `tracing_config`: {cause}") from None
        raise NotReady(
            f"Serve is shutting down; deploy again once it has stopped ({get_first_line(error)})"
        ) from None


def _select_newer_sections(schema: ServeDeploySchema) -> dict[str, Any]:
    """Return the sections for `serve.start` that older Rays lack, if the config sets them."""
    sections = {name: getattr(schema, name, None) for name in NEWER_SECTIONS}
    return {name: section for name, section in sections.items() if section is not None}


def wait_until_running(
    schema: ServeDeploySchema, timeout_s: float, started: float | None = None
) -> Iterator[str]:
    """Yield a line for each state change, until all applications serve and a proxy is healthy.

    During a slow start, a line every `REPORT_INTERVAL_S` seconds says what is still under way.

    Args:
        schema: The submitted config.
        timeout_s: Seconds to wait.
        started: The `time.monotonic` timestamp from which the timeout counts. The default is now.

    Raises:
        ConfigError: An application failed to deploy.
        NotReady: The timeout expired.
    """
    if started is None:
        started = time.monotonic()
    reported = started
    last_line = ""
    n_complete = 0
    failures = {
        app.name: StartFailures(config)
        for app, config in iter_reward_apps(schema)
        if count_shared_replicas(config) > 1 or shares_all_gpus(config.replica)
    }
    while True:
        statuses, rollout = _poll_applications(schema, failures)
        line = ", ".join(f"{name} {status}" for name, status in statuses.items())
        now = time.monotonic()
        # Even a complete rollout can have a remainder, such as replicas that wait for a GPU.
        remainder = f"; {rollout.remainder}" if rollout.remainder else ""
        if line != last_line:
            last_line = line
            reported = now
            yield line
        n_complete = n_complete + 1 if rollout.is_complete else 0
        n_needed = CONFIRMATIONS if remainder else 1
        if n_complete >= n_needed and _has_healthy_proxy():
            if remainder:
                yield f"All running replicas have the new config ({rollout.remainder})."
            return
        is_confirming = 0 < n_complete < CONFIRMATIONS
        if now - started > timeout_s and not is_confirming:
            raise NotReady(
                f"the service is not running after {timeout_s:g} s ({line}{remainder}); run "
                "`serve status` for details, or increase --timeout"
            )
        if now - reported > REPORT_INTERVAL_S:
            reported = now
            fallback = "starting Serve's HTTP proxy" if rollout.is_complete else line
            yield format_wait(now - started, rollout.remainder or fallback)
        time.sleep(POLL_INTERVAL_S)


def _poll_applications(
    schema: ServeDeploySchema, failures: Mapping[str, StartFailures]
) -> tuple[dict[str, str], Rollout]:
    """Return each application's status, and their progress. Raises ConfigError if one failed."""
    with guard_serve_call():
        details = ray_private.list_app_details()
    statuses = {}
    rollouts = {}
    for each in schema.applications:
        name = each.name
        app = details.get(each.name)
        statuses[name] = str(ApplicationStatus(app["status"]).value) if app else "NOT_STARTED"
        is_running = statuses[name] == ApplicationStatus.RUNNING
        is_ours = each.import_path == APP_IMPORT_PATH
        rollouts[name] = check_rollout(app) if app and is_ours else Rollout(is_running)
        if app:
            _check_deployments_fit(app)
        message = None
        if app and name in failures:
            message = failures[name].observe(app)
        if message:
            raise ConfigError(
                f"application {name!r} cannot start a replica on every shared GPU:\n"
                f"{_name_node(message)}{_extract_reason(message)}"
            )
        if app and app["status"] in FAILED_STATUSES:
            raise_unless_recovering(app)
            statuses[name] = f"{ApplicationStatus.UNHEALTHY.value} (replacing a process that died)"
        elif is_running and not rollouts[name].is_complete:
            statuses[name] = ApplicationStatus.DEPLOYING.value
    remainders = []
    for name, rollout in rollouts.items():
        if rollout.remainder:
            prefix = f"{name}: " if len(rollouts) > 1 else ""
            remainders.append(prefix + rollout.remainder)
    is_complete = all(rollout.is_complete for rollout in rollouts.values())
    return statuses, Rollout(is_complete, "; ".join(remainders))


def _check_deployments_fit(app: Mapping[str, Any]) -> None:
    for name, deployment in app["deployments"].items():
        if deployment["target_num_replicas"]:
            options = deployment["deployment_config"].get("ray_actor_options") or {}
            check_deployment_fit(name, options)


def raise_unless_recovering(app: Mapping[str, Any]) -> None:
    """Raise a failed application's ConfigError, unless it only restarts processes that died.

    If their replacements cannot start, Serve reports another trigger.
    """
    failed = [each for each in app["deployments"].values() if each["status"] in FAILED_STATUSES]
    if not failed or any(each["status_trigger"] != "HEALTH_CHECK_FAILED" for each in failed):
        message = "\n".join(each["message"] for each in failed if each["message"])
        reason = _name_node(message) + _extract_reason(message or app["message"])
        raise ConfigError(f"application {app['name']!r} cannot be served:\n{reason}")


def _has_healthy_proxy() -> bool:
    proxies = fetch_serve_status().proxies.values()
    return not proxies or ProxyStatus.HEALTHY in proxies


def wait_until_ready(schema: ServeDeploySchema) -> None:
    """Wait for each application's HTTP ingress to load its tokenizer, so that it can score.

    The function returns after `INGRESS_READY_TIMEOUT_S` seconds even if one is not ready.
    Applications that are fixed at zero replicas are skipped.
    """
    end = time.monotonic() + INGRESS_READY_TIMEOUT_S
    apps = fetch_serve_status().applications
    names = [app.name for app, _ in iter_reward_apps(schema)]
    replicas = {name: apps[name].deployments.get(REPLICA) for name in names}
    names = [
        name
        for name, status in replicas.items()
        if status is None or status.replica_states or StandbyRecord(name).read().served
    ]
    while names and time.monotonic() < end:
        names = [name for name in names if True not in call_replicas(name, INGRESS, "is_ready")]
        time.sleep(POLL_INTERVAL_S if names else 0)


def check_weights(schema: ServeDeploySchema, deadline: float = math.inf) -> None:
    """Wait for a rolling update, and raise ConfigError if a replica kept its old weights.

    Serve reports such a replica as running, so its status does not reveal the failure.
    """
    for app, config in iter_reward_apps(schema):
        if not needs_model(config):
            continue
        # Serve reports RUNNING while replicas download the next model in the background.
        while True in call_replicas(app.name, REPLICA, "is_changing_model"):
            if time.monotonic() > deadline:
                raise NotReady(
                    f"application {app.name!r} is still downloading or loading its new model and "
                    "serves the old one meanwhile; watch the update with `reward-cluster status`, "
                    "or increase --timeout"
                )
            time.sleep(POLL_INTERVAL_S)
        for info in call_replicas(app.name, REPLICA, "info"):
            if isinstance(info, ModelInfo) and info.load_error:
                raise ConfigError(
                    f"application {app.name!r} still serves {info.model} at {info.revision}, "
                    f"because the new weights cannot be loaded: {info.load_error}"
                )


def _name_node(message: str) -> str:
    """Return a prefix with the node of the traceback in `message`, if the cluster has several."""
    found = re.search(r"pid=\d+, ip=([^,)]+)", message)
    if not found:
        return ""
    hosts = {node["NodeManagerAddress"]: node["NodeManagerHostname"] for node in list_nodes()}
    return f"On {hosts.get(found[1], 'a lost node')} ({found[1]}): " if len(hosts) > 1 else ""


def _extract_reason(message: str) -> str:
    """Extract this package's error from a traceback, or return the whole message."""
    missing = MISSING_MODULE.search(message)
    if missing:
        return (
            f"the cluster's Python has no package {missing[1]!r}. Install it there, or set the "
            "application's `runtime_env` to a Python that has this package and exists on every "
            f"node: {{py_executable: {sys.executable}}}"
        )
    _, separator, error_text = message.rpartition("cluster.errors.")
    return error_text.strip() if separator else message


def check_http_options(schema: ServeDeploySchema) -> None:
    """Check that a running Serve instance uses the config's host and port.

    Raises:
        ConfigError: Serve would ignore the config's host or port.
        NotReady: Serve is shutting down.
    """
    with guard_serve_call():
        running = get_http_host_and_port()
        requested = schema.http_options
    if running is None or schema.proxy_location == "Disabled":
        return
    if running != (requested.host, requested.port):
        host, port = running
        raise ConfigError(
            f"Serve already listens on {host}:{port} in this Ray cluster and would ignore "
            f"http_options {requested.host}:{requested.port}; set http_options to the address "
            f"that Serve already uses, or first stop it with {STOP_COMMAND}"
        )


def call_replicas(
    app: str, deployment: str, method: str, timeout_s: float = PROBE_TIMEOUT_S
) -> list[Any]:
    """Call `method` on every replica of a deployment and return the results.

    The result of an unresponsive replica is None. The list is empty if `app` is not running.
    """
    with contextlib.suppress(RayError, RayServeException):
        handle: Any = serve.get_deployment_handle(deployment, app)
        return asyncio.run(call_all_replicas(handle, method, timeout_s=timeout_s))
    return []
