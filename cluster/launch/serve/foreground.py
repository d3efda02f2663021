"""The `reward-cluster serve` command: deploy, wait for a signal, drain and exit.

If the command starts its own Ray cluster, the service stops with the command. On an existing
cluster the service keeps running, as it does after `serve deploy`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import sys
import time
import warnings
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import ray
from ray.serve.schema import ServeDeploySchema
from ray.util.annotations import RayDeprecationWarning

from cluster.launch.serve.deploy import (
    check_http_options,
    check_weights,
    deploy,
    with_folder_fingerprints,
    with_key_digests,
)
from cluster.launch.serve.drain import drain
from cluster.launch.serve.environment import use_own_environment
from cluster.launch.serve.function_code import (
    VARIABLES_NOTE,
    check_functions,
    iter_function_apps,
    with_deployment_time,
)
from cluster.launch.serve.joined_log import log_own_applications
from cluster.launch.serve.kept_settings import keep_running_settings
from cluster.launch.serve.log_limit import limiting_logs
from cluster.launch.serve.nodes import check_nodes
from cluster.launch.serve.paths import list_path_warnings
from cluster.launch.serve.ports import (
    check_metrics_port,
    check_proxy_ports,
    reserve_http_port,
)
from cluster.launch.serve.replacements import check_replacements
from cluster.launch.serve.running_keys import check_keys
from cluster.launch.serve.serve_config import iter_reward_apps
from cluster.launch.serve.startup import describe_service, start_private_ray, start_service
from cluster.launch.serve.terminal_log import log_to_file
from cluster.launch.serve.upgrade import list_release_warnings
from cluster.runtime import ray_session, ray_watch
from cluster.runtime.ray_patches import disable_auto_init, filter_log_lines
from cluster.runtime.ray_private import make_metrics_options
from cluster.runtime.registry import list_services, register_service
from cluster.runtime.serve_of_jobs import wait_for_serve_of_jobs
from cluster.runtime.versions import check_packages
from cluster.runtime.waiting import STARTING_RAY, reporting_wait
from cluster.serving.config_checks import LOOPBACK, shares_all_gpus
from cluster.serving.http.proxy_errors import enable_proxy_errors
from cluster.serving.state.earlier_release import refuse_earlier_services

LOG_FILE = "reward-cluster.log"


def serve_until_signalled(
    schema: ServeDeploySchema,
    address: str,
    timeout_s: float,
    drain_s: float,
    echo: Callable[[str], None],
    blocking: bool = True,
    metrics_port: int | None = None,
    allow_remote: bool = False,
    dropped: Collection[str] = (),
) -> None:
    """Serve `schema` until SIGINT or SIGTERM.

    Args:
        schema: A validated Serve config.
        address: The Ray cluster to join, or `local` to start one.
        timeout_s: Seconds to wait for the applications to start.
        drain_s: Seconds to wait for in-flight work at shutdown. A second signal stops immediately.
        echo: Prints a progress message.
        blocking: If False, return once the service is up. This needs an existing cluster.
        metrics_port: Prometheus port of a new cluster. None picks any free port.
        allow_remote: Let other machines join a new cluster.
        dropped: What not to keep of a running service; see `keep_running_settings`. With
            `in_use`, jobs may lose applications and rewards.

    Raises:
        ConfigError: The config cannot work.
        NotReady: Ray is unavailable or has died, or the timeout expired.
    """
    check_packages()
    schema, _ = with_key_digests(with_folder_fingerprints(schema))
    with contextlib.ExitStack() as stack:
        stack.enter_context(warnings.catch_warnings())
        warnings.filterwarnings("ignore", category=RayDeprecationWarning)  # These concern our code.
        owns_ray = address == "local"
        if owns_ray:
            stack.enter_context(reserve_http_port(schema, echo))
            enable_proxy_errors()
            if metrics_port is not None:
                check_metrics_port(metrics_port)
            with reporting_wait(STARTING_RAY, echo):
                logs = start_private_ray(
                    schema,
                    allow_remote=allow_remote or _expects_other_machines(schema, metrics_port),
                    **make_metrics_options(metrics_port),
                )
            echo(f"Started Ray. The service's log is {logs / LOG_FILE}")
            stack.enter_context(log_to_file(logs / LOG_FILE, echo))
            stack.enter_context(limiting_logs(logs))
        else:
            with reporting_wait("joining Ray and checking its nodes", echo):
                _join(schema, address, timeout_s, echo)
            refuse_earlier_services()
            stack.enter_context(log_own_applications(schema, echo))
            if schema.proxy_location != "Disabled":
                wait_for_serve_of_jobs()
            check_http_options(schema)
            for note in keep_running_settings(schema, dropped):
                echo(note)
            schema = with_deployment_time(schema)
            if any(iter_function_apps(schema)):
                echo(VARIABLES_NOTE)
        stack.callback(_leave_ray)
        if owns_ray:
            stack.enter_context(ray_watch.raising_on_death())
        stack.enter_context(_interrupt_on_signals())
        ray_address = ray.get_runtime_context().gcs_address
        if owns_ray:  # Before the model loads, or a hook would take another service of this user.
            names = [app.name for app in schema.applications]
            stack.enter_context(register_service(ray_address, names, _get_url(schema)))
        started = time.monotonic()
        if owns_ray:
            submit = partial(deploy, echo=echo)
        else:
            submit = partial(_deploy_beside_others, echo=echo, may_drop="in_use" in dropped)
        start_service(schema, submit, timeout_s, echo)
        access = check_keys(schema)
        if not owns_ray:
            with reporting_wait("downloading or loading the new model", echo):
                check_weights(schema, started + timeout_s)
            check_functions(schema, echo)
            for line in (*list_path_warnings(schema), *list_release_warnings(schema)):
                echo(line)
        for line in describe_service(schema):
            echo(line)
        stop_hint = "Press Ctrl-C to stop." if owns_ray else _describe_how_to_stop(ray_address)
        echo(f"Serving {_describe_endpoint(schema)}, {access}, Ray at {ray_address}. {stop_hint}")
        if not blocking:
            return
        if not owns_ray:
            echo("Showing the service's errors until Ctrl-C; pass --non-blocking to exit instead.")
        if owns_ray and os.environ.get("RAY_AUTH_MODE") == "token":
            echo(ray_session.format_token_instructions(ray_address))
        with contextlib.suppress(KeyboardInterrupt):
            _wait_for_signal()
        if owns_ray:
            ray_watch.raise_if_dead()
            limit = f"up to {drain_s:g} s"
            echo(f"Finishing accepted requests ({limit}); press Ctrl-C again to stop now.")
            with contextlib.suppress(KeyboardInterrupt):
                remaining = drain(schema, drain_s)
                if remaining:
                    echo(f"Stopped after {drain_s:g} s with work still in flight: {remaining}.")


def _deploy_beside_others(
    schema: ServeDeploySchema, echo: Callable[[str], None], may_drop: bool
) -> None:
    check_proxy_ports(schema, echo)
    for line in check_replacements(schema, may_drop):
        echo(line)
    deploy(schema, echo=echo)


def _join(
    schema: ServeDeploySchema, address: str, timeout_s: float, echo: Callable[[str], None]
) -> None:
    """Connect to an existing cluster, in the environment in which the service is to run."""
    uses_all = any(shares_all_gpus(config.replica) for _, config in iter_reward_apps(schema))
    joined_with = None if uses_all else _get_first_runtime_env(schema)
    join = partial(ray_session.join, address, is_command=True, logging_level=logging.WARNING)
    join(runtime_env=joined_with, to_deploy=True)
    with filter_log_lines(lambda _: False):
        if use_own_environment(schema):
            python = sys.executable
            echo(f"Ray's Python lacks the service's packages, so the service uses {python}.")
        if uses_all:
            check_nodes(schema, timeout_s)
    if _get_first_runtime_env(schema) != joined_with:
        ray.shutdown()  # Serve's controller and proxies get the environment of the job.
        join(runtime_env=_get_first_runtime_env(schema))


def _expects_other_machines(schema: ServeDeploySchema, metrics_port: int | None) -> bool:
    """Return whether a new Ray cluster must be reachable from other machines.

    That is the case if GPU nodes will join the cluster later. It is also the case if the service
    listens on a non-loopback address and has a metrics port, which other machines will scrape.
    """
    if metrics_port is not None and schema.http_options.host not in LOOPBACK:
        return True
    return any(config.replica.gpus_may_join for _, config in iter_reward_apps(schema))


def _leave_ray() -> None:
    """Disconnect from Ray, hiding the traceback of Serve's interrupted long poll."""
    logging.getLogger("asyncio").addFilter(lambda line: "LongPollClient" not in line.getMessage())
    disable_auto_init()
    ray_session.leave()


