"""What a puppet does as a Ray job that shares a service: it scores, and looks at the replicas."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import ray
from ray import serve
from support.processes import actors
from support.serving import TEST_TIMEOUT_S, Gate, get

from cluster import Score, connect

MAX_CALLS = 2000
PENDING = []
RESULTS = []
STOP = threading.Event()
THREAD = ThreadPoolExecutor(1)


def make_chat(name):
    """Return a chat of about 80 tokens that shares only the template's start with any other."""
    return [f"{name}: {'what is 7 + 5? ' * 7}", f"It is 12, says {name}."]


def describe(name, result):
    if not isinstance(result, Score):
        return {"name": name, "error": repr(result)}
    values = {key: each.value for key, each in result.components.items()}
    sources = {key: each.source for key, each in result.components.items()}
    return {"name": name, "total": result.reward, "values": values, "sources": sources}


def join():
    get(connect().ready.remote(TEST_TIMEOUT_S))


def score(names):
    chats = [tuple(make_chat(name)) for name in names]
    results = get(connect().score.remote(chats, deadline_s=TEST_TIMEOUT_S))
    RESULTS.extend(describe(*pair) for pair in zip(names, results, strict=True))


def submit(names):
    PENDING.append(THREAD.submit(score, names))


def keep_scoring(prefix):
    """Score new chats in the background until `collect`."""

    def loop():
        for i in range(MAX_CALLS):
            if STOP.is_set():
                return
            score([f"{i} {prefix} a", f"{i} {prefix} b"])
            time.sleep(0.2)

    PENDING.append(THREAD.submit(loop))


def is_finished():
    return all(each.done() for each in PENDING)


def get_last_result():
    return RESULTS[-1] if RESULTS else None


def collect():
    """Wait for the work under way, and return the results since the last call."""
    STOP.set()
    while PENDING:
        PENDING.pop().result()
    STOP.clear()
    results = list(RESULTS)
    RESULTS.clear()
    return results


def install_gate(app, folder):
    """Make each batch of the application's one replica pass the `Gate` in `folder`."""
    gate = Gate(Path(folder))

    def install(_):
        from cluster.engine.engine import Engine

        plain = Engine.start_scoring

        def gated(engine, encodings):
            gate.pass_through()
            return plain(engine, encodings)

        Engine.start_scoring = gated

    [replica] = actors("Replica", app).values()
    get(replica.__ray_call__.remote(install))


def count_queued(app):
    return serve.get_deployment_handle("Batcher", app).state.remote().result().queued_items


def list_replicas():
    """Return the names of the replicas of all deployments. A restart changes a name."""
    names = [each["name"] for each in ray.util.list_named_actors(all_namespaces=True)]
    return sorted(name for name in names if name.startswith("SERVE_REPLICA::"))
