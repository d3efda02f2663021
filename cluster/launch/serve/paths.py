"""The files that a config names, and whether the service's processes find the command's."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import ray
from ray.exceptions import RayError
from ray.serve.schema import ServeApplicationSchema, ServeDeploySchema

from cluster.checkpoint import BUILT_IN_MODELS
from cluster.config import ClusterConfig
from cluster.launch.serve.serve_config import get_adapters, get_block, iter_reward_apps
from cluster.rewards.plan import needs_model
from cluster.runtime import ray_private
from cluster.runtime.names import REPLICA, REWARDS
from cluster.runtime.serve_calls import guard_serve_call

PROBE_TIMEOUT_S = 30.0
HUB_VARIABLES = ("HF_HOME", "HF_HUB_CACHE", "HF_HUB_OFFLINE", "HF_ENDPOINT", "HF_TOKEN")


def list_paths(app: ServeApplicationSchema, config: ClusterConfig) -> dict[str, list[str]]:
    """Return the settings' values that may be paths, by the deployment that reads them.

    A module is listed as its name and a colon.
    """
    engine = config.engine
    weights = get_block(app, REPLICA).get("user_config") or {}
    adapters = get_adapters(config, weights)
    model = [weights.get("model") or engine.model, *adapters.values()]
    model += [engine.head, engine.chat_template, engine.policy]
    sources = [each.call.rpartition(":")[0] for each in config.rewards.values() if each.call]
    functions = [source if source.endswith(".py") else f"{source}:" for source in sources]
    found = {REPLICA: model if needs_model(config) else [], REWARDS: [*functions, engine.policy]}
    return {
        name: [each for each in dict.fromkeys(values) if each and each not in BUILT_IN_MODELS]
        for name, values in found.items()
    }


def make_path_reader(paths: list[str], folder: str = "") -> Callable[..., dict[str, Any]]:
    """Return a function that says what `paths` mean in its process, which may lack this package.

    Its result has `host`, `variables`, and `files`: each path's absolute form and a digest, which
    is "" if it does not exist. Relative paths start at `folder`, where that exists.
    """
    variables = HUB_VARIABLES

    def read(*_: object) -> dict[str, Any]:  # Nested, so that it is pickled by value.
        import hashlib
        import json
        import socket
        import sys
        from pathlib import Path

        def list_tensor_starts(stream: Any) -> list[int]:
            with suppress(ValueError, TypeError, LookupError, AttributeError):
                header_size = int.from_bytes(stream.read(8), "little")
                header = json.loads(stream.read(min(header_size, 2**24)))
                header.pop("__metadata__", None)
                return [8 + header_size + each["data_offsets"][0] for each in header.values()]
            return []

        def sample(file: Path) -> bytes:
            size = file.stat().st_size
            part = 2**16
            with file.open("rb") as stream:  # Weights are too large to read.
                starts = list(range(0, size, max(part, size // 8)))
                if file.suffix == ".safetensors":  # Training may have changed only the head.
                    starts += list_tensor_starts(stream)
                digest = hashlib.sha256(b"%d" % size)
                for start in starts:
                    digest.update(os.pread(stream.fileno(), part, start))
            return digest.digest()

        def describe(name: str) -> tuple[str, str]:
            path = Path(base, os.path.expanduser(name))
            if name.endswith(":"):
                stems = [Path(root, *name[:-1].split(".")) for root in roots]
                sources = [f for s in stems for f in (s / "__init__.py", Path(f"{s}.py"))]
                path = next(filter(os.path.isfile, sources), path)
            with suppress(OSError, ValueError):
                inside = sorted(filter(Path.is_file, path.glob("[!.]*")))
                digest = hashlib.sha256()
                files = inside if path.is_dir() else [path]
                for file in files:
                    digest.update(sample(file))
                return os.path.abspath(path), digest.hexdigest()
            return os.path.abspath(path), ""

        base = folder if os.path.isdir(folder) else os.getcwd()
        roots = [base, *sys.path] if folder else sys.path
        return {
            "host": socket.gethostname(),
            "variables": [name for name in variables if os.environ.get(name)],
            "files": {name: describe(name) for name in paths},
        }

    return read


def compare_paths(here: dict[str, Any], there: dict[str, Any]) -> Iterator[str]:
    """Describe each of this process's files that another lacks, or has with other contents."""
    for name, (path, digest) in there["files"].items():
        own_path, own_digest = here["files"][name]
        if own_digest and digest != own_digest:
            found = f"means {path}, with other contents" if digest else "does not exist"
            yield f"{name.rstrip(':')!r} is {own_path} here, but on {there['host']} it {found}"


def list_path_warnings(schema: ServeDeploySchema) -> list[str]:
    """Return a warning for each path that means something else to the running service."""
    with guard_serve_call():
        details = ray_private.list_app_details()
    lines = list[str]()
    asked = {}
    for app, config in iter_reward_apps(schema):
        deployments = details.get(app.name, {}).get("deployments", {})
        for name, paths in list_paths(app, config).items():
            here = make_path_reader(paths, os.getcwd())()
            replicas = deployments.get(name, {}).get("replicas", ()) if paths else ()
            for each in {r["node_id"]: r for r in replicas if r["state"] == "RUNNING"}.values():
                actor = ray_private.find_serve_actor(each["actor_name"])
                if actor:
                    asked[ray_private.call_in_actor(actor, make_path_reader(paths))] = here
    ready, _ = ray.wait(list(asked), num_returns=len(asked) or 1, timeout=PROBE_TIMEOUT_S)
    for ref in ready:
        with suppress(RayError):
            here = asked[ref]
            there = ray.get(ref)
            lines += [
                f"WARNING: {difference}, so the service does not use this command's. Write an "
                "absolute path that all nodes share, or use `reward-cluster run`."
                for difference in compare_paths(here, there)
            ]
            missing = [name for name in here["variables"] if name not in there["variables"]]
            if missing:
                lines.append(
                    f"WARNING: the service lacks this command's {', '.join(missing)}; export "
                    "such variables before `ray start`, or use `reward-cluster run`."
                )
    return list(dict.fromkeys(lines))
