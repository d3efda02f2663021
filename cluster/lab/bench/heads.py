"""Benchmark of the overhead of reward heads and LoRA adapters (`bench engine --heads --adapters`).

The configurations under test alternate in every round, on the same weights and conversations. Each
is compared with a simpler baseline configuration in the same round, and the median ratio over the
rounds is reported. Differences of one percent are thus measurable even if the machine's speed
drifts.

`reward-cluster bench engine --heads --adapters` scores 16 sequences with 10,163 tokens in total.
"""

from __future__ import annotations

import json
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import cycle
from pathlib import Path
from typing import Any

import numpy as np
import torch

from cluster.config import EngineConfig
from cluster.engine.engine import Engine
from cluster.lab.bench import workloads
from cluster.lab.bench.machine import describe_machine, synchronize
from cluster.lab.bench.models import Preset, build, save
from cluster.types import Encoding

ROUNDS = 12
N_PROMPTS = 4
N_RESPONSES = 4
N_STEPS = 8
STEP_TOKEN = "<|eot_id|>"
"""The token that marks the end of each reasoning step, for the head that scores every step."""
N_LABELS = 64


@dataclass(frozen=True)
class HeadCandidate:
    """One setup that the benchmark times: an engine and the conversations that it scores.

    Attributes:
        against: The name of the baseline setup to compare it with, or "" if there is none.
        seconds: The duration of each round.
    """

    name: str
    against: str
    engine: Engine
    chats: Sequence[Encoding]
    seconds: list[float] = field(default_factory=list)

    def measure(self, device: torch.device) -> None:
        """Time one round, starting with an empty prefix cache."""
        self.engine.prefix_cache.clear()
        started = time.perf_counter()
        self.engine.score(self.chats)
        synchronize(device)
        self.seconds.append(time.perf_counter() - started)


def bench_heads(
    preset: Preset,
    device: torch.device,
    rounds: int = ROUNDS,
    report: Callable[[str], None] = print,
    *,
    heads: bool = True,
    adapters: bool = True,
) -> dict[str, Any]:
    """Measure custom reward heads, adapters or both, and return a JSON-serializable dict."""
    vocab_size = build(preset, torch.device("cpu")).config.vocab_size
    chats = workloads.grouped(vocab_size, N_PROMPTS, N_RESPONSES)
    candidates: list[HeadCandidate] = []
    for enabled, load_candidates in (
        (heads, _load_head_candidates),
        (adapters, _load_adapter_candidates),
    ):
        for candidate in load_candidates(preset, device, chats) if enabled else ():
            report(f"Loaded the candidate {candidate.name!r}")
            candidate.measure(device)  # Warm up.
            candidate.seconds.clear()
            candidates.append(candidate)
    for turn in range(rounds):
        report(f"Round {turn + 1}/{rounds}")
        for candidate in candidates:
            candidate.measure(device)
    seconds = {each.name: each.seconds for each in candidates}
    n_tokens = workloads.n_tokens(chats)
    return {
        "bench": "heads",
        "preset": preset,
        "machine": describe_machine(device),
        "sequences": len(chats),
        "tokens": n_tokens,
        "rows": [
            {
                "contender": each.name,
                "against": each.against,
                "tokens_per_s": n_tokens / statistics.median(each.seconds),
                "ratio": _median_speedup(seconds[each.against], each.seconds)
                if each.against
                else None,
                "seconds": each.seconds,
            }
            for each in candidates
        ],
    }


def _median_speedup(baseline: Sequence[float], seconds: Sequence[float]) -> float:
    return statistics.median(a / b for a, b in zip(baseline, seconds, strict=True))


HEADS: Mapping[str, tuple[str, dict[str, Any]]] = {
    "one label": ("", {}),
    f"{N_LABELS} labels": ("one label", {"layers": ["score"], "weights": [1.0] * N_LABELS}),
    "two layers": ("one label", {"layers": ["score.0", "score.2"]}),
    f"two layers at each of {N_STEPS} steps": (
        "two layers",
        {"layers": ["score.0", "score.2"], "steps": STEP_TOKEN},
    ),
}
"""The reward heads to measure, by name. Each value holds the name of the simpler head to compare it
with ("" for none), and the content of the `reward_head.json` file that defines the head."""


def _load_head_candidates(
    preset: Preset, device: torch.device, chats: Sequence[Encoding]
) -> Iterator[HeadCandidate]:
    """Yield an engine for each of `HEADS`, all with the same backbone."""
    from safetensors.torch import load_file, save_file

    for name, (against, head) in HEADS.items():
        with tempfile.TemporaryDirectory() as folder:
            save(preset, Path(folder))
            if head:
                path = Path(folder, "model.safetensors")
                weights = load_file(path)
                weights |= _make_head_weights(
                    weights.pop("score.weight"), head["layers"], head.get("weights")
                )
                save_file(weights, path, {"format": "pt"})
                Path(folder, "reward_head.json").write_text(json.dumps(head))
            engine = Engine.load(EngineConfig(model=folder, device=str(device)))
        (step,) = engine.encoder.tokenize_text(STEP_TOKEN)
        yield HeadCandidate(name, against, engine, [_insert_steps(chat, step) for chat in chats])


def _make_head_weights(
    row_1D: torch.Tensor, names: Sequence[str], weights: Sequence[float] | None
) -> dict[str, torch.Tensor]:
    if weights:
        return {f"{names[0]}.weight": row_1D.repeat(len(weights), 1)}
    width = row_1D.shape[1]
    square_DD = torch.randn(width, width) / width**0.5
    return {f"{names[0]}.weight": square_DD.to(row_1D.dtype), f"{names[1]}.weight": row_1D}


def _insert_steps(chat: Encoding, step: int) -> Encoding:
    """Put the step token at `N_STEPS` positions of the response, including its last token."""
    ids = chat.input_ids.copy()
    last = chat.n_tokens - 1
    ids[np.linspace(last, chat.prompt_len, N_STEPS, endpoint=False, dtype=int)] = step
    return replace(chat, input_ids=ids)


def _load_adapter_candidates(
    preset: Preset, device: torch.device, chats: Sequence[Encoding]
) -> Iterator[HeadCandidate]:
    """Yield two setups to time: one LoRA adapter for all prompts, and two that alternate."""
    import peft

    names = ("first", "second")
    with tempfile.TemporaryDirectory() as folder:
        base = Path(folder, "base")
        save(preset, base)
        options: dict[str, Any] = {"r": 16, "target_modules": "all-linear", "task_type": "SEQ_CLS"}
        for name in names:
            module = build(preset, torch.device("cpu"))
            module.name_or_path = str(base)
            adapted = peft.get_peft_model(module, peft.LoraConfig(**options))
            adapted.save_pretrained(str(Path(folder, name)))
        engine = Engine.load(
            EngineConfig(
                model=str(base),
                device=str(device),
                adapters={name: str(Path(folder, name)) for name in names},
            )
        )
    turns = cycle(names)
    by_prompt = {chat.input_ids[: chat.prompt_len].tobytes(): "" for chat in chats}
    by_prompt = {prompt: next(turns) for prompt in by_prompt}
    mixed = [
        replace(chat, adapter=by_prompt[chat.input_ids[: chat.prompt_len].tobytes()])
        for chat in chats
    ]
    alone = [replace(chat, adapter=names[0]) for chat in chats]
    yield HeadCandidate("one adapter", "", engine, alone)
    yield HeadCandidate("two alternating adapters", "one adapter", engine, mixed)
