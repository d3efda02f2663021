"""Run a complete service on a private Ray cluster, for the demo, benchmarks and tests.

Other Ray clusters on the machine are never joined or stopped.
"""

from __future__ import annotations

import logging
import os
import random
import socket
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

from ray import serve

from cluster.client.actor import RewardClient
from cluster.client.connect import connect
from cluster.client.named_actors import find_actor
from cluster.config import ClusterConfig
from cluster.cores import count_cores
from cluster.errors import ConfigError
from cluster.launch.serve.deploy import raise_unless_recovering
from cluster.launch.serve.ports import reserve_haproxy_ports
from cluster.launch.serve.rollout import check_rollout
from cluster.rewards.plan import needs_model
from cluster.runtime.names import APP, BATCHER, REPLICA
from cluster.runtime.ray_private import list_app_details
from cluster.runtime.ray_session import leave
from cluster.runtime.ray_start import start
from cluster.runtime.ray_watch import raising_on_death
from cluster.runtime.resources import check_deployment_fit, count_offered
from cluster.runtime.serve_switches import fitting_switches
from cluster.runtime.versions import check_packages
from cluster.runtime.waiting import STARTING_RAY, STARTING_SERVE, reporting_wait
from cluster.serving.app import assemble
from cluster.serving.config_checks import find_missing_model
from cluster.serving.http.proxy_errors import enable_proxy_errors
from cluster.serving.replica.backends import BackendFactory

if TYPE_CHECKING:
    from ray.actor import ActorHandle

HOST = "127.0.0.1"


@contextmanager
def local_service(
    config: ClusterConfig,
    *,
    make_backend: BackendFactory | None = None,
    replica_options: Mapping[str, Any] | None = None,
    batcher_options: Mapping[str, Any] | None = None,
    http_port: int | None = None,
    verbose: bool = False,
    runtime_env: Mapping[str, Any] | None = None,
) -> Iterator[ActorHandle[RewardClient]]:
    """Start Ray and the application, and stop both when the block exits.

    Args:
        config: The settings of the service.
        make_backend: Creates each replica's backend. The default follows `config.replica`.
        replica_options: Serve options for the Replica deployment. The default is one replica.
            Without `ray_actor_options`, the replicas share the usable cores.
        batcher_options: Serve options for the Batcher deployment.
        http_port: HTTP port on loopback. None disables HTTP.
        verbose: Print Ray's logs and worker output.
        runtime_env: Ray runtime environment for all processes.

    Yields:
        The service's client actor. Its first call loads the tokenizer.

    Raises:
        ConfigError: The config is invalid, the model cannot be loaded, or a deployment reserves
            more than Ray offers.
    """
    if make_backend is None and (problem := find_missing_model(config, replica_options or {})):
        raise ConfigError(problem)
    with local_ray(verbose=verbose, http_port=http_port, runtime_env=runtime_env):
        batcher = (batcher_options or {}).get("ray_actor_options")
        if batcher is not None:
            check_deployment_fit(BATCHER, batcher)
        options = dict(replica_options or {})
        options.setdefault("ray_actor_options", {"num_cpus": _share_cores(options)})
        if needs_model(config):
            check_deployment_fit(REPLICA, options["ray_actor_options"] or {})
        app = assemble(
            config,
            make_backend=make_backend,
            replica_options=options,
            batcher_options=batcher_options,
        )
        try:
            with reporting_wait(_describe_rollout):
                serve.run(app, name=APP, route_prefix=None if http_port is None else "/")
        except RuntimeError:  # It names the deployment that failed, but not the cause.
            if details := list_app_details().get(APP):
                raise_unless_recovering(details)
            raise
        # Prefer the service's own client actor to a new one. Either stops with the cluster.
        yield find_actor(APP) or connect(APP, detached=False)


def _share_cores(replica_options: Mapping[str, Any]) -> int:
    """Return the CPUs for each replica. One that reserves none still gets a thread."""
    n_cores = min(count_cores(), int(count_offered("CPU")))
    scaling = dict(replica_options.get("autoscaling_config") or {})
    n_replicas = scaling.get("max_replicas") or replica_options.get("num_replicas") or 1
    return n_cores // n_replicas if isinstance(n_replicas, int) else n_cores


def _describe_rollout() -> str:
    app = list_app_details().get(APP)
    remainder = check_rollout(app).remainder if app else ""
    return remainder or STARTING_SERVE


@contextmanager
def local_ray(
    *, verbose: bool = False, http_port: int | None = None, **options: Any
) -> Iterator[None]:
    """Run a new Ray cluster with Serve, on loopback and without a dashboard."""
    check_packages()
    level = logging.INFO if verbose else logging.ERROR
    enable_proxy_errors()
    with ExitStack() as stack:
        if http_port is not None:
            stack.enter_context(reserve_haproxy_ports(HOST, http_port, os.environ))
        with reporting_wait(STARTING_RAY), fitting_switches(os.environ, http_port is not None):
            start(log_to_driver=verbose, logging_level=level, **options)
        stack.callback(leave)
        with _set_serve_log_level(level), raising_on_death():
            with reporting_wait(STARTING_SERVE):
                if http_port is None:
                    serve.start(proxy_location="Disabled", http_options={"host": HOST})
                else:
                    serve.start(http_options={"host": HOST, "port": http_port})
            yield


def free_port() -> int:
    """Return a free loopback TCP port that is unlikely to be taken before a server binds it.

    The range avoids Linux's ephemeral ports (32768 and up) and Ray's worker ports (10002 to 19999).
    """
    for port in random.Random().sample(range(20_000, 32_000), 100):
        with socket.socket() as probe:
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
            return port
    raise RuntimeError(
        "no free port found on 127.0.0.1: 100 random ports between 20000 and 31999 were all "
        "unavailable; stop programs that hold many ports, and try again"
    )


@contextmanager
def _set_serve_log_level(level: int) -> Iterator[None]:
    """Set the level of Serve's logger, and undo Serve's changes to it after the block."""
    logger = logging.getLogger("ray.serve")
    before = logger.level, logger.propagate, logger.handlers[:]
    logger.setLevel(level)
    try:
        yield
    finally:
        logger.setLevel(before[0])
        logger.propagate = before[1]
        logger.handlers[:] = before[2]
