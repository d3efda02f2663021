"""Control plane benchmark (`bench cluster --fake-gpu N`): throughput with simulated GPUs.

Each replica sleeps for as long as an 8B model would take on an H200. One client sends calls of 64
sequences of 500 tokens.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch

from cluster.config import ClusterConfig, EngineConfig, FakeGpuConfig, ReplicaConfig
from cluster.lab.bench import workloads
from cluster.lab.bench.load import (
    LoadReport,
    ScoreFunction,
    closed_loop,
    make_actor_caller,
)
from cluster.lab.bench.machine import describe_machine
from cluster.lab.bench.service import service
from cluster.types import Encoding


def bench_control_plane(
    n_gpus: int,
    n_batchers: int = 1,
    speed: float = 1.0,
    seconds: float = 10.0,
    log: Callable[[str], None] = print,
) -> dict[str, Any]:
    """Measure the service's throughput with replicas that sleep instead of computing.

    Each replica sleeps for as long as an H200 would compute, so only the control plane (the client,
    the batchers and Ray's calls) uses the CPU. A scoring call has 64 sequences of 500 tokens. The
    load rises in steps, each with twice as many concurrent calls as the last. The key `best` of the
    result holds the step with the highest throughput.

    Args:
        n_gpus: The number of replicas.
        speed: The speed of a fake GPU relative to an H200. A few fast fake GPUs put the same load
            on the control plane as many real ones, but need fewer replica processes on this
            machine.
        seconds: The approximate duration of each load step.
    """
    engine = EngineConfig(model="tiny", device="cpu", token_budget=16384)
    h200 = FakeGpuConfig()
    gpu = replace(h200, flops=speed * h200.flops)
    config = ClusterConfig(engine=engine, replica=ReplicaConfig(backend="sleep", fake_gpu=gpu))
    max_sequences_per_s = n_gpus * gpu.flops / gpu.flops_per_token / 500
    options = {"num_replicas": n_gpus, "ray_actor_options": {"num_cpus": 0}}
    steps = []
    with service(config, options, n_batchers) as client:
        asyncio.run(closed_loop(make_actor_caller(client), _make_fake_calls(4, 0), 4))
        for in_flight in (n for n in (1, 2, 4, 8, 16, 32, 64) if n <= max(4, 4 * n_gpus * speed)):
            log(
                f"Measuring {in_flight} calls in flight ({n_gpus} fake GPUs, {n_batchers} batchers)"
            )
            report = _run_sustained(make_actor_caller(client), in_flight, seconds)
            steps.append({"under_way": in_flight, **report.summary()})
    best = max(steps, key=lambda step: step["sequences_per_s"])
    return {
        "bench": "cluster-fake-gpu",
        "machine": describe_machine(torch.device("cpu")),
        "gpus": n_gpus,
        "speed": speed,
        "batchers": n_batchers,
        "gpu_floor_sequences_per_s": max_sequences_per_s,
        "steps": steps,
        "best": best,
    }


def _run_sustained(call: ScoreFunction, in_flight: int, seconds: float) -> LoadReport:
    """Keep `in_flight` scoring calls running for about `seconds`, and return the measurements.

    A short trial first estimates how many calls fit into that time.
    """
    first = asyncio.run(closed_loop(call, _make_fake_calls(in_flight, in_flight), in_flight))
    n = max(2 * in_flight, min(2000, int(in_flight * seconds / first.wall_s)))
    return asyncio.run(closed_loop(call, _make_fake_calls(n, 1000 + in_flight), in_flight))


def _make_fake_calls(n: int, seed: int) -> list[list[Encoding]]:
    """Build the inputs of `n` scoring calls, each with 64 sequences of random token ids.

    The ids are valid for the built-in model.
    """
    return [workloads.uniform(500, 64, 500, seed * 10_000 + i) for i in range(n)]
