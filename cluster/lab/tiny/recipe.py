"""Builds `tiny` from scratch: tokenizer, pretraining, preference training and evaluation.

Invariant: the same recipe on the same machine writes the same bytes. All randomness derives from
`Recipe.seed` and the texts, and a single thread fixes the order of every sum. Held-out pairs use
values and dialogues that training never saw (see `toy_preferences` and `dialogues`).
"""

from __future__ import annotations

import math
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from pathlib import Path
from random import Random
from typing import Any

import torch
from torch import Tensor, nn

from cluster.config import EngineConfig
from cluster.data.files.outputs import list_model_files
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.engine import Engine
from cluster.lab.tiny.bad_sentences import foreign_text
from cluster.lab.tiny.curriculum import STAGES, Stage, stage_groups
from cluster.lab.tiny.damage import DAMAGE, damaged_groups
from cluster.lab.tiny.dialogues import Dialogue, read_dialogues
from cluster.lab.tiny.model import MAX_TOKENS, build_untrained_model
from cluster.lab.tiny.pretraining import PretrainingConfig, pretrain
from cluster.lab.tiny.tokenizer import train_tokenizer
from cluster.offline.manifest import claim
from cluster.offline.run_folder import check_command, check_run_folder, list_checkpoints
from cluster.rlhf.config import TrainConfig
from cluster.rlhf.toy_preferences import KINDS, GradedGroup, generated_groups, of_each
from cluster.rlhf.training.checkpoints import save_trained
from cluster.rlhf.training.model import load_starting_model
from cluster.rlhf.training.pairs import Pair
from cluster.rlhf.training.run import write_model
from cluster.rlhf.training.trainable import TrainableModel
from cluster.rlhf.training.trainer import (
    OnStep,
    Schedule,
    ScoredPairs,
    StepReport,
    Trainer,
    accuracy,
    accuracy_by_kind,
    new_trainer,
    train,
)
from cluster.types import Encoding, Score

