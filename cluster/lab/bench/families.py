"""Model family benchmark (`bench engine --shape`): published layer shapes with random weights.

It compares the engine with vLLM or with its other plans, and a LoRA adapter with its base.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch

from cluster.config import EngineConfig
from cluster.engine.device.selection import resolve_device
from cluster.engine.engine import Engine
from cluster.lab.bench import rl_steps, shapes
from cluster.lab.bench.machine import describe_machine
from cluster.lab.bench.plans import build_alternatives
from cluster.lab.bench.turns import (
    ADAPTER,
    ENGINE,
    measure_in_turns,
    start_vllm_beside,
    uses_cpu_time,
    wrap_engine,
)
from cluster.types import Encoding

SMALL_WORKLOADS = ("grouped", "ungrouped")
"""The default workloads on a CPU. On a GPU, they are `rl_steps.STEPS`."""
HALF_CHAT_TOKENS = 128
"""The mean length of a prompt, and of a response."""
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
    names: Sequence[str]
    rounds: int
    vllm: str | None
    vllm_options: Sequence[Mapping[str, Any]]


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
    names = options.names or (SMALL_WORKLOADS if device.type == "cpu" else tuple(rl_steps.STEPS))
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory()))
        report("Saving a model with random weights")
        configs = _save_models(config, options, model_config, folder)
        engines = {name: Engine.load(each) for name, each in configs.items()}
        if not options.vllm and not options.lora_rank:
            engines |= build_alternatives(engines[ENGINE])
        candidates = {name: wrap_engine(each) for name, each in engines.items()}
        dtype = engines[ENGINE].info.compute_dtype
        for given in (options.vllm_options or [{}]) if options.vllm else ():
            name = f"vLLM {json.dumps(given)}" if given else "vLLM"
            report(f"Starting {name}")
            arguments = {**_select_vllm_options(model_config, names, device), **given}
            candidates[name] = start_vllm_beside(
                stack, str(options.vllm), engines[ENGINE], configs[ENGINE].model, arguments
            )
        results = {}
        for name in names:
            draw = partial(_draw_chats, name, options.n_responses)
            results[name] = measure_in_turns(candidates, name, draw, options.rounds, device, report)
    return {
        "bench": "family",
        "shape": options.shape,
        "layers": model_config.num_hidden_layers,
        "lora_rank": options.lora_rank,
        "machine": describe_machine(device),
        "compute_dtype": dtype,
        "clock": "CPU second" if uses_cpu_time(device) else "second",
        "candidates": {name: each.about for name, each in candidates.items()},
        "check_s": engines[ENGINE].check_s,
        "workloads": results,
    }


def _save_models(
    config: EngineConfig, options: FamilyOptions, model_config: Any, folder: Path
) -> dict[str, EngineConfig]:
    """Save the model and its adapter in `folder`, and return the config of each engine to time."""
    module = shapes.save_model(model_config, folder / "base", resolve_device(config.device))
    configs = {ENGINE: replace(config, model=str(folder / "base"))}
    if options.lora_rank:
        shapes.save_adapter(module, options.lora_rank, folder / "adapter")
        configs[ADAPTER] = replace(config, model=str(folder / "adapter"))
    return configs


def _select_vllm_options(
    model_config: Any, names: Sequence[str], device: torch.device
) -> dict[str, Any]:
    has_steps = not rl_steps.STEPS.keys().isdisjoint(names)
    options = {"max_model_len": rl_steps.MAX_TOKENS if has_steps else VLLM_MAX_TOKENS}
    # The state of Qwen3.5 determines the size of a block.
    if device.type == "cpu" and model_config.model_type != "qwen3_5_text":
        options["block_size"] = 32
    return options | VLLM_OPTIONS.get(model_config.model_type, {})


def _draw_chats(workload: str, n_chats: int, seed: int) -> list[Encoding]:
    """Return chats of random tokens. In the workload `grouped`, they share their first half."""
    if workload in rl_steps.STEPS:
        return rl_steps.draw_step(workload, shapes.VOCAB_SIZE, seed)
    rng = np.random.default_rng(seed)

    def draw_half() -> np.ndarray:
        length = round(HALF_CHAT_TOKENS * rng.uniform(0.75, 1.25))
        return rng.integers(rl_steps.FIRST_TEXT_ID, shapes.VOCAB_SIZE, length, dtype=np.int32)

    shared = draw_half()
    prompts = [shared if workload == "grouped" else draw_half() for _ in range(n_chats)]
    return [Encoding(np.concatenate([prompt, draw_half()])) for prompt in prompts]
