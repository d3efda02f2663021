"""vLLM backend benchmark (`bench cluster --vllm`): the service's throughput against vLLM alone.

Both run the same checkpoint with the same vLLM arguments and threads, and they alternate in every
round. vLLM alone gets a round's sequences in one call, which is its best case. The service gets
them in calls of 16, as a trainer sends them. Every round has new token ids, so no cache helps.
The model is a random Llama.
"""

from __future__ import annotations

import asyncio
import os
import statistics
import time
from dataclasses import replace
from itertools import chain
from typing import Any

import torch

from cluster.config import ClusterConfig, ReplicaConfig
from cluster.engine.vllm.backend import build_options
from cluster.errors import ScoringFailed
from cluster.lab.bench.cluster import CallTemplate, Log
from cluster.lab.bench.load import closed_loop, make_actor_caller
from cluster.lab.bench.machine import describe_machine
from cluster.lab.bench.service import preset_checkpoint, service
from cluster.lab.bench.vllm_process import VllmProcess, start_vllm
from cluster.lab.bench.workloads import n_tokens
from cluster.types import Encoding

MAX_TOKENS = 2048
CACHE_GIB = 1


def bench_vllm_service(python: str, n_calls: int, rounds: int, log: Log = print) -> dict[str, Any]:
    """Measure the tokens/s of vLLM alone and of a service with `replica.backend: vllm`.

    Args:
        python: The interpreter of an environment with vLLM and this package.
        n_calls: The number of scoring calls per round.
    """
    with preset_checkpoint("cpu") as (base, threads):
        engine = replace(
            base, numerics="fast", max_tokens=MAX_TOKENS, prompt_cache_mib=1024 * CACHE_GIB
        )
        config = ClusterConfig(engine=engine, replica=ReplicaConfig(backend="vllm"))
        template = CallTemplate.from_config(engine, n_calls)
        actor = {"num_cpus": threads, "runtime_env": {"py_executable": os.path.abspath(python)}}
        variables = {"OMP_NUM_THREADS": str(threads), "VLLM_CPU_KVCACHE_SPACE": str(CACHE_GIB)}
        log("Starting vLLM and the service")
        with (
            start_vllm(python, engine.model, build_options(engine, MAX_TOKENS), variables) as alone,
            service(config, {"ray_actor_options": actor}) as client,
        ):
            _measure(alone, client, template.make_variant(0)[:1])
            rates = []
            for turn in range(1, rounds + 1):
                log(f"Round {turn}/{rounds}")
                rates.append(_measure(alone, client, template.make_variant(turn)))
    return {
        "bench": "cluster-vllm",
        "machine": describe_machine(torch.device("cpu")),
        "load_average": os.getloadavg()[0],
        "vllm": alone.version,
        "rounds": rates,
        "ratio": statistics.median(each["service"] / each["alone"] for each in rates),
    }


def _measure(alone: VllmProcess, client: Any, calls: list[list[Encoding]]) -> dict[str, float]:
    """Score `calls` with vLLM alone and then with the service, and return the tokens/s of each."""
    encodings = list(chain.from_iterable(calls))
    started = time.perf_counter()
    alone.score(encodings)
    alone_s = time.perf_counter() - started
    served = asyncio.run(closed_loop(make_actor_caller(client), calls, len(calls)))
    if served.errors:
        raise ScoringFailed(f"the service failed on {served.errors} sequences; see its log")
    return {"alone": n_tokens(encodings) / alone_s, "service": served.tokens / served.wall_s}