TEXTS = "Anthropic/hh-rlhf:test"
"""The default Hub dataset and split of real dialogues to train on. The split begins with the rows
of HH-RLHF's file harmless-base/test.jsonl.gz."""
TOKENIZER_GROUPS = 8000
"""The number of prompts, with their responses, that the tokenizer trains on. They come from the
data of the first preference training stage."""
FOREIGN_TEXTS = 200
"""The number of non-English texts that the tokenizer trains on."""
RUN_SEED_STRIDE = 1000
"""A training stage may train several times on different data and average the weights. Each of these
runs adds this number to the previous run's data seed."""
CHECK_GROUPS = 20
"""The generated prompts per task type in the held-out set whose accuracy training logs."""
CHECK_DIALOGUES = 60
"""The real dialogues in that set."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """Everything that determines the saved model.

    Attributes:
        texts: A file of real dialogues in HH-RLHF's format.
        threads: The number of torch threads. It affects the rounding of sums, and matrices this
            small gain little from a second thread.
    """

    texts: str
    seed: int = 0
    pretraining: PretrainingConfig = field(default_factory=PretrainingConfig)
    stages: tuple[Stage, ...] = STAGES
    held_out_groups: int = 100
    """The number of generated prompts per task type in the final evaluation."""
    held_out_dialogues: int = 400
    vocab_size: int = 4096
    threads: int = 1
    training: TrainConfig = field(
        default_factory=lambda: TrainConfig(
            device="cpu",
            mixed_precision="no",
            numerics="invariant",
            evaluate_every=200,
            min_lr_ratio=0.02,
            warmup_ratio=0.05,
            betas=(0.9, 0.98),
            weight_decay=0.03,
            center_rewards_coefficient=0.001,
            max_tokens=None,
            truncate="error",
            gradient_checkpointing=False,
            checkpoint_every=None,
        )
    )

    @classmethod
    def shortened(cls, texts: str, max_steps: int | None) -> Recipe:
        """Return the default recipe, with pretraining and each training run cut to `max_steps`.

        None sets no limit. `texts` is the dataset of real dialogues.
        """
        whole = cls(texts=texts)
        return replace(
            whole,
            training=replace(whole.training, max_steps=max_steps),
            pretraining=replace(whole.pretraining, max_steps=max_steps),
        )

    def groups(self, stage: int, dialogues: Sequence[Dialogue]) -> list[list[GradedGroup]]:
        """Return the datasets for preference training stage number `stage`, counted from 0.

        A stage may train several times and average the weights, so there is one dataset per
        training run. Each dataset is a list of prompts with graded responses.
        """
        first = self.seed * len(self.stages) + stage
        wanted = self.stages[stage]
        seeds = (first + RUN_SEED_STRIDE * run for run in range(wanted.runs))
        return [stage_groups(wanted, dialogues, seed) for seed in seeds]


@dataclass(frozen=True, slots=True)
class TrainedModel:
    """The folder of the trained `tiny` model, and its rewards on held-out preference pairs."""

    folder: Path
    held_out: list[ScoredPairs]


def train_tiny_model(
    recipe: Recipe, folder: Path, on_step: OnStep, log: Callable[[str], None]
) -> TrainedModel:
    """Train `tiny` and write it to `folder`, replacing its files only once training has finished.

    Raises:
        InvalidInput: If `recipe.texts` has too few dialogues.
        ConfigError: If `folder` holds a model that this function did not write.
    """
    models = [*list_model_files(folder), *list_checkpoints(folder)]
    is_own = check_command(folder, "preset")
    check_run_folder(folder, [recipe.texts], is_own=is_own, models=models)
    dialogues = read_dialogues(recipe.texts)
    log(
        f"Read {len(dialogues.training)} dialogues for training and {len(dialogues.held_out)} for "
        "evaluation"
    )
    stages = [recipe.groups(index, dialogues.training) for index in range(len(recipe.stages))]
    texts = _tokenizer_texts(stages[0][0], dialogues.training, Random(recipe.seed))
    tokenizer = train_tokenizer(texts, recipe.vocab_size, MAX_TOKENS)
    with _use_threads(recipe.threads), tempfile.TemporaryDirectory() as scratch:
        start = Path(scratch)
        _save_pretrained(recipe, tokenizer, dialogues.training, start, log)
        encoder = ChatEncoder.load(EngineConfig(model=str(start)))
        training = replace(recipe.training, model=str(start))
        model = load_starting_model(training).model

        def held_out(n_each: int, n_dialogues: int) -> list[Pair]:
            wanted = held_out_groups(dialogues.held_out, n_each, n_dialogues, recipe.seed)
            return encode_pairs(encoder, wanted)

        check = held_out(CHECK_GROUPS, CHECK_DIALOGUES)
        for stage, runs in zip(recipe.stages, stages, strict=True):
            config = replace(training, pairs_per_step=stage.pairs_per_step, lr=stage.lr)
            trainer = run_stage(
                model, encoder, runs, config, lambda t: _add_evaluation(t, check, on_step, log), log
            )
        claim(folder, {"preset": "tiny"})
        write_model(folder, lambda path: save_trained(trainer, tokenizer, path, torch.bfloat16))
        log(f"Saved the model to {folder}")
        judged = held_out(recipe.held_out_groups, recipe.held_out_dialogues)
        return TrainedModel(folder, score_saved_model(folder, recipe.training, judged))


def _save_pretrained(
    recipe: Recipe,
    tokenizer: Any,
    dialogues: tuple[Dialogue, ...],
    folder: Path,
    log: Callable[[str], None],
) -> None:
    """Pretrain the model and save it in the Transformers format."""
    module = build_untrained_model(tokenizer, recipe.seed)
    config = recipe.pretraining
    share = cosine_schedule(config.n_steps, config.warmup_ratio, config.min_lr_ratio)
    pretrain(module, tokenizer, dialogues, config, share, recipe.seed, log)
    module.save_pretrained(folder)
    tokenizer.save_pretrained(folder)


def _add_evaluation(
    trainer: Trainer, check: list[Pair], on_step: OnStep, log: Callable[[str], None]
) -> OnStep:
    """Wrap `on_step` so that it also logs the held-out accuracy periodically."""

    def after(report: StepReport) -> None:
        on_step(report)
        every = trainer.config.evaluate_every
        if every and report.step % every == 0:
            log(format_accuracy(trainer.score_pairs(check)))

    return after


def _tokenizer_texts(
    wanted: list[GradedGroup], dialogues: Iterable[Dialogue], rng: Random
) -> Iterator[str]:
    """Yield the tokenizer's training texts."""
    for group in wanted[:TOKENIZER_GROUPS]:
        contents = (message["content"] for message in group.prompt)
        roles = (message["role"] for message in group.prompt)
        yield from chain(roles, contents, group.responses)
    for dialogue in dialogues:
        yield from (dialogue.prompt[-1]["content"], dialogue.reply)
    yield from (foreign_text(rng, "train") for _ in range(FOREIGN_TEXTS))


@contextmanager
def _use_threads(number: int) -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(number)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def run_stage(
    model: TrainableModel,
    encoder: ChatEncoder,
    runs: Sequence[list[GradedGroup]],
    config: TrainConfig,
    make_on_step: Callable[[Trainer], OnStep],
    log: Callable[[str], None],
) -> Trainer:
    """Train one copy of `model` on each dataset in `runs`, and set `model` to their average.

    Every run starts from the model's current weights. Averaging the weights keeps what the runs
    learned in common and cancels what each memorized (model soups, arXiv 2203.05482).

    Args:
        make_on_step: Builds the callback that a run's trainer calls after each step.

    Returns:
        The last run's trainer, which holds `model`.
    """
    start = _copy_weights(model)
    ends = []
    for groups in runs:
        _set_weights(model, start)
        pairs = encode_pairs(encoder, groups)
        log(f"Training on {len(pairs)} preference pairs from {len(groups)} groups of responses")
        trainer = new_trainer(model, pairs, config, partial(schedule, config))
        train(trainer, pairs, make_on_step(trainer))
        ends.append(_copy_weights(model))
    # Round to the saved dtype, so that a stage can start from the previous stage's file.
    _set_weights(
        model, [torch.stack(weights).mean(0).bfloat16() for weights in zip(*ends, strict=True)]
    )
    return trainer


