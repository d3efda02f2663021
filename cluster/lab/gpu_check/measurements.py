"""The measurements of `gpu-check`: agreement, batch invariance, memory and speed."""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from transformers import AutoConfig, AutoModelForSequenceClassification

from cluster.config import EngineConfig
from cluster.data.results import rewards_of, valid_items
from cluster.engine.batch.budget import resolve_forward_tokens
from cluster.engine.batch.packing import pack
from cluster.engine.device.selection import compute_dtype, configure_cublas
from cluster.engine.engine import Engine
from cluster.engine.forward.llama_layers import LlamaLayers
from cluster.engine.forward.packed import PackedForward
from cluster.engine.invariance import candidate_sizes, find_invariant_sizes, list_linear_layers
from cluster.engine.parity import QUANTIZED_SHARE, compute_ulp, get_bound_ulp, verify
from cluster.engine.startup.batching_choice import limit_row_sizes
from cluster.engine.verify.parity_chats import CHATS
from cluster.errors import RewardError
from cluster.lab.bench import workloads
from cluster.lab.bench.engine import bench_engine
from cluster.lab.bench.engine_candidates import ONE_BY_ONE
from cluster.lab.bench.machine import matmul_peak
from cluster.lab.bench.models import Preset
from cluster.lab.bench.plans import build_alternatives
from cluster.types import Encoding, Score

GIB = 2**30
CHAT_TOKENS = 300
TURN_TOKENS = 75
SYSTEM_TOKENS = 4000
TIMING_S = 2.0
"""The seconds for which each timing is repeated."""
RANDOM_8B = "8B, random"
RANDOM_8B_SHARE = 1.0
"""Replaces `QUANTIZED_SHARE` for that model, whose 32 random layers amplify rounding. In plain
Transformers, rounding to FP8 moved the rewards of 20 such models of width 256 by 36% to 81% of
their standard deviation. This finds only gross faults: unrelated rewards differ by about 141%."""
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
class PlanResult:
    """The correctness and speed results of one plan.

    Attributes:
        change: How the plan differs from the one that start-up has selected, or "".
        verified: The result of the comparison with plain Transformers. Another plan is compared
            with the selected one.
        is_invariant: The outcome of `check_invariance`, or None outside `invariant` numerics.
        peak_share: The useful FLOP/s, with shared prefixes counted once, as a share of the
            measured matmul peak.
        chat_s: The latency of a single conversation of `CHAT_TOKENS`.
    """

    change: str
    execution_plan: str
    fallbacks: tuple[str, ...]
    verified: str
    is_invariant: bool | None
    passed: bool
    tokens_per_s: float
    peak_share: float
    chat_s: float


@dataclass(frozen=True, slots=True)
class LoadResult:
    """The results of one load.

    Attributes:
        plans: The selected plan, and any others on the same weights.
        check_s: The seconds of each self-check.
        memory: The memory figures of the selected plan, or None on a CPU.
    """

    plans: list[PlanResult]
    check_s: Mapping[str, float]
    memory: MemoryUse | None


def measure(name: str, config: EngineConfig, compares_plans: bool = False) -> LoadResult:
    """Verify `config`, check its batch invariance, and time rollouts and a single conversation."""
    configure_cublas(config)  # This must precede the first matmul of the Transformers reference.
    verdict = _verify(config, RANDOM_8B_SHARE if name == RANDOM_8B else QUANTIZED_SHARE)
    engine = Engine.load(config)
    device = engine.model.device
    after_load = _read_gpu_gib(device)
    plans = [_measure_plan("", engine, *verdict)]
    memory = None
    if device.type == "cuda":
        cache = engine.prompt_stats.max_bytes / GIB
        memory = MemoryUse(*after_load, cache, torch.cuda.max_memory_reserved(device) / GIB)
    for change, other in build_alternatives(engine) if compares_plans else ():
        plans.append(_measure_plan(change, other, *_compare_plans(other, engine)))
    return LoadResult(plans, engine.check_s, memory)


