"""Stop Ray's `serve run CONFIG` when its application can never start.

`serve run` submits its config and then sleeps until a signal arrives, even if the deployment fails.
Serve builds the application in a Ray task on the head node. If the build fails, that task calls
this module to end the waiting `serve run` process. The exception is a failed update, when replicas
are already running: the process is left alone, because ending it could stop the Ray cluster that it
started.
"""

from __future__ import annotations

import contextlib
import logging
import signal
import time
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path

import psutil
import ray
from ray import serve

from cluster.serving.runtime.ray_private import get_worker_mode, list_jobs

logger = logging.getLogger("ray.serve.reward_cluster")

SERVE_RUN = (("serve", "run"), ("ray.serve.scripts", "run"))
"""The consecutive command-line words that identify `serve run`, as a program and as a module."""
LOG_DELAY_S = 2.0
"""Seconds to wait for Ray to forward the error message to the command's terminal."""


def stop_serve_run(reason: str) -> None:
    """Log `reason` and end the `serve run` process whose application failed to build.

    Call this in the Ray task that builds the application. Nothing happens if any replica is
    running, or if this node has several `serve run` processes.
    """
    if not ray.is_initialized():  # Getting the runtime context would start or join a cluster.
        return
    if get_worker_mode() != ray.WORKER_MODE or _has_running_replica():
        return
    commands = list(_find_serve_run_processes())
    if len(commands) > 1:  # It is unknown which one submitted this application.
        return
    for command in commands:
        logger.error("Stopping `serve run`, because the application cannot start: %s", reason)
        time.sleep(LOG_DELAY_S)
        # On SIGINT the command would shut down Serve and exit with status 0. On SIGTERM, Ray
        # prints a native stack trace and aborts. SIGUSR1 has no handler, so it exits quietly.
        with contextlib.suppress(psutil.Error):
            command.send_signal(signal.SIGUSR1)


def is_serve_run(command: Sequence[str]) -> bool:
    """Return whether `command` is the command line of `serve run`."""
    names = [Path(part).name for part in command[:4]]
    return any(pair in pairwise(names) for pair in SERVE_RUN)


def _has_running_replica() -> bool:
    apps = serve.status().applications.values()
    deployments = (deployment for app in apps for deployment in app.deployments.values())
    states = (state for each in deployments for state, n in each.replica_states.items() if n)
    return any(state.value == "RUNNING" for state in states)


def _find_serve_run_processes() -> Iterator[psutil.Process]:
    node_ip: str = ray.util.get_node_ip_address()  # type: ignore[no-untyped-call]
    for job in list_jobs().values():
        if job.ended or job.ip != node_ip:
            continue
        with contextlib.suppress(psutil.Error):
            process = psutil.Process(job.pid)
            if is_serve_run(process.cmdline()):
                yield process
