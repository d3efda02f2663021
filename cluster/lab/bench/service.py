"""A local service and a temporary checkpoint for a benchmark."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import ray
import torch

from cluster.config import ClusterConfig, EngineConfig
from cluster.cores import count_cores
from cluster.lab.bench.models import Preset, save
from cluster.launch.serve.local_cluster import local_service
from cluster.threads import has_thread_variable


@contextmanager
def service(
    config: ClusterConfig,
    replica_options: dict[str, Any],
    n_batchers: int = 1,
    http_port: int | None = None,
    runtime_env: Mapping[str, Any] | None = None,
) -> Iterator[Any]:
    """Start a local service, wait until it is ready, and yield its client actor.

    Args:
        replica_options: Options of the Replica deployment.
        http_port: The loopback port, or None to disable HTTP.
        runtime_env: The Ray runtime environment of every process.
    """
    with local_service(
        config,
        replica_options=replica_options,
        batcher_options={"num_replicas": n_batchers},
        http_port=http_port,
        runtime_env=runtime_env,
    ) as client:
        actor: Any = client
        ray.get(actor.ready.remote())
        yield actor


@contextmanager
def preset_checkpoint(preset: Preset) -> Iterator[tuple[EngineConfig, int]]:
    """Save a temporary random-weight Llama, and yield its engine config and a thread count.

    Each process that runs the model should use that many torch threads, which leaves one core for
    the service's other processes. This function sets the count for the calling process, unless
    the user has set it.
    """
    if not has_thread_variable():
        torch.set_num_threads(max(1, count_cores() - 1))
    threads = min(torch.get_num_threads(), count_cores())
    with tempfile.TemporaryDirectory() as folder:
        save(preset, Path(folder))
        yield EngineConfig(model=folder, device="cpu", token_budget=8192), threads
