"""Pretraining of `tiny` by replaced-token detection (ELECTRA, arXiv 2003.10555).

The inputs are replies with corrupted spans (see `span_damage`). At each token, the reward head
predicts whether that token is intact, and at the end of the turn whether the whole reply is. Two
auxiliary heads, discarded afterwards, teach the model to compare a reply with its prompt, which it
needs to judge relevance. One, at the middle layer, predicts whether a token occurred in the prompt
or earlier in the reply. The other, at the last layer, predicts the fraction of the reply that
occurs in the prompt.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from random import Random
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import binary_cross_entropy_with_logits, rms_norm

from cluster.lab.tiny.dialogues import Dialogue
from cluster.lab.tiny.span_damage import labelled_reply
from cluster.lab.tiny.token_labels import LabelledBatch, LabelledTokens, Labeller
from cluster.lab.tiny.word_swapper import WordSwapper
from cluster.rlhf.training.trainer import Schedule

SORT_POOL_SIZE = 128
"""The number of replies that are sampled together and sorted by length to reduce padding."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PretrainingConfig:
    """Hyperparameters of pretraining.

    Attributes:
        tokens_per_step: The batch size in tokens, including padding.
        swapped_share: The fraction of dialogues whose rare words are replaced by random ones.
        max_prompt_words: The maximum prompt length in words.
        end_weight: The loss weight of the end-of-turn token relative to other tokens.
        shared_weight: The relative weight of the auxiliary loss for predicting how much of the
            reply also occurs in the prompt.
    """

    n_steps: int = 2200
    tokens_per_step: int = 2500
    lr: float = 2e-3
    swapped_share: float = 0.6
    max_prompt_words: int = 80
    end_weight: float = 10.0
    shared_weight: float = 3.0
    betas: tuple[float, float] = (0.9, 0.98)
    weight_decay: float = 0.03
    warmup_ratio: float = 0.05
    min_lr_ratio: float = 0.02
    max_steps: int | None = None


def pretrain(
    module: Any,
    tokenizer: Any,
    dialogues: tuple[Dialogue, ...],
    config: PretrainingConfig,
    schedule: Schedule,
    seed: int,
    log: Callable[[str], None],
) -> None:
    """Pretrain a LlamaForSequenceClassification in place, in float32 on the CPU."""
    torch.manual_seed(seed)
    heads = _AuxiliaryHeads(module.config.hidden_size)
    optimizer = torch.optim.AdamW(
        [*module.parameters(), *heads.parameters()],
        lr=config.lr,
        betas=config.betas,
        weight_decay=config.weight_decay,
    )
    rows = _generate_batches(tokenizer, dialogues, config, Random(seed))
    for step in range(min(config.n_steps, config.max_steps or config.n_steps)):
        for group in optimizer.param_groups:
            group["lr"] = config.lr * schedule(step)
        loss, accuracy = _compute_loss(module, heads, next(rows), tokenizer.eos_token_id, config)
        optimizer.zero_grad()
        torch.autograd.backward(loss)
        nn.utils.clip_grad_norm_(module.parameters(), 1.0)
        optimizer.step()
        if (step + 1) % 250 == 0 or step + 1 == config.n_steps:
            log(
                f"pretraining step {step + 1}/{config.n_steps}  loss {loss:.3f}  "
                f"token accuracy {accuracy:.3f}"
            )


class _AuxiliaryHeads(nn.Module):
    """The auxiliary heads, which are discarded after pretraining."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.seen = nn.Linear(width, 2)
        self.shared = nn.Linear(width, 1)


def _compute_loss(
    module: Any, heads: _AuxiliaryHeads, batch: LabelledBatch, end: int, config: PretrainingConfig
) -> tuple[Tensor, float]:
    """Return the loss of a batch and its per-token accuracy.

    No attention mask is needed, because attention is causal and padding is on the right.
    """
    out = module.model(input_ids=batch.ids_BT, use_cache=False, output_hidden_states=True)
    labelled = batch.intact_BT >= 0
    top = out.last_hidden_state[labelled]
    targets = batch.intact_BT[labelled].float()
    weights = torch.where(batch.ids_BT[labelled] == end, config.end_weight, 1.0)
    weights /= weights.sum()
    logits = module.score(top)[:, 0]
    intact = binary_cross_entropy_with_logits(logits, targets, weights, reduction="sum")
    shared = binary_cross_entropy_with_logits(
        heads.shared(top)[:, 0], batch.shared_BT[labelled], weights, reduction="sum"
    )
    half = out.hidden_states[module.config.num_hidden_layers // 2]
    is_seen = batch.seen_BT2[..., 0] >= 0
    seen_logits = heads.seen(rms_norm(half, half.shape[-1:]))[is_seen]
    seen = binary_cross_entropy_with_logits(seen_logits, batch.seen_BT2[is_seen].float())
    accuracy = ((logits > 0) == (targets > 0)).float().mean()
    return intact + seen + config.shared_weight * shared, float(accuracy)


def _generate_batches(
    tokenizer: Any, dialogues: tuple[Dialogue, ...], config: PretrainingConfig, rng: Random
) -> Iterator[LabelledBatch]:
    """Yield batches forever, each with rows of similar length."""
    labeller = Labeller(tokenizer, dialogues)
    swapper = WordSwapper(dialogues)
    while True:
        drawn = [
            _sample_row(labeller, swapper, dialogues, config, rng) for _ in range(SORT_POOL_SIZE)
        ]
        batches = list(
            _group_by_budget(sorted(drawn, key=lambda row: len(row.ids)), config.tokens_per_step)
        )
        rng.shuffle(batches)
        for rows in batches:
            yield LabelledBatch.of(rows, tokenizer.pad_token_id)


def _sample_row(
    labeller: Labeller,
    swapper: WordSwapper,
    dialogues: tuple[Dialogue, ...],
    config: PretrainingConfig,
    rng: Random,
) -> LabelledTokens:
    dialogue = rng.choice(dialogues).shorten_prompt(config.max_prompt_words)
    other = rng.choice(dialogues)
    if rng.random() < config.swapped_share:
        dialogue = swapper.swap_words(rng, dialogue)
        other = swapper.swap_words(rng, other)
    return labeller.label(dialogue.prompt, labelled_reply(rng, dialogue, other))


def _group_by_budget(rows: list[LabelledTokens], budget: int) -> Iterator[list[LabelledTokens]]:
    """Group length-sorted `rows` into batches of at most `budget` tokens after padding."""
    run: list[LabelledTokens] = []
    for row in rows:
        if run and (len(run) + 1) * len(row.ids) > budget:
            yield run
            run = []
        run.append(row)
    yield run
