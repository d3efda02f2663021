"""Training benchmark (`bench training`): this project's trainer against TRL's RewardTrainer.

Both use the same float32 weights, tokenized pairs, pairs per step and AdamW settings, without
gradient checkpointing. TRL pads its batches. This project's trainer does not pad, and computes a
shared prompt once. The trainers alternate, and each result is the median of the pairs per second
over the rounds. Tokenization and loading are not timed.
"""

from __future__ import annotations

import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from random import Random
from typing import Any

import torch

from cluster.errors import ConfigError, install_hint
from cluster.lab.bench import workloads
from cluster.lab.bench.machine import describe_machine
from cluster.lab.bench.models import Preset, save
from cluster.offline.plots import save_figure
from cluster.rlhf.config import TrainConfig
from cluster.rlhf.toy_preferences import generated_groups, of_each
from cluster.rlhf.training.model import load_starting_model
from cluster.rlhf.training.pairs import Pair, steps
from cluster.rlhf.training.trainer import new_trainer, train

Log = Callable[[str], None]
PAIRS_PER_STEP = 32
TRL_PAIRS_PER_FORWARD = 8
CURVE_LR = 3e-4
CPU_CONFIG = TrainConfig(
    model="tiny",
    device="cpu",
    mixed_precision="no",
    pairs_per_step=PAIRS_PER_STEP,
    forward_tokens=4096,
    gradient_checkpointing=False,
    max_tokens=None,
)


def bench_training(
    preset: Preset | None = None, n_prompts: int = 16, rounds: int = 3, log: Log = print
) -> dict[str, Any]:
    """Measure the throughput of this project's trainer and TRL's, and return JSON data.

    Args:
        preset: The size of a Llama model with random weights to train, or None to train the
            built-in model.
        n_prompts: The number of prompts, each with 4 responses.

    Raises:
        ConfigError: If TRL is not installed.
    """
    results = []
    with tempfile.TemporaryDirectory() as folder:
        if preset is not None:
            save(preset, Path(folder))
        config = replace(CPU_CONFIG, model="tiny" if preset is None else folder)
        for name, pairs in _make_workloads(
            load_starting_model(config).encoder.vocab_size, n_prompts
        ).items():
            rates: dict[str, list[float]] = {"trl": [], "here": []}
            for number in range(rounds):
                log(f"Round {number + 1}/{rounds}: training on {name}")
                rates["trl"].append(
                    len(pairs) / _train_with_trl(config, pairs)[-1]["train_runtime"]
                )
                rates["here"].append(len(pairs) / _time_epoch(config, pairs))
            results.append(_summarize(name, pairs, rates))
    return {
        "bench": "training",
        "preset": preset or "tiny",
        "machine": describe_machine(torch.device("cpu")),
        "rows": results,
    }


def _make_workloads(vocab_size: int, n_prompts: int) -> dict[str, list[Pair]]:
    """Build two workloads from prompts with 4 responses each.

    One has all 6 preference pairs of each prompt, as in UltraFeedback. The other has only the first
    pair of each prompt.
    """
    sides = workloads.grouped(vocab_size, n_prompts, 4)
    groups: dict[bytes, list[Any]] = {}
    for side in sides:
        groups.setdefault(side.input_ids[: side.prompt_len].tobytes(), []).append(side)
    every = [[Pair(*two) for two in combinations(group, 2)] for group in groups.values()]
    return {
        "6 pairs per prompt": [pair for pairs in every for pair in pairs],
        "1 pair per prompt": [pairs[0] for pairs in every],
    }


def _summarize(name: str, pairs: Sequence[Pair], rates: dict[str, list[float]]) -> dict[str, Any]:
    ours, trl = (statistics.median(rates[who]) for who in ("here", "trl"))
    n_tokens = sum(pair.chosen.n_tokens + pair.rejected.n_tokens for pair in pairs)
    return {
        "workload": name,
        "pairs": len(pairs),
        "tokens": n_tokens,
        "pairs_per_s": {"here": ours, "trl": trl},
        "ratio": ours / trl,
        "rates": rates,
    }


def _time_epoch(config: TrainConfig, pairs: Sequence[Pair]) -> float:
    """Return the seconds that this project's trainer takes for one epoch."""
    trainer = new_trainer(load_starting_model(config).model, pairs, config)
    start = time.perf_counter()
    train(trainer, pairs, lambda _: None)
    return time.perf_counter() - start


