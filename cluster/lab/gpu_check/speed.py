"""The step of `gpu-check` that times RL steps and one chat, in turns with vLLM if there is one."""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from cluster.checkpoint import resolve_model_folder
from cluster.config import EngineConfig
from cluster.engine.engine import Engine
from cluster.lab.bench import rl_steps, turns
from cluster.types import Encoding

COLUMNS = (
    "workload",
    "engine ms",
    "engine tokens/s",
    "GPU busy",
    "vLLM tokens/s",
    "engine / vLLM",
    "largest reward difference",
    "std of the rewards",
)
ROUNDS = {"cuda": 3, "cpu": 1}
SHRINK = {"cuda": 1, "cpu": 16}
VLLM = "vLLM"


def measure_steps(config: EngineConfig, python: str | None) -> list[str]:
    """Return the Markdown rows of all workloads. `python` is an interpreter with vLLM."""
    engine = Engine.load(replace(config, gpu_memory_utilization=None))
    device = engine.model.device
    max_tokens = min(engine.info.max_tokens, rl_steps.MAX_TOKENS)
    candidates = {turns.ENGINE: turns.wrap_engine(engine)}
    notes = []

    def draw(name: str, seed: int) -> list[Encoding]:
        chats = rl_steps.draw_step(name, engine.info.vocab_size, seed, SHRINK[device.type])
        return [Encoding(chat.input_ids[: max_tokens - 1]) for chat in chats]

    with ExitStack() as stack:
        if python is None:
            notes = ["", "vLLM was not compared: it is not installed, and --vllm is not set."]
        elif device.type == "cuda" and not turns.count_vllm_cache_bytes(engine):
            notes = ["", "vLLM was not compared: it does not fit on the GPU beside the engine."]
        else:
            # Compiling for a CPU takes minutes.
            options = {"max_model_len": max_tokens, "enforce_eager": device.type == "cpu"}
            folder = str(resolve_model_folder(config))
            candidates[VLLM] = turns.start_vllm_beside(stack, python, engine, folder, options)
        rows = []
        for name in rl_steps.STEPS:
            result = turns.measure_in_turns(
                candidates, name, partial(draw, name), ROUNDS[device.type], device, lambda _: None
            )
            rows.append(_format_row(name, result))
    return rows + notes


def _format_row(name: str, result: dict[str, Any]) -> str:
    rates = result["tokens_per_s"]
    cells = [
        name,
        f"{1000 * result['tokens'] / rates[turns.ENGINE]:,.1f}",
        f"{rates[turns.ENGINE]:,.0f}",
        "" if result["busy_share"] is None else f"{result['busy_share']:.0%}",
    ]
    for each in result["comparisons"]:
        cells += [
            f"{rates[VLLM]:,.0f}",
            f"{each['ratio']:.2f}",
            f"{each['largest_difference']:.2g}",
        ]
        cells.append(f"{result['reward_std']:.2g}")
    cells += [""] * (len(COLUMNS) - len(cells))
    return f"| {' | '.join(cells)} |"