def _copy_weights(model: nn.Module) -> list[Tensor]:
    return [weight.detach().clone() for weight in model.parameters()]


@torch.no_grad()
def _set_weights(model: nn.Module, values: Sequence[Tensor]) -> None:
    for weight, value in zip(model.parameters(), values, strict=True):
        weight.copy_(value)


def schedule(config: TrainConfig, total: int) -> Schedule:
    """Return the learning-rate schedule for a run of `total` steps."""
    return cosine_schedule(total, config.warmup_ratio, config.min_lr_ratio)


def cosine_schedule(total: int, warmup_ratio: float, min_factor: float) -> Schedule:
    """Return a learning-rate schedule with linear warm-up and cosine decay to `min_factor`.

    `min_factor` is a fraction of the peak learning rate. Unlike in Transformers, the warm-up starts
    above zero, so that the first step already updates the weights.
    """
    warmup_steps = max(1, math.ceil(warmup_ratio * total))
    return partial(_lr_factor, warmup_steps=warmup_steps, total=total, min_factor=min_factor)


def _lr_factor(step: int, warmup_steps: int, total: int, min_factor: float) -> float:
    if step < warmup_steps:
        return (step + 1) / warmup_steps
    progress = (step - warmup_steps) / max(1, total - warmup_steps)
    cosine = 0.5 * (1 + math.cos(math.pi * min(1.0, progress)))
    return min_factor + (1 - min_factor) * cosine


def held_out_groups(
    dialogues: Sequence[Dialogue], n_each: int, n_dialogues: int, seed: int
) -> list[GradedGroup]:
    """Build evaluation data from generated prompts and from corrupted real dialogues.

    Args:
        n_each: The number of generated prompts per task type.
        n_dialogues: The number of dialogues, each of which gets every kind of corruption.
    """
    rng = Random(seed)
    groups = list(generated_groups("held_out", of_each(n_each), seed))
    for dialogue in rng.sample(dialogues, min(n_dialogues, len(dialogues))):
        groups += damaged_groups(rng, "held_out", dialogue, dialogues, list(DAMAGE))
    return groups


def encode_pairs(encoder: ChatEncoder, groups: Iterable[GradedGroup]) -> list[Pair]:
    """Tokenize a preference pair for every two responses to a prompt that differ in grade."""
    groups = list(groups)
    chats = [(group.prompt, response) for group in groups for response in group.responses]
    encoded = iter(encoder.encode_all(chats))
    pairs: list[Pair] = []
    for group in groups:
        sides: list[Encoding] = []
        for _ in group.responses:
            side = next(encoded)
            assert isinstance(side, Encoding), side
            sides.append(side)
        pairs += [Pair(sides[a], sides[b], kind=group.kind) for a, b in group.pairs()]
    return pairs


def score_saved_model(folder: Path, config: TrainConfig, pairs: list[Pair]) -> list[ScoredPairs]:
    """Score `pairs` with the saved checkpoint, as a user would load it."""
    engine = Engine.load(EngineConfig(model=str(folder), device="cpu", numerics=config.numerics))
    sides = [pair.chosen for pair in pairs] + [pair.rejected for pair in pairs]
    rewards = [score.reward for score in engine.score(sides) if isinstance(score, Score)]
    both = zip(pairs, rewards[: len(pairs)], rewards[len(pairs) :], strict=True)
    return [ScoredPairs(*values) for values in both]


def split_by_source(
    judged: Sequence[ScoredPairs],
) -> tuple[list[ScoredPairs], list[ScoredPairs]]:
    """Split scored preference pairs by origin: synthetic tasks first, real dialogues second."""
    generated = [result for result in judged if result.pair.kind in KINDS]
    return generated, [result for result in judged if result.pair.kind in DAMAGE]


def format_accuracy(judged: list[ScoredPairs]) -> str:
    """Format the held-out accuracy as one line: overall, then for each kind of pair.

    A pair's kind is its synthetic task, or the way in which a real reply was corrupted.
    """
    kinds = ", ".join(f"{kind} {share:.2f}" for kind, share in accuracy_by_kind(judged).items())
    return f"held-out accuracy: {accuracy(judged):.3f} ({kinds})"