def loss_curves(image_path: Path, n_steps: int = 48, log: Log = print) -> dict[str, Any]:
    """Train with this project's trainer and with TRL's, and plot and return each step's loss.

    Both start from the same weights and get the same batches. The hyperparameters are the
    `TrainConfig` defaults, except that training runs in float32 with a batch size and learning rate
    that suit a randomly initialized model of the built-in model's shape.

    Raises:
        ConfigError: If TRL is not installed.
    """
    with tempfile.TemporaryDirectory() as folder:
        _save_untrained(folder)
        config = replace(CPU_CONFIG, model=folder, lr=CURVE_LR)
        start = load_starting_model(config)
        encode = start.encoder.encode
        groups = list(generated_groups("train", of_each(4 * n_steps), 0))
        random = Random(0)
        pairs = []
        for group in random.sample(groups, n_steps * PAIRS_PER_STEP):
            better, worse = (group.responses[i] for i in random.choice(list(group.pairs())))
            pairs.append(Pair(encode((group.prompt, better)), encode((group.prompt, worse))))
        log(f"Training for {n_steps} steps with TRL")
        history = _train_with_trl(
            config,
            [pair for step in steps(pairs, PAIRS_PER_STEP, 1, config.seed) for pair in step],
            train_sampling_strategy="sequential",
            lr_scheduler_type="cosine",
            warmup_steps=config.warmup_ratio,
            logging_strategy="steps",
            logging_steps=1,
        )
    log(f"Training for {n_steps} steps with reward-cluster")
    ours: list[float] = []
    train(new_trainer(start.model, pairs, config), pairs, lambda step: ours.append(step.loss))
    trl = [float(entry["loss"]) for entry in history if "loss" in entry]
    _plot_losses(ours, trl, image_path)
    return {
        "bench": "training-curve",
        "machine": describe_machine(torch.device("cpu")),
        "losses": {"here": ours, "trl": trl},
        "largest_difference": max(abs(a - b) for a, b in zip(ours, trl, strict=True)),
    }


def _save_untrained(folder: str) -> None:
    start = load_starting_model(CPU_CONFIG)
    shape = start.model.module.config
    shape.initializer_range = 0.02  # Llama's default
    torch.manual_seed(0)
    type(start.model.module)(shape).save_pretrained(folder)
    start.tokenizer.save_pretrained(folder)


def _plot_losses(ours: Sequence[float], trl: Sequence[float], path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8, 3.6), layout="constrained")
    axes = figure.subplots()
    numbers = range(1, len(ours) + 1)
    axes.plot(numbers, ours, label="reward-cluster train")
    axes.plot(numbers, trl, "o", fillstyle="none", label="TRL's RewardTrainer")
    axes.set(title="Bradley-Terry loss on the same batches", xlabel="step", ylabel="loss")
    axes.grid(alpha=0.3)
    axes.legend()
    path.parent.mkdir(parents=True, exist_ok=True)
    save_figure(figure, path)


def _train_with_trl(
    config: TrainConfig, pairs: Sequence[Pair], **overrides: Any
) -> list[dict[str, Any]]:
    """Train one epoch with TRL and return its log. `overrides` are RewardConfig settings.

    Raises:
        ConfigError: If TRL is not installed.
    """
    try:
        import trl
        from datasets import Dataset
    except ImportError:
        raise ConfigError(
            f"the training benchmark requires TRL and datasets; run: {install_hint('train')}"
        ) from None
    from transformers import PrinterCallback

    library: Any = trl  # mypy cannot see TRL's lazy exports.

    start = load_starting_model(config)
    module = start.model.module
    module.set_attn_implementation("sdpa")
    rows = {
        "chosen_ids": [pair.chosen.input_ids.tolist() for pair in pairs],
        "rejected_ids": [pair.rejected.input_ids.tolist() for pair in pairs],
    }
    with tempfile.TemporaryDirectory() as scratch:
        settings = library.RewardConfig(
            output_dir=scratch,
            per_device_train_batch_size=TRL_PAIRS_PER_FORWARD,
            gradient_accumulation_steps=PAIRS_PER_STEP // TRL_PAIRS_PER_FORWARD,
            num_train_epochs=1,
            learning_rate=config.lr,
            weight_decay=config.weight_decay,
            max_grad_norm=config.max_grad_norm,
            max_length=None,
            use_cpu=True,
            bf16=False,
            activation_checkpointing=False,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
            **{"logging_strategy": "no", **overrides},
        )
        trainer = library.RewardTrainer(
            module,
            settings,
            train_dataset=Dataset.from_dict(rows),
            processing_class=start.tokenizer,
        )
        trainer.remove_callback(PrinterCallback)
        trainer.train()
    return list(trainer.state.log_history)
