"""Times the engine and its baselines in turns, on the same chats.

Each round has new chats, which all candidates score in one call with an empty prefix cache. Their
order is reversed after each round, and a ratio is the median of the rounds' ratios.

With one thread on a CPU, the clock is CPU time, which other processes disturb less. The engine's
one-time check of each padded size is not counted.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from statistics import median
from typing import Any

import numpy as np
import torch

from cluster.data.results import rewards_of
from cluster.engine.engine import Engine
from cluster.engine.forward.packed import PackedForward
from cluster.engine.weights.memory import estimate_weight_bytes
from cluster.lab.bench import checkpoint, rl_steps, workloads
from cluster.lab.bench.machine import measure_gpu_s
from cluster.lab.bench.vllm_process import start_vllm
from cluster.types import Encoding

ENGINE = "engine"
ADAPTER = "adapter"
ONE_CHAT_ROUNDS = 10
"""A single chat gets this many times the rounds of a step."""
VLLM_SPARE_BYTES = 4 * 2**30
"""The GPU memory that vLLM gets beside its weights and its cache."""
MIN_VLLM_CACHE_BYTES = 2 * 2**30


@dataclass(frozen=True, slots=True)
class Candidate:
    """An implementation under test.

    Attributes:
        about: How it computes, for the report.
        clock: Reads the seconds whose increase during `score` counts as its time.
    """

    about: str
    score: Callable[[Sequence[Encoding]], Sequence[float | None]]
    clear_cache: Callable[[], None]
    clock: Callable[[], float]


def uses_cpu_time(device: torch.device) -> bool:
    return device.type == "cpu" and torch.get_num_threads() == 1


def wrap_engine(engine: Engine) -> Candidate:
    """Return a candidate whose clock stands still while the engine checks a new padded size."""
    clock = time.process_time if uses_cpu_time(engine.model.device) else time.perf_counter
    probing_s = 0.0
    forward = engine.forward
    probe: Any = forward.row_probe if isinstance(forward, PackedForward) else None
    if probe is not None:
        check_size = probe.matches_anchor

        def time_check(n_rows: int) -> bool:
            nonlocal probing_s
            started = clock()
            passed: bool = check_size(n_rows)
            probing_s += clock() - started
            return passed

        probe.matches_anchor = time_check
    return Candidate(
        "; ".join([engine.info.execution_plan, *engine.info.fallbacks]),
        lambda chats: rewards_of(engine.score(chats)),
        engine.prefix_cache.forget,
        lambda: clock() - probing_s,
    )


def count_vllm_cache_bytes(engine: Engine) -> int:
    """Return the cache that fits vLLM on the engine's GPU: the engine's own size, or less, or 0."""
    engine.prefix_cache.allocate()
    free = torch.cuda.mem_get_info(engine.model.device)[0]
    left = free - (estimate_weight_bytes(engine.config) or 0) - VLLM_SPARE_BYTES
    wanted = max(engine.prompt_stats.max_bytes, MIN_VLLM_CACHE_BYTES)
    return min(left, wanted) if left >= MIN_VLLM_CACHE_BYTES else 0


def start_vllm_beside(
    stack: ExitStack, python: str, engine: Engine, model: str, options: Mapping[str, Any]
) -> Candidate:
    """Start vLLM with the engine's device, dtype and threads. It runs until `stack` is closed."""
    device = engine.model.device
    arguments: dict[str, Any] = {"dtype": engine.info.compute_dtype}
    variables = {
        "OMP_NUM_THREADS": str(torch.get_num_threads()),
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    }
    if device.type == "cuda":
        arguments |= {
            "kv_cache_memory_bytes": count_vllm_cache_bytes(engine) or MIN_VLLM_CACHE_BYTES,
            "gpu_memory_utilization": 0.05,  # With the size above, it only has to be free.
            "max_num_batched_tokens": engine.config.token_budget,
            "max_num_seqs": min(1024, engine.config.token_budget),
        }
        # As by default, vLLM's scheduler gets a process of its own.
        variables |= {
            "VLLM_ENABLE_V1_MULTIPROCESSING": "1",
            "VLLM_WORKER_MULTIPROC_METHOD": "spawn",
        }
    arguments |= options
    process = stack.enter_context(start_vllm(python, model, arguments, variables))
    return Candidate(
        f"{process.version}, {arguments['dtype']}",
        process.score,
        process.clear_cache,
        lambda: process.cpu_s if uses_cpu_time(device) else process.scoring_s,
    )


def measure_in_turns(
    candidates: Mapping[str, Candidate],
    workload: str,
    draw: Callable[[int], list[Encoding]],
    rounds: int,
    device: torch.device,
    report: Callable[[str], None],
) -> dict[str, Any]:
    """Return the rates and comparisons of one workload. A round of warm-up comes first.

    Args:
        draw: Returns the chats for the number of a round.
    """
    rates: dict[str, list[float]] = {name: [] for name in candidates}
    rewards: dict[str, list[Any]] = {name: [] for name in candidates}
    order = list(candidates)
    rounds *= ONE_CHAT_ROUNDS if workload == rl_steps.ONE_CHAT else 1
    report(f"{workload}: a warm-up and {rounds} rounds")
    for number in range(rounds + 1):
        chats = draw(number)
        for name in order:
            candidate = candidates[name]
            candidate.clear_cache()
            time.sleep(checkpoint.COOLDOWN_S if device.type == "cpu" else 0)
            started = candidate.clock()
            rewards[name] += candidate.score(chats)
            seconds = candidate.clock() - started
            if number:
                rates[name].append(workloads.n_tokens(chats) / seconds)
        order.reverse()
    tokens_per_s = {name: median(each) for name, each in rates.items()}
    n_tokens = workloads.n_tokens(chats)
    busy_share = None
    if device.type == "cuda":
        candidates[ENGINE].clear_cache()
        gpu_s = measure_gpu_s(lambda: candidates[ENGINE].score(chats))
        busy_share = gpu_s * tokens_per_s[ENGINE] / n_tokens
    return {
        "sequences": len(chats),
        "tokens": n_tokens,
        "rounds": rates,
        "tokens_per_s": tokens_per_s,
        "busy_share": busy_share,
        "reward_std": float(np.std(rewards[ENGINE])),
        "comparisons": [_compare(name, rates, rewards) for name in candidates if name != ENGINE],
    }


def _compare(
    name: str, rates: Mapping[str, list[float]], rewards: Mapping[str, list[float]]
) -> dict[str, Any]:
    """Divide an adapter's speed by its base's, or the engine's by that of the baseline `name`."""
    subject, baseline = (ADAPTER, ENGINE) if name == ADAPTER else (ENGINE, name)
    ratios = np.divide(rates[subject], rates[baseline]).tolist()
    difference = float(np.abs(np.subtract(rewards[subject], rewards[baseline])).max())
    return {
        "subject": subject,
        "baseline": baseline,
        "ratio": median(ratios),
        "ratios": ratios,
        "largest_difference": None if name == ADAPTER else difference,
    }