def _measure_plan(change: str, engine: Engine, verified: str, is_right: bool) -> PlanResult:
    info = engine.info
    device = engine.model.device
    grouped = workloads.grouped(info.vocab_size, N_PROMPTS[device.type])
    rollouts = select_fitting(grouped, info.max_tokens)
    seconds = time_engine(engine, rollouts)
    chat_s = time_engine(engine, workloads.uniform(info.vocab_size, 1, CHAT_TOKENS, seed=0))
    layers = list_linear_layers(engine.model.module.base_model)
    n_weights = sum(layer.in_features * layer.out_features for layer in layers)
    flops = 2.0 * n_weights * pack(rollouts, "fast").n_unique_tokens
    peak = matmul_peak(device, getattr(torch, info.compute_dtype))
    is_invariant = check_invariance(engine) if info.numerics == "invariant" else None
    return PlanResult(
        change,
        info.execution_plan,
        info.fallbacks,
        verified,
        is_invariant,
        is_right and is_invariant is not False,
        workloads.n_tokens(rollouts) / seconds,
        flops / seconds / peak,
        chat_s,
    )


def _compare_plans(other: Engine, selected: Engine) -> tuple[str, bool]:
    """Compare the rewards of `verify`'s chats. Each plan may err as much as that allows."""
    encodings = valid_items(selected.encoder.encode_all([chat for _, chat in CHATS]))
    pairs = zip(other.score(encodings), selected.score(encodings), strict=True)
    # A custom head may find nothing to read in a chat.
    scored = [(ours, theirs) for ours, theirs in pairs if isinstance(theirs, Score)]
    rewards, expected = (np.array(rewards_of(each), float) for each in zip(*scored, strict=True))
    ulp = compute_ulp(float(np.abs(expected).max()), selected.info.dtype)
    ulps = float(np.abs(rewards - expected).max()) / ulp
    limit = 2 * get_bound_ulp(selected.info)
    passed = ulps <= limit
    answer = "yes" if passed else "NO"
    return f"{answer}, within {ulps:.2g} ulp of the selected plan (limit {limit:g})", passed


def select_fitting(encodings: Sequence[Encoding], max_tokens: int) -> list[Encoding]:
    return [encoding for encoding in encodings if encoding.n_tokens <= max_tokens]


def _read_gpu_gib(device: torch.device) -> tuple[float, float]:
    """Return the memory that torch uses and that it keeps spare, and reset the peak counters."""
    if device.type != "cuda":
        return 0.0, 0.0
    torch.cuda.reset_peak_memory_stats(device)
    used = torch.cuda.memory_allocated(device)
    return used / GIB, (torch.cuda.memory_reserved(device) - used) / GIB


def _verify(config: EngineConfig, max_share: float) -> tuple[str, bool]:
    """Run `verify`, with `max_share` as its limit for quantization."""
    report = verify(config)
    cost = report.quantized
    if cost is not None and cost.share <= max_share:
        report = replace(report, quantized=None)
    if not report.passed:
        return f"NO: {'; '.join(report.findings)}", False
    if cost is not None:
        return f"yes, within {cost.share:.0%} of the rewards' std (limit {max_share:.0%})", True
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
    forward = engine.forward
    if isinstance(forward, PackedForward) and forward.plan.row_sizes:
        # The conversations now exceed the largest matmul.
        engine.forward = limit_row_sizes(forward, max(512, forward.plan.row_sizes[0]))
    try:
        results.append(score_uncached(chats))
    finally:
        engine.forward = forward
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
        sizes = find_invariant_sizes(module, budget, LlamaLayers(module, "torch").list_matmuls())
        rejected = ", ".join(str(size) for size in tried if size not in sizes)
        lines.append(f"| {name} | {len(sizes)} | {rejected or 'none'} |")
    return lines
