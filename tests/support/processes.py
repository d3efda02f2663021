"""The processes of a running service: found by name, killed and frozen by pid."""

import os
import signal
from contextlib import contextmanager, suppress

import ray
from ray.exceptions import RayActorError
from support.serving import get


def actors(part, app):
    """Live Serve actors of an app's deployment, the controller, or the HTTP proxies, by name."""
    names = [entry["name"] for entry in ray.util.list_named_actors(all_namespaces=True)]
    of_serve = {"controller": "SERVE_CONTROLLER_ACTOR", "proxy": "SERVE_PROXY_ACTOR"}
    wanted = of_serve.get(part, f"SERVE_REPLICA::{app}#{part}#")
    found = {}
    for name in names:
        if wanted in name:
            with suppress(ValueError):  # it has ended since
                found[name] = ray.get_actor(name, namespace="serve")
    return found


def pid(actor):
    """0 while the actor is being restarted."""
    try:
        return get(actor.__ray_call__.remote(lambda _: os.getpid()))
    except RayActorError:
        return 0


def kill(*victims):
    """End the actors' processes at the same moment, as a crash does."""
    for number in {*map(pid, victims)} - {0}:  # 0 would be this process and its children
        os.kill(number, signal.SIGKILL)


@contextmanager
def frozen(process):
    """It neither runs nor answers within the block: a frozen host, a stalled driver."""
    os.kill(process, signal.SIGSTOP)
    try:
        yield
    finally:
        with suppress(ProcessLookupError):  # killed meanwhile
            os.kill(process, signal.SIGCONT)
