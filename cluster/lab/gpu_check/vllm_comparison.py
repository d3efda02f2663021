"""The engine and vLLM on the same checkpoint and token ids.

They run one after the other, each in its own process, because vLLM takes most of the GPU's memory.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial

import numpy as np

from cluster.config import EngineConfig
from cluster.engine.checkpoint import resolve_model_folder
from cluster.engine.device import compute_dtype, resolve_device
from cluster.engine.engine import Engine
from cluster.lab.bench import workloads
from cluster.lab.bench.vllm_process import start_vllm
from cluster.lab.gpu_check.measurements import (
    N_PROMPTS,
    measure_median_s,
    score,
    select_fitting,
    time_engine,
)
from cluster.types import Encoding

COLUMNS = (
    "workload",
    "engine tokens/s",
    "vLLM tokens/s",
    "engine / vLLM",
    "largest reward difference",
    "std of the rewards",
)
LONG_PROMPT_TOKENS = {"cuda": 7000, "cpu": 1000}
MAX_TOKENS = 8192


@dataclass(frozen=True, slots=True)
class Run:
    """The rewards of one workload, and the seconds that scoring it takes."""

    chats: list[Encoding]
    rewards: list[float]
    seconds: float


def run_engine(config: EngineConfig) -> dict[str, Run]:
    """Time the engine on each workload that fits the model's context."""
    engine = Engine.load(config)
    vocab_size = engine.info.vocab_size
    kind = engine.model.device.type
    loads = {
        "grouped": workloads.grouped(vocab_size, N_PROMPTS[kind]),
        "ungrouped": workloads.ungrouped(vocab_size, 8 * N_PROMPTS[kind]),
        "long prompt": workloads.long(vocab_size, LONG_PROMPT_TOKENS[kind]),
    }
    return {
        name: Run(chats, score(engine, chats), time_engine(engine, chats))
        for name, load in loads.items()
        if (chats := select_fitting(load, min(engine.info.max_tokens, MAX_TOKENS)))
    }


def run_vllm(python: str, config: EngineConfig, runs: Mapping[str, Run]) -> dict[str, Run]:
    """Time the vLLM of the interpreter `python` on the workloads of `runs`."""
    longest = max(chat.n_tokens for run in runs.values() for chat in run.chats)
    device = resolve_device(config.device)
    options = {
        "dtype": str(compute_dtype(config, device)).removeprefix("torch."),
        "max_model_len": longest,
        "enforce_eager": device.type == "cpu",  # Compiling for a CPU takes minutes.
    }
    with start_vllm(python, str(resolve_model_folder(config)), options) as vllm:
        return {
            name: Run(
                run.chats,
                vllm.score(run.chats),
                measure_median_s(partial(vllm.score, run.chats), vllm.clear_cache),
            )
            for name, run in runs.items()
        }


def format_rows(ours: Mapping[str, Run], theirs: Mapping[str, Run]) -> Iterator[str]:
    for name, run in ours.items():
        other = theirs[name]
        n_tokens = workloads.n_tokens(run.chats)
        difference = np.abs(np.subtract(run.rewards, other.rewards)).max()
        yield (
            f"| {name} | {n_tokens / run.seconds:,.0f} | {n_tokens / other.seconds:,.0f} "
            f"| {other.seconds / run.seconds:.2f} | {difference:.2g} | {np.std(run.rewards):.2g} |"
        )
