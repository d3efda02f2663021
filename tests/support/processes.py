"""Finds the processes of a running service by name, and kills or freezes them by pid."""

import os
import signal
import threading
from contextlib import contextmanager, suppress

import ray
from ray.exceptions import RayActorError
from support.serving import get


def actors(part, app):
    """Return the live actors of a deployment, or of `controller` or `proxy`, keyed by name."""
    names = [entry["name"] for entry in ray.util.list_named_actors(all_namespaces=True)]
    of_serve = {"controller": "SERVE_CONTROLLER_ACTOR", "proxy": "SERVE_PROXY_ACTOR"}
    wanted = of_serve.get(part, f"SERVE_REPLICA::{app}#{part}#")
    found = {}
    for name in names:
        if wanted in name:
            with suppress(ValueError):  # the actor has exited since it was listed
                found[name] = ray.get_actor(name, namespace="serve")
    return found


def pid(actor):
    """Return the actor's process id, or 0 while the actor is restarting."""
    try:
        return get(actor.__ray_call__.remote(lambda _: os.getpid()))
    except RayActorError:
        return 0


def kill(*victims):
    """Kill the actors' processes at the same time, as a crash would."""
    for number in {*map(pid, victims)} - {0}:  # pid 0 would kill this process group
        os.kill(number, signal.SIGKILL)


@contextmanager
def frozen(process):
    """Stop a process for the duration of the block, to simulate a hung host or driver."""
    os.kill(process, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):  # killed meanwhile
            os.kill(process, signal.SIGCONT)


def join_threads(name):
    for thread in threading.enumerate():
        if thread.name == name:
            thread.join()