@contextmanager
def _interrupt_on_signals() -> Iterator[None]:
    """Raise KeyboardInterrupt on SIGTERM too. Ray's handler would exit without cleaning up."""

    def interrupt(number: int, frame: object) -> None:
        raise KeyboardInterrupt

    before = {s: signal.signal(s, interrupt) for s in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield
    except KeyboardInterrupt:
        pass  # The signal arrived during startup.
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def wait_until_signalled() -> None:
    """Block until SIGINT or SIGTERM."""
    with _interrupt_on_signals():
        _wait_for_signal()


def _wait_for_signal() -> None:
    while True:
        time.sleep(0.2)  # `signal.pause` would miss a signal that another thread receives.


def _get_first_runtime_env(schema: ServeDeploySchema) -> dict[str, Any] | None:
    """Return the first application `runtime_env`, for use by Serve's controller and proxies.

    An existing cluster may lack the packages that those processes need.
    """
    return next((app.runtime_env for app in schema.applications if app.runtime_env), None)


def _get_url(schema: ServeDeploySchema) -> str | None:
    if schema.proxy_location == "Disabled":
        return None
    host = schema.http_options.host
    return f"http://{f'[{host}]' if ':' in host else host}:{schema.http_options.port}"


def _describe_endpoint(schema: ServeDeploySchema) -> str:
    url = _get_url(schema)
    return "through actor handles only, without HTTP" if url is None else f"on {url}"


def _describe_how_to_stop(ray_address: str) -> str:
    # `serve shutdown` needs Ray's dashboard, which a cluster that we have started lacks.
    pid = next((each.pid for each in list_services() if each.address == ray_address), None)
    how = f"Ctrl-C where it was started, or `kill {pid}`" if pid else "`serve shutdown`"
    return f"The service keeps running after this command exits; stop it with {how}."
