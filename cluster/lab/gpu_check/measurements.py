"""The measurements of `gpu-check`: agreement, batch invariance, memory and speed."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from transformers import AutoConfig, AutoModelForSequenceClassification

from cluster.config import EngineConfig
from cluster.engine.batch.budget import resolve_forward_tokens
from cluster.engine.batch.packing import pack
from cluster.engine.device.selection import compute_dtype, configure_cublas
from cluster.engine.engine import Engine
from cluster.engine.forward.llama_layers import build_fused_layers
from cluster.engine.invariance import candidate_sizes, find_invariant_sizes, list_linear_layers
from cluster.engine.parity import verify
from cluster.errors import RewardError
from cluster.lab.bench import workloads
from cluster.lab.bench.engine import bench_engine
from cluster.lab.bench.engine_candidates import ONE_BY_ONE
from cluster.lab.bench.machine import matmul_peak
from cluster.lab.bench.models import Preset
from cluster.types import Encoding

GIB = 2**30
CHAT_TOKENS = 300
TURN_TOKENS = 75
SYSTEM_TOKENS = 4000
TIMING_S = 2.0
"""The seconds for which each timing is repeated."""
N_PROMPTS = {"cuda": 16, "cpu": 2}
"""The number of prompts in the timed workload. Each has 8 responses."""
LAYER_SHAPES = {
    "Llama-3-8B": ("llama", 4096, 14_336, 32, 8),
    "Qwen2-7B, with biases": ("qwen2", 3584, 18_944, 28, 4),
}
"""The layer shapes whose matmuls are checked for batch invariance: model type, hidden size,
intermediate size, query heads and key/value heads."""


@dataclass(frozen=True, slots=True)
class MemoryUse:
    """The GPU memory of one engine configuration, in GiB.

    Attributes:
        loaded: The memory in use after loading, which is mostly the weights.
        spare: The memory that torch has reserved but does not use after loading.
        cache: The size of the prefix cache.
        peak: The most memory that torch reserved while it scored the timed workload.
    """

    loaded: float
    spare: float
    cache: float
    peak: float


@dataclass(frozen=True, slots=True)
class EngineResult:
    """The correctness and speed results of one engine configuration.

    Attributes:
        verified: The result of the comparison with plain Transformers.
        is_invariant: The outcome of `check_invariance`, or None outside `invariant` numerics.
        peak_share: The useful FLOP/s, with shared prefixes counted once, as a share of the
            measured matmul peak.
        chat_s: The latency of a single conversation of `CHAT_TOKENS`.
        memory: The memory figures, or None on a CPU.
    """

    execution_plan: str
    fallbacks: tuple[str, ...]
    verified: str
    is_invariant: bool | None
    passed: bool
    tokens_per_s: float
    peak_share: float
    chat_s: float
    memory: MemoryUse | None


def measure(config: EngineConfig) -> EngineResult:
    """Verify `config`, check its batch invariance, and time rollouts and a single conversation."""
    configure_cublas(config)  # This must precede the first matmul of the Transformers reference.
    verified, passed = _verify(config)
    engine = Engine.load(config)
    module = engine.model.module
    device = engine.model.device
    after_load = _read_gpu_gib(device)
    rollouts = select_fitting(
        workloads.grouped(engine.info.vocab_size, N_PROMPTS[device.type]), engine.info.max_tokens
    )
    seconds = time_engine(engine, rollouts)
    chat_s = time_engine(engine, workloads.uniform(engine.info.vocab_size, 1, CHAT_TOKENS, seed=0))
    memory = None
    if device.type == "cuda":
        cache = engine.prompt_stats.max_bytes / GIB
        memory = MemoryUse(*after_load, cache, torch.cuda.max_memory_reserved(device) / GIB)
    n_weights = sum(m.in_features * m.out_features for m in list_linear_layers(module.base_model))
    flops = 2.0 * n_weights * pack(rollouts, "fast").n_unique_tokens
    peak = matmul_peak(device, getattr(torch, engine.info.compute_dtype))
    is_invariant = check_invariance(engine) if config.numerics == "invariant" else None
    return EngineResult(
        engine.info.execution_plan,
        engine.info.fallbacks,
        verified,
        is_invariant,
        passed and is_invariant is not False,
        workloads.n_tokens(rollouts) / seconds,
        flops / seconds / peak,
        chat_s,
        memory,
    )


def select_fitting(encodings: Sequence[Encoding], max_tokens: int) -> list[Encoding]:
    return [encoding for encoding in encodings if encoding.n_tokens <= max_tokens]


def _read_gpu_gib(device: torch.device) -> tuple[float, float]:
    """Return the memory that torch uses and that it keeps spare, and reset the peak counters."""
    if device.type != "cuda":
        return 0.0, 0.0
    torch.cuda.reset_peak_memory_stats(device)
    used = torch.cuda.memory_allocated(device)
    return used / GIB, (torch.cuda.memory_reserved(device) - used) / GIB


def _verify(config: EngineConfig) -> tuple[str, bool]:
    report = verify(config)
    if not report.passed:
        return f"NO: {'; '.join(report.findings)}", False
    if report.quantized is not None:
        return f"yes, within {report.quantized.share:.0%} of the rewards' std (RMS)", True
    ulps = report.max_difference / report.ulp
    return f"yes, within {ulps:.2g} ulp (limit {report.bound_ulp:g})", True


def check_invariance(engine: Engine) -> bool:
    """Return whether rewards are bitwise equal however the conversations are batched.

    Scoring each conversation alone is compared with one batch with shared prefixes, with prefix
    cache hits, and with matmuls that are split into pieces. The conversations are the turns of two
    episodes under one system prompt.
    """
    rng = np.random.default_rng(0)
    vocab_size = engine.info.vocab_size
    n_system = max(1, min(SYSTEM_TOKENS, engine.info.max_tokens - 3 * TURN_TOKENS))
    system = rng.integers(0, vocab_size - 1, n_system, dtype=np.int32)
    chats = [
        Encoding(np.concatenate([system, episode.input_ids[: n_turns * TURN_TOKENS]]))
        for episode in workloads.uniform(vocab_size, 2, 3 * TURN_TOKENS, seed=1)
        for n_turns in (1, 2, 3)
    ]

    def score_uncached(encodings: Sequence[Encoding]) -> list[float]:
        engine.prefix_cache.forget()
        return score(engine, encodings)

    expected = [score_uncached([chat])[0] for chat in chats]
    results = [score_uncached(chats), score(engine, chats)]
    sizes = engine.model.row_sizes
    # The conversations now exceed the largest matmul.
    engine.model.row_sizes = tuple(size for size in sizes if size <= 512) or sizes[:1]
    try:
        with engine.model.without_graphs():
            results.append(score_uncached(chats))
    finally:
        engine.model.row_sizes = sizes
    return all(rewards == expected for rewards in results)


def score(engine: Engine, encodings: Sequence[Encoding]) -> list[float]:
    rewards = []
    for result in engine.score(encodings):
        if isinstance(result, RewardError):
            raise result
        rewards.append(result.reward)
    return rewards


def time_engine(engine: Engine, encodings: Sequence[Encoding]) -> float:
    return measure_median_s(lambda: score(engine, encodings), engine.prefix_cache.forget)


def measure_median_s(run: Callable[[], object], clear_cache: Callable[[], None]) -> float:
    """Return the median time of `run` with an empty prefix cache, after one warm-up."""
    run()
    rounds: list[float] = []
    while sum(rounds) < TIMING_S:
        clear_cache()
        started = time.perf_counter()
        run()
        rounds.append(time.perf_counter() - started)
    return statistics.median(rounds)


def compare_with_transformers(
    preset: Preset, device: str, workload: workloads.Workload
) -> list[str]:
    """Run one short round of `bench engine` on `workload`, and return Markdown table rows."""
    result = bench_engine(
        preset,
        torch.device(device),
        rounds=1,
        time_limit_s=TIMING_S,
        only=(ONE_BY_ONE, "batches of 8", "engine"),
        report=lambda _: None,
        names=(workload,),
    )
    return [
        f"| {workload} | {row['contender']} | {row['tokens_per_s']:,.0f} | {row['ratios'][0]:.2f} "
        f"| {min(row['fraction_of_peak'].values()):.0%} |"
        for row in result["rows"]
    ]


def check_matmul_sizes(device: str) -> list[str]:
    """Find each layer shape's batch-invariant matmul sizes, and return Markdown table rows.

    Each check uses one layer with random weights. On a CPU, the layer is 32 times narrower.
    """
    config = EngineConfig()
    on = torch.device(device)
    configure_cublas(config)
    budget = resolve_forward_tokens(config, on)
    narrower = 32 if device == "cpu" else 1
    tried = candidate_sizes(device, budget)
    lines = []
    auto: Any = AutoModelForSequenceClassification
    for name, (kind, width, inner, n_heads, n_kv) in LAYER_SHAPES.items():
        shape = AutoConfig.for_model(
            kind,
            vocab_size=256,
            hidden_size=width // narrower,
            intermediate_size=inner // narrower,
            num_hidden_layers=1,
            num_attention_heads=n_heads,
            num_key_value_heads=n_kv,
        )
        with on:
            module = auto.from_config(shape, dtype=compute_dtype(config, on))
        for parameter in module.parameters():  # Biases are initialized to zero.
            parameter.data.normal_(0, 0.02)
        fused = build_fused_layers(module, "torch")
        sizes = find_invariant_sizes(module, budget, fused.list_matmuls() if fused else None)
        rejected = ", ".join(str(size) for size in tried if size not in sizes)
        lines.append(f"| {name} | {len(sizes)} | {rejected or 'none'} |")
    return lines
