"""Model family benchmark (`bench engine --shape`): published layer shapes with random weights.

It compares the engine with vLLM or with Transformers' layers, and a LoRA adapter with its base.
Each round has new chats, which all candidates score in one call with an empty prefix cache. Their
order is reversed after each round, and a ratio is the median of the rounds' ratios.

With one thread on a CPU, the clock is CPU time, which other processes disturb less. The engine's
one-time check of each padded size is not counted.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch

from cluster.config import EngineConfig
from cluster.data.results import rewards_of
from cluster.engine.device import resolve_device
from cluster.engine.engine import Engine
from cluster.lab.bench import checkpoint, shapes, workloads
from cluster.lab.bench.machine import describe_machine
from cluster.lab.bench.vllm_process import start_vllm
from cluster.types import Encoding

ENGINE = "engine"
ADAPTER = "adapter"
MODEL_LAYERS = "layers: model"
HALF_CHAT_TOKENS = 128
"""The mean length of a prompt, and of a response."""
FIRST_TEXT_ID = 10
"""Lower ids are left out of the chats, because one of them is the pad id."""
VLLM_MAX_TOKENS = 4096
VLLM_OPTIONS: dict[str, dict[str, Any]] = {
    "gemma3_text": {"hf_overrides": {"architectures": ["Gemma3ForCausalLM"]}},
    "qwen3_5_text": {"hf_overrides": {"architectures": ["Qwen3_5ForCausalLM"]}},
}
"""By model type, the language model that vLLM must convert, because it lacks the classifier."""


@dataclass(frozen=True, slots=True)
class FamilyOptions:
    """The options of `bench engine --shape`, which its help describes."""

    shape: str
    n_layers: int | None
    lora_rank: int | None
    n_responses: int
    names: Sequence[workloads.Workload]
    rounds: int
    vllm: str | None
    vllm_options: Sequence[Mapping[str, Any]]


@dataclass(frozen=True, slots=True)
class _Candidate:
    """An implementation under test.

    Attributes:
        about: How it computes, for the report.
        clock: Reads the seconds whose increase during `score` counts as its time.
    """

    about: str
    score: Callable[[Sequence[Encoding]], Sequence[float | None]]
    clear_cache: Callable[[], None]
    clock: Callable[[], float]


def bench_family(
    config: EngineConfig, options: FamilyOptions, report: Callable[[str], None]
) -> dict[str, Any]:
    """Time the candidates on each workload, and return a JSON-serializable dict.

    Args:
        config: The engine's settings. Its model is replaced.
        report: Receives progress messages.
    """
    model_config = shapes.build_config(options.shape, options.n_layers)
    device = resolve_device(config.device)
    uses_cpu_time = device.type == "cpu" and torch.get_num_threads() == 1
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        report("Saving a model with random weights")
        configs = _save_models(config, options, model_config, folder)
        engines = {name: Engine.load(each) for name, each in configs.items()}
        candidates = {name: _wrap_engine(each, uses_cpu_time) for name, each in engines.items()}
        dtype = engines[ENGINE].info.compute_dtype
        for given in (options.vllm_options or [{}]) if options.vllm else ():
            name = f"vLLM {json.dumps(given)}" if given else "vLLM"
            report(f"Starting {name}")
            arguments = {**_select_vllm_options(model_config, dtype), **given}
            candidates[name] = _start_vllm(
                stack, str(options.vllm), configs[ENGINE].model, arguments, uses_cpu_time
            )
        results = {name: _measure(candidates, name, options, report) for name in options.names}
    return {
        "bench": "family",
        "shape": options.shape,
        "layers": model_config.num_hidden_layers,
        "lora_rank": options.lora_rank,
        "machine": describe_machine(device),
        "compute_dtype": dtype,
        "clock": "CPU second" if uses_cpu_time else "second",
        "candidates": {name: each.about for name, each in candidates.items()},
        "workloads": results,
    }


def _save_models(
    config: EngineConfig, options: FamilyOptions, model_config: Any, folder: Path
) -> dict[str, EngineConfig]:
    """Save the model and its adapter in `folder`, and return the config of each engine to time."""
    module = shapes.save_model(model_config, folder / "base")
    configs = {ENGINE: replace(config, model=str(folder / "base"))}
    if options.lora_rank:
        shapes.save_adapter(module, options.lora_rank, folder / "adapter")
        configs[ADAPTER] = replace(config, model=str(folder / "adapter"))
    elif not options.vllm:
        configs[MODEL_LAYERS] = replace(configs[ENGINE], layers="model")
    return configs


def _wrap_engine(engine: Engine, uses_cpu_time: bool) -> _Candidate:
    """Return a candidate whose clock stands still while the engine checks a new padded size."""
    clock = time.process_time if uses_cpu_time else time.perf_counter
    probing_s = 0.0
    probe: Any = engine.model.row_probe
    if probe is not None:
        check_size = probe.matches_anchor

        def time_check(n_rows: int) -> bool:
            nonlocal probing_s
            started = clock()
            passed: bool = check_size(n_rows)
            probing_s += clock() - started
            return passed

        probe.matches_anchor = time_check
    return _Candidate(
        "; ".join([engine.info.execution_plan, *engine.info.fallbacks]),
        lambda chats: rewards_of(engine.score(chats)),
        engine.prefix_cache.clear,
        lambda: clock() - probing_s,
    )


def _select_vllm_options(model_config: Any, dtype: str) -> dict[str, Any]:
    options = {"dtype": dtype, "max_model_len": VLLM_MAX_TOKENS}
    if model_config.model_type != "qwen3_5_text":  # Its state determines the size of a block.
        options["block_size"] = 32
    return options | VLLM_OPTIONS.get(model_config.model_type, {})


def _start_vllm(
    stack: ExitStack, python: str, model: str, arguments: Mapping[str, Any], uses_cpu_time: bool
) -> _Candidate:
    """Start vLLM with as many threads as the engine has. It runs until `stack` is closed."""
    variables = {
        "OMP_NUM_THREADS": str(torch.get_num_threads()),
        "VLLM_CPU_OMP_THREADS_BIND": "nobind",
    }
    process = stack.enter_context(start_vllm(python, model, arguments, variables))
    return _Candidate(
        f"{process.version}, {arguments['dtype']}",
        process.score,
        process.clear_cache,
        (lambda: process.cpu_s) if uses_cpu_time else time.perf_counter,
    )


def _draw_chats(workload: workloads.Workload, n_chats: int, seed: int) -> list[Encoding]:
    """Return chats of random tokens. In the workload `grouped`, they share their first half."""
    rng = np.random.default_rng(seed)

    def draw_half() -> np.ndarray:
        length = round(HALF_CHAT_TOKENS * rng.uniform(0.75, 1.25))
        return rng.integers(FIRST_TEXT_ID, shapes.VOCAB_SIZE, length, dtype=np.int32)

    shared = draw_half()
    prompts = [shared if workload == "grouped" else draw_half() for _ in range(n_chats)]
    return [Encoding(np.concatenate([prompt, draw_half()])) for prompt in prompts]


def _measure(
    candidates: Mapping[str, _Candidate],
    workload: workloads.Workload,
    options: FamilyOptions,
    report: Callable[[str], None],
) -> dict[str, Any]:
    """Return the rates and comparisons of one workload. A round of warm-up comes first."""
    rates: dict[str, list[float]] = {name: [] for name in candidates}
    rewards: dict[str, list[Any]] = {name: [] for name in candidates}
    order = list(candidates)
    for number in range(options.rounds + 1):
        report(f"{workload}: " + (f"round {number} of {options.rounds}" if number else "warm-up"))
        chats = _draw_chats(workload, options.n_responses, seed=number)
        for name in order:
            candidate = candidates[name]
            candidate.clear_cache()
            time.sleep(checkpoint.COOLDOWN_S)
            started = candidate.clock()
            rewards[name] += candidate.score(chats)
            seconds = candidate.clock() - started
            if number:
                rates[name].append(workloads.n_tokens(chats) / seconds)
        order.reverse()
    return {
        "sequences": options.n_responses,
        "rounds": rates,
        "tokens_per_s": {name: median(each) for name, each in rates.items()},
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
