"""Checks that each node of a service has its Python and its files, before anything is deployed."""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import ray
from ray.exceptions import GetTimeoutError, RayError
from ray.serve.schema import ServeApplicationSchema, ServeDeploySchema

from cluster.config import ClusterConfig
from cluster.errors import ConfigError
from cluster.launch.serve.environment import SERVICE_MODULES
from cluster.launch.serve.paths import compare_paths, list_paths, make_path_reader
from cluster.launch.serve.serve_config import iter_reward_apps
from cluster.rewards.gpu_layout import has_gpu_functions
from cluster.rewards.plan import needs_model
from cluster.runtime.names import REPLICA, REWARDS
from cluster.runtime.placement import (
    HEAD_RESOURCE,
    SERVICE_NODES,
    Node,
    list_nodes,
    submit_to_node,
)
from cluster.serving.config_checks import shares_all_gpus
from cluster.serving.http.keyless import must_identify_callers
from cluster.serving.replica.gpu_nodes import GpuNodes
from cluster.serving.replica.shared_gpus import SharedGpus


def check_nodes(schema: ServeDeploySchema, timeout_s: float, folder: str = "") -> None:
    """Raise a ConfigError that names each node that lacks something.

    This process must have joined Ray without a `runtime_env`, whose Python may be what is missing.

    Args:
        schema: The config, with each application's final `runtime_env`.
        timeout_s: Seconds to wait for the nodes.
        folder: The service's working directory, or "" for Ray's.
    """
    deadline = time.monotonic() + timeout_s
    has_proxy = schema.proxy_location != "Disabled"
    for app, config in iter_reward_apps(schema):
        problems = list(_find_problems(app, config, has_proxy, folder, deadline))
        if problems:
            remedy = "Each node needs the service's environment and files at the same paths."
            raise ConfigError("\n  ".join(["the service cannot start:", *problems, remedy]))


def _find_problems(
    app: ServeApplicationSchema,
    config: ClusterConfig,
    has_proxy: bool,
    folder: str,
    deadline: float,
) -> Iterator[str]:
    nodes = {node["NodeID"]: node for node in list_nodes()}
    paths = {
        node: [file for each in needed for file in _list_files(each, folder)]
        for node, needed in _assign_paths(app, config, has_proxy, list(nodes.values())).items()
    }
    here = make_path_reader(list({p for each in paths.values() for p in each}), os.getcwd())()
    command = shlex.split(app.runtime_env.get("py_executable") or "")
    python = command[0] if command else ""
    python_probes = {}
    if python.startswith("/"):
        python_probes = dict.fromkeys(paths, _make_python_probe(python))
    path_probes = {node: _make_probe(make_path_reader(paths[node], folder)) for node in paths}
    stages: list[tuple[dict[str, Any], Mapping[str, Callable[[], Any]]]] = [
        ({}, python_probes),
        (app.runtime_env, path_probes),
    ]
    failed = set[str]()
    for runtime_env, probes in stages:
        refs = {n: submit_to_node(n, probes[n], runtime_env) for n in probes.keys() - failed}
        for node, ref in refs.items():
            problem, there = _get_result(ref, deadline)
            if problem:
                failed.add(node)
                yield (
                    "{NodeManagerHostname} ({NodeManagerAddress}) ".format(**nodes[node]) + problem
                )
            elif there:
                yield from compare_paths(here, there)


def _list_files(path: str, folder: str) -> list[str]:
    """Replace a module by its files in `folder`. The probe lacks the service's `sys.path`."""
    if not path.endswith(":"):
        return [path]
    stem = path[:-1].replace(".", "/")
    return [f"{stem}.py", f"{stem}/__init__.py"] if folder else []


def _assign_paths(
    app: ServeApplicationSchema, config: ClusterConfig, has_proxy: bool, nodes: list[Node]
) -> dict[str, list[str]]:
    """Return the paths that each node of the application needs, by the node's id."""
    paths = list_paths(app, config)
    heads = [node for node in nodes if HEAD_RESOURCE in node["Resources"]]
    labelled = [node for node in nodes if SERVICE_NODES.items() <= node["Labels"].items()]
    replicas = _list_replica_nodes(config, nodes) if needs_model(config) else []
    assigned: dict[str, list[str]] = {node["NodeID"]: [] for node in heads}
    assigned |= {node["NodeID"]: paths[REPLICA] for node in replicas}
    # The Ingress and the client actors read the model's tokenizer.
    if has_proxy and must_identify_callers(config.http, app.model_dump(exclude_unset=True)):
        assigned |= {node["NodeID"]: paths[REPLICA] for node in heads}
    if not has_gpu_functions(config.rewards):
        everything = [*paths[REPLICA], *paths[REWARDS]]
        return assigned | {node["NodeID"]: everything for node in labelled or heads}
    assigned |= {node["NodeID"]: paths[REPLICA] for node in labelled or heads}
    for node in _list_replica_nodes(config, nodes) if config.replica.shared_gpus else nodes:
        if node["Resources"].get("GPU"):
            assigned[node["NodeID"]] = [*assigned.get(node["NodeID"], ()), *paths[REWARDS]]
    return assigned


def _list_replica_nodes(config: ClusterConfig, nodes: list[Node]) -> list[Node]:
    if shares_all_gpus(config.replica):
        return GpuNodes.find(config).nodes
    if config.replica.shared_gpus:
        selector = SharedGpus.locate(config.replica).node
        return [node for node in nodes if selector.items() <= node["Labels"].items()]
    with_gpus = [n for n in nodes if n["Resources"].get("GPU") and config.engine.device != "cpu"]
    return with_gpus or [node for node in nodes if node["Resources"].get("CPU")]


def _get_result(ref: Any, deadline: float) -> Any:
    try:
        return ray.get(ref, timeout=max(0.0, deadline - time.monotonic()))
    except GetTimeoutError:
        ray.cancel(ref)
        return "has started no worker within --timeout; see its raylet.err", None
    except RayError as error:
        return "cannot start a worker: " + str(error).strip().rpartition("\n")[2].strip(), None


def _make_python_probe(python: str) -> Callable[[], tuple[str, None]]:
    def probe() -> tuple[str, None]:  # Nested, so that it is pickled by value.
        import subprocess

        if not os.access(python, os.X_OK):
            return f"has no {python}", None
        # Ray would retry a worker that lacks Ray forever.
        code = "import importlib.util as u, sys; sys.exit(3 * (not u.find_spec('ray')))"
        is_python = os.path.basename(python).startswith("python")
        lacks_ray = is_python and subprocess.call([python, "-c", code]) == 3
        return f"lacks ray in {python}" if lacks_ray else "", None

    return probe


def _make_probe(read: Callable[[], dict[str, Any]]) -> Callable[[], tuple[str, dict[str, Any]]]:
    modules = SERVICE_MODULES

    def probe() -> tuple[str, dict[str, Any]]:
        import sys
        from importlib.util import find_spec

        missing = ", ".join(name for name in modules if not find_spec(name))
        return missing and f"lacks {missing} in {sys.executable}", read()

    return probe
