"""Checkpoint benchmark (`bench engine --model`): the engine against vLLM on real weights and text.

Both get the same token ids, in one call per workload, and compute in the same dtype. The engine and
vLLM configurations take turns within each round, and each starts with an empty prefix cache.
Throughput ratios are computed per round, so that drift in the machine's speed cancels out.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from transformers import AutoConfig, AutoModelForSequenceClassification, AutoTokenizer

from cluster.checkpoint import ENDING_KEY, locate
from cluster.config import EngineConfig
from cluster.data.results import rewards_of
from cluster.engine.batch.packing import pack
from cluster.engine.engine import Engine
from cluster.errors import ConfigError
from cluster.lab.bench.machine import describe_machine
from cluster.lab.bench.text_workloads import EACH_TURN, LAST_TURN, build_workloads, read_exchanges
from cluster.lab.bench.vllm_process import start_vllm
from cluster.types import Encoding

INVARIANT, FAST = "invariant", "fast"
"""The two numerics modes in which the engine is measured: batch-invariant, and fast. They also
serve as labels in the results."""
COOLDOWN_S = 0.3
"""The pause before each measurement, in seconds. OpenMP threads keep spinning after their work,
which would slow the next measurement."""


@dataclass(frozen=True, slots=True)
class CheckpointCandidate:
    """One configuration to benchmark, of either this project's engine or vLLM.

    `score` returns the rewards of tokenized chats, and `clear_cache` empties the prefix cache.
    """

    score: Callable[[Sequence[Encoding]], Sequence[float | None]]
    clear_cache: Callable[[], None]


def bench_checkpoint(
    config: EngineConfig,
    texts: Path | None,
    rounds: int,
    report: Callable[[str], None],
    vllm: str | None = None,
    vllm_options: Sequence[Mapping[str, Any]] = (),
) -> dict[str, Any]:
    """Measure the engine and vLLM on each text workload, and return a JSON-serializable dict.

    Args:
        texts: An HH-RLHF file, or None to take the text from Python's language reference.
        report: Receives progress messages.
        vllm: A Python interpreter in which vLLM is installed, or None to skip vLLM.
        vllm_options: The `vllm.LLM` arguments of each vLLM configuration to measure. Ratios use the
            fastest configuration.
    """
    conversations = build_workloads(read_exchanges(texts))
    with ExitStack() as stack:
        checkpoint = stack.enter_context(_with_reward_head(config.model, report))
        engine = Engine.load(replace(config, model=checkpoint))
        fast = Engine.load(replace(config, model=checkpoint, numerics="fast"))
        candidates = {INVARIANT: _wrap_engine(engine), FAST: _wrap_engine(fast)}
        workloads = {name: list(map(engine.encoder.encode, c)) for name, c in conversations.items()}
        longest = max(e.n_tokens for workload in workloads.values() for e in workload)
        shared = {"dtype": engine.info.compute_dtype, "max_model_len": longest + 1}
        for options in (vllm_options or [{}]) if vllm else ():
            report(f"Starting vLLM with {json.dumps(options)}")
            process = stack.enter_context(start_vllm(str(vllm), checkpoint, {**shared, **options}))
            name = f"vLLM {process.version}, {json.dumps(options)}"
            candidates[name] = CheckpointCandidate(process.score, process.clear_cache)
        seconds, rewards = _measure(candidates, workloads, rounds, report)
    return {
        "bench": "checkpoint",
        "model": config.model,
        "machine": describe_machine(engine.model.device),
        "compute_dtype": engine.info.compute_dtype,
        "execution_plan": engine.info.execution_plan,
        "check_s": engine.check_s,
        "workloads": {
            name: _summarize(workload, seconds[name], rewards[name])
            for name, workload in workloads.items()
        },
        "all_turns_cost": _divide_medians(
            seconds[EACH_TURN][INVARIANT], seconds[LAST_TURN][INVARIANT]
        ),
    }


@contextmanager
def _with_reward_head(model: str, report: Callable[[str], None]) -> Iterator[str]:
    """Yield the folder or Hub name of a version of `model` that has a reward head.

    A causal LM has none, so it is copied to a temporary folder and given a random head.
    """
    model = str(locate(model))
    try:
        architectures = AutoConfig.from_pretrained(model).architectures or [""]
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"cannot load the config of --model {model}: {error}; pass the folder or Hub name of a "
            "Transformers checkpoint"
        ) from error
    if not architectures[0].endswith("ForCausalLM"):
        yield model
        return
    report(f"{model} has no reward head; adding a random head, which does not affect speed.")
    with TemporaryDirectory() as folder, torch.random.fork_rng([]):
        torch.manual_seed(0)
        classifier: Any = AutoModelForSequenceClassification
        tokenizer: Any = AutoTokenizer.from_pretrained(model)
        module = classifier.from_pretrained(model, num_labels=1, pad_token_id=None)
        module.config.update({ENDING_KEY: "template"})  # Otherwise its pad token would be open.
        module.save_pretrained(folder)
        tokenizer.save_pretrained(folder)
        yield folder


def _wrap_engine(engine: Engine) -> CheckpointCandidate:
    return CheckpointCandidate(
        lambda batch: rewards_of(engine.score(batch)), engine.prefix_cache.clear
    )


Measurements = dict[str, dict[str, list[Any]]]
"""Timings or rewards, indexed by workload name and then by the engine or vLLM configuration."""


def _measure(
    candidates: Mapping[str, CheckpointCandidate],
    workloads: Mapping[str, list[Encoding]],
    rounds: int,
    report: Callable[[str], None],
) -> tuple[Measurements, Measurements]:
    """Time each of `candidates` on every workload, `rounds` times after one warm-up round.

    A candidate is one configuration of this project's engine or of vLLM.

    Returns:
        The seconds of each round, and the rewards of the last round.
    """
    seconds: Measurements = {name: {label: [] for label in candidates} for name in workloads}
    rewards: Measurements = {name: {} for name in workloads}
    order = list(candidates)
    for number in range(rounds + 1):
        report(f"Round {number} of {rounds}" if number else "Warming up")
        for name, workload in workloads.items():
            for label in order:
                candidates[label].clear_cache()
                time.sleep(COOLDOWN_S)
                started = time.perf_counter()
                rewards[name][label] = list(candidates[label].score(workload))
                seconds[name][label] += [time.perf_counter() - started] if number else []
        order.reverse()
    return seconds, rewards


def _summarize(
    workload: list[Encoding], seconds: dict[str, list[float]], rewards: dict[str, list[float]]
) -> dict[str, Any]:
    n_tokens = sum(encoding.n_tokens for encoding in workload)
    summary = {
        "sequences": len(workload),
        "tokens": n_tokens,
        "unique_tokens": pack(workload, min_shared_tokens=1).n_unique_tokens,
        "seconds": seconds,
        "tokens_per_s": {label: n_tokens / median(times) for label, times in seconds.items()},
        "against_fast": _divide_medians(seconds[FAST], seconds[INVARIANT]),
    }
    if baselines := seconds.keys() - {INVARIANT, FAST}:
        best = min(baselines, key=lambda label: median(seconds[label]))
        difference = np.abs(np.subtract(rewards[best], rewards[INVARIANT])).max()
        summary["against_vllm"] = _divide_medians(seconds[best], seconds[INVARIANT])
        summary["largest_difference"] = float(difference)
    return summary


def _divide_medians(numerators: Sequence[float], denominators: Sequence[float]) -> float:
    return median(numerators) / median(denominators)
