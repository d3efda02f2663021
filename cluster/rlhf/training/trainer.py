"""The Bradley-Terry trainer: loss, optimizer steps and held-out accuracy on any number of devices.

A step's gradient is that of the mean loss over all its pairs, however they are split into
micro-batches and devices. Within a micro-batch, shared prompts and identical conversations are
computed once. Every device runs the same number of forward passes, as FSDP's collectives require.

In tensor names, the suffix N is the number of pairs.
"""

from __future__ import annotations

import math
import os
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, replace
from datetime import timedelta
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator, DistributedType, InitProcessGroupKwargs
from accelerate.state import AcceleratorState
from torch import Tensor, nn
from torch.distributed.fsdp.wrap import transformer_auto_wrap_policy
from torch.nn.functional import logsigmoid

from cluster.engine.batch.packing import pack
from cluster.engine.device.cpu_features import has_bfloat16_instructions
from cluster.errors import ConfigError
from cluster.offline.plots import save_figure
from cluster.rlhf.config import TrainConfig
from cluster.rlhf.divergence import check_step
from cluster.rlhf.training.pairs import Pair, n_steps, split_micro_batches, steps
from cluster.rlhf.training.trainable import TrainableModel
from cluster.types import Stored

MIN_SHARED_TOKENS = 16
"""Minimum length of a common prefix that a forward pass computes only once."""
COLLECTIVE_TIMEOUT = timedelta(hours=3)
"""How long other processes wait while the main one tokenizes or saves. NCCL defaults to 10 min."""


@dataclass(frozen=True, slots=True)
class StepReport(Stored):
    """The metrics of one optimizer step. A metric is None if the step has no rows for it.

    Attributes:
        step: The number of this step, from 1.
        n_steps: Number of steps in all epochs.
        lr: The learning rate of this step.
        loss: Mean loss over the step's rows.
        accuracy: Fraction of preference pairs that are ranked correctly.
        margin: Mean of the chosen minus the rejected reward over the preference pairs.
        grad_norm: The gradient norm before clipping.
        n_tokens: Number of tokens in all conversations, counting shared prompts each time.
        error: Mean absolute error over the regression examples.
    """

    step: int
    n_steps: int
    lr: float
    loss: float
    accuracy: float | None
    margin: float | None
    grad_norm: float
    n_tokens: int
    error: float | None = None


_NO_DEEPSPEED = (
    "`train` does not support DeepSpeed, which would make every micro-batch an optimizer step; "
    "shard the model with FSDP instead: run `reward-cluster config fsdp > fsdp.yaml`, and pass "
    "`--config_file fsdp.yaml` to `accelerate launch`"
)

OnStep = Callable[[StepReport], None]
Schedule = Callable[[int], float]
"""Maps a step, counted from 0, to its learning rate as a fraction of the peak."""


def _uses_deepspeed() -> bool:
    return os.environ.get("ACCELERATE_USE_DEEPSPEED", "").lower() == "true"


def resolve_precision(config: TrainConfig) -> TrainConfig:
    """Replace `mixed_precision: auto`. A CPU that emulates bfloat16 is faster without it."""
    if config.mixed_precision != "auto":
        return config
    is_on_cpu = config.device == "cpu" or not torch.accelerator.is_available()
    is_emulated = is_on_cpu and not has_bfloat16_instructions()
    return replace(config, mixed_precision="no" if is_emulated else "bf16")


def make_accelerator(config: TrainConfig) -> Accelerator:
    """Create this process's `Accelerator`.

    Accelerate's process-wide state is reset first if an earlier run in this process used another
    `mixed_precision`.

    Raises:
        ConfigError: If the launch uses DeepSpeed and cannot start, or if several processes were
            launched but Accelerate does not connect them.
    """
    if _uses_deepspeed() and find_spec("deepspeed") is None:
        raise ConfigError(_NO_DEEPSPEED)
    config = resolve_precision(config)
    state = AcceleratorState._shared_state
    if state and AcceleratorState().mixed_precision != config.mixed_precision:
        AcceleratorState._reset_state()
    accelerator = Accelerator(
        mixed_precision=config.mixed_precision,
        cpu=config.device == "cpu",
        kwargs_handlers=[InitProcessGroupKwargs(backend=None, timeout=COLLECTIVE_TIMEOUT)],
    )
    launched = int(os.environ.get("WORLD_SIZE", "1"))
    if launched > accelerator.num_processes:
        raise ConfigError(
            f"{launched} training processes were launched but found no GPU, so each would train a "
            "separate model; set `device: cpu` for distributed training on the CPU"
        )
    deepspeed = accelerator.deepspeed_plugin
    if deepspeed is not None and deepspeed.is_auto("train_micro_batch_size_per_gpu"):
        raise ConfigError(_NO_DEEPSPEED)  # Accelerate would ask for a DataLoader.
    return accelerator


def check_sharded_layers(accelerator: Accelerator, model: nn.Module) -> None:
    """Raise ConfigError if the launch tells FSDP to shard layers that `model` does not have."""
    plugin = getattr(accelerator.state, "fsdp_plugin", None)
    if plugin is None or plugin.auto_wrap_policy is not transformer_auto_wrap_policy:
        return
    present = {type(part).__name__ for part in model.modules()}
    if missing := set(plugin.transformer_cls_names_to_wrap or ()) - present:
        raise ConfigError(
            f"the model has no layer of class {min(missing)}; remove "
            "`fsdp_transformer_layer_cls_to_wrap` from Accelerate's config file to shard the "
            "model's own decoder layers"
        )


class Trainer:
    """Runs the optimizer steps and evaluations of a reward model, distributed by Accelerate.

    Args:
        schedule: The learning rate schedule. Defaults to `cosine_with_warmup`.
        accelerator: The `Accelerator` to use. By default, one is created from `config`.
    """

    def __init__(
        self,
        model: TrainableModel,
        config: TrainConfig,
        total_steps: int,
        schedule: Schedule | None = None,
        accelerator: Any = None,
    ) -> None:
        self.config = config
        self.total_steps = total_steps
        self.step_number = 0
        self._by_chat = model.own_attention is not None
        self._schedule = schedule or cosine_with_warmup(config, total_steps)
        self.accelerator = accelerator or make_accelerator(config)
        optimizer = torch.optim.AdamW(
            [p for p in model.parameters() if p.requires_grad],
            lr=config.lr,
            betas=config.betas,
            weight_decay=config.weight_decay,
        )
        # FSDP shards these layers one by one, unless the launch names others.
        present = {type(part).__name__ for part in model.modules()}
        layers = present.intersection(getattr(model.module, "_no_split_modules", None) or ())
        vars(model)["_no_split_modules"] = sorted(layers)
        self.model: Any
        self.optimizer: Any
        self.model, self.optimizer = self.accelerator.prepare(model, optimizer)

    @property
    def unwrapped(self) -> TrainableModel:
        """The model without accelerate's wrappers."""
        model: TrainableModel = self.accelerator.unwrap_model(self.model)
        return model

    def step(self, pairs: Sequence[Pair]) -> StepReport:
        """Take one optimizer step on the mean loss over `pairs`. Each process computes a share.

        Raises:
            NotFinite: If the loss or the gradient is not finite. The weights are then unchanged.
        """
        lr = self.config.lr * self._schedule(self.step_number)
        for group in self.optimizer.param_groups:
            group["lr"] = lr
        self.model.train()
        self.optimizer.zero_grad()
        sums = torch.zeros(4, device=self.accelerator.device)
        for batch, weight, syncs in self._micro_batches(pairs):
            with syncs:
                sums += self._backward(batch, weight / len(pairs))
        norm = self.accelerator.clip_grad_norm_(self.model.parameters(), self.config.max_grad_norm)
        loss, *totals = self.accelerator.reduce(sums, "sum").tolist()
        check_step(f"step {self.step_number + 1}", loss, float(norm))
        self.optimizer.step()
        self.step_number += 1
        n_rated = sum(pair.score is not None for pair in pairs)
        counts = len(pairs) - n_rated, len(pairs) - n_rated, n_rated
        right, margin, error = (t / n if n else None for t, n in zip(totals, counts, strict=True))
        n_tokens = sum(pair.n_tokens for pair in pairs)
        done = self.step_number, self.total_steps
        return StepReport(*done, lr, loss, right, margin, float(norm), n_tokens, error)

    def score_pairs(self, pairs: Sequence[Pair]) -> list[ScoredPairs]:
        """Score `pairs` across the processes. Every process gets all results, in order."""
        from accelerate.utils import gather_object

        if not pairs:
            return []
        self.model.eval()
        local_rewards: list[tuple[float, float]] = []
        with torch.no_grad():
            for batch, weight, _ in self._micro_batches(pairs):
                chosen_N, rejected_N = pair_rewards(self.model, batch, self.config)
                if weight:
                    local_rewards += zip(chosen_N.tolist(), rejected_N.tolist(), strict=True)
        both = gather_object(local_rewards) if self.accelerator.num_processes > 1 else local_rewards
        return [ScoredPairs(pair, *rewards) for pair, rewards in zip(pairs, both, strict=True)]

    def _local_share(self, pairs: Sequence[Pair]) -> Sequence[Pair]:
        """Return this process's contiguous share of `pairs`, which may be empty."""
        rank = self.accelerator.process_index
        world = self.accelerator.num_processes
        return pairs[rank * len(pairs) // world : (rank + 1) * len(pairs) // world]

    def _micro_batches(
        self, pairs: Sequence[Pair]
    ) -> Iterator[tuple[Sequence[Pair], int, AbstractContextManager[Any]]]:
        """Yield (micro-batch, weight, context) for this process's share of `pairs`.

        The weight is the number of pairs. The context manager controls whether the backward pass
        synchronizes gradients. All processes must run equally many passes, so one with fewer
        micro-batches adds dummy ones with weight 0.
        """
        sharded = self.accelerator.distributed_type == DistributedType.FSDP
        # An unpacked model gathers its shards once per chat, so all ranks need equally many chats.
        singly = sharded and self._by_chat
        local = split_micro_batches(
            self._local_share(pairs), 0 if singly else self.config.forward_tokens
        )
        batches: list[tuple[Sequence[Pair], int]] = [(batch, len(batch)) for batch in local]
        n_here = torch.tensor([len(batches)], device=self.accelerator.device)
        n_most = int(self.accelerator.gather(n_here).max())
        if n_most > 1 and self.model.training and _uses_deepspeed():
            raise ConfigError(_NO_DEEPSPEED)
        batches += [(pairs[:1], 0)] * (n_most - len(batches))
        for index, (batch, weight) in enumerate(batches, 1):
            # Without synchronization, FSDP holds full gradients on every GPU and sums them in
            # bfloat16.
            syncs = sharded or index == n_most
            yield batch, weight, nullcontext() if syncs else self.accelerator.no_sync(self.model)

    def _backward(self, pairs: Sequence[Pair], share: float) -> Tensor:
        """Accumulate the gradients of a micro-batch's mean loss, multiplied by `share`.

        `share` is the micro-batch's fraction of the step's pairs. The loss is also multiplied by
        the number of processes, which turns Accelerate's average of their gradients into a sum.

        Returns:
            A tensor of four values: the scaled loss, the number of correctly ranked pairs, the sum
            of chosen minus rejected rewards, and the sum of absolute regression errors. All are 0
            if `share` is 0.
        """
        chosen_N, rejected_N = pair_rewards(self.model, pairs, self.config)
        rated = [i for i, pair in enumerate(pairs) if pair.score is not None]
        others = [i for i, pair in enumerate(pairs) if pair.score is None]
        errors = chosen_N[rated] - chosen_N.new_tensor([pairs[i].score for i in rated])
        loss = errors.float().square().sum() / len(pairs)
        if others:
            margins = [pairs[i].margin if self.config.margin else 0.0 for i in others]
            margin_N = torch.tensor(margins, device=chosen_N.device)
            sides = chosen_N[others], rejected_N[others], margin_N
            centering = self.config.center_rewards_coefficient
            loss = loss + len(others) / len(pairs) * bradley_terry_loss(*sides, centering)
        loss = share * loss
        self.accelerator.backward(loss * self.accelerator.num_processes)
        gap_N = (chosen_N - rejected_N)[others].detach()
        sums = (gap_N > 0).sum(), gap_N.sum(), errors.detach().abs().sum()
        return torch.stack([loss.detach(), *(total * bool(share) for total in sums)])


def pair_rewards(
    model: nn.Module, pairs: Sequence[Pair], config: TrainConfig
) -> tuple[Tensor, Tensor]:
    """Return the chosen and the rejected rewards [N] from one packed forward pass of `model`."""
    sides = [pair.chosen for pair in pairs] + [pair.rejected for pair in pairs]
    with warnings.catch_warnings():  # The rewards are never modified in place.
        warnings.filterwarnings("ignore", r"FSDP2-wrapped module \(FSDPTrainableModel")
        rewards: Tensor = model(pack(sides, config.numerics, MIN_SHARED_TOKENS))
    return rewards[: len(pairs)], rewards[len(pairs) :]


def cosine_with_warmup(config: TrainConfig, total: int) -> Schedule:
    """Build Transformers' `cosine_with_min_lr` schedule, which decays to `min_lr_ratio`.

    The linear warm-up has ceil(`warmup_ratio` * total) steps, as in Transformers' Trainer. A run of
    one step has no warm-up: warm-up starts at a learning rate of 0, so the only step would change
    no weights.
    """
    from transformers import get_scheduler

    scheduler: Any = get_scheduler(
        "cosine_with_min_lr",
        torch.optim.SGD([torch.zeros(1)], lr=config.lr),
        num_warmup_steps=math.ceil(config.warmup_ratio * total) if total > 1 else 0,
        num_training_steps=total,
        scheduler_specific_kwargs={"min_lr_rate": config.min_lr_ratio},
    )
    factor: Schedule = scheduler.lr_lambdas[0]
    return factor


def bradley_terry_loss(
    chosen_N: Tensor,
    rejected_N: Tensor,
    margin_N: Tensor | None = None,
    center_rewards_coefficient: float = 0.0,
) -> Tensor:
    """Return the mean negative log-likelihood of N preferences as a float32 scalar.

    The model is P(chosen is better) = sigmoid(r_chosen - r_rejected), as in
    bradley-terry-rm/llama3_8B_rm.py of RLHFlow/RLHF-Reward-Modeling. The margin (Llama 2, arXiv
    2307.09288) and the centering (Eisenstein et al., arXiv 2312.09244) follow TRL's RewardTrainer.
    The loss is computed in float32, because rounding dominates a bfloat16 difference of close
    rewards.

    Args:
        chosen_N: Rewards of the chosen responses, in any float dtype.
        rejected_N: Rewards of the rejected responses.
        margin_N: The minimum desired difference for each pair.
        center_rewards_coefficient: Weight of mean((chosen + rejected)^2), which fixes the reward
            offset that preferences leave undetermined. 0.01 is typical.
    """
    chosen_N = chosen_N.float()
    rejected_N = rejected_N.float()
    gap_N = chosen_N - rejected_N
    loss = -logsigmoid(gap_N if margin_N is None else gap_N - margin_N.float()).mean()
    if center_rewards_coefficient:
        loss = loss + center_rewards_coefficient * (chosen_N + rejected_N).square().mean()
    return loss


def new_trainer(
    model: TrainableModel,
    pairs: Sequence[Pair],
    config: TrainConfig,
    schedule: Callable[[int], Schedule] | None = None,
) -> Trainer:
    """Create a trainer at step 0. `schedule` builds a custom schedule from the number of steps."""
    torch.manual_seed(config.seed)
    total = n_steps(len(pairs), config.pairs_per_step, config.epochs)
    return Trainer(model, config, total, schedule(total) if schedule else None)


def train(trainer: Trainer, pairs: Sequence[Pair], on_step: OnStep) -> None:
    """Run every remaining step, calling `on_step` after each."""
    config = trainer.config
    order = steps(pairs, config.pairs_per_step, config.epochs, config.seed)
    for number, chunk in enumerate(order):
        if config.max_steps is not None and trainer.step_number >= config.max_steps:
            break
        if number == trainer.step_number:
            on_step(trainer.step(chunk))


@dataclass(frozen=True, slots=True)
class ScoredPairs:
    """An evaluation pair with the model's rewards for its chosen and its rejected response."""

    pair: Pair
    chosen: float
    rejected: float

    @property
    def right(self) -> bool:
        """Whether the chosen response has the higher reward. A tie counts as incorrect."""
        return self.chosen > self.rejected


def accuracy(judged: Sequence[ScoredPairs]) -> float:
    """Return the fraction of correctly ranked pairs."""
    return sum(result.right for result in judged) / len(judged)


def margin(judged: Sequence[ScoredPairs]) -> float:
    """Return the mean of the chosen reward minus the rejected reward."""
    return sum(result.chosen - result.rejected for result in judged) / len(judged)


def accuracy_by_kind(judged: Iterable[ScoredPairs]) -> dict[str, float]:
    """Return the accuracy for each subset (`Pair.kind`), in order of appearance."""
    return _success_rates((result.pair.kind, result.right) for result in judged)


def top1_accuracy_by_kind(judged: Sequence[ScoredPairs]) -> dict[str, float]:
    """Return, for each subset, the fraction of prompts whose best response scores highest."""
    rejected = {result.pair.rejected.input_ids.tobytes() for result in judged}
    wins: dict[tuple[str, bytes], bool] = {}
    for result in judged:
        best = result.pair.chosen.input_ids.tobytes()
        if best not in rejected:
            key = result.pair.kind, best
            wins[key] = wins.get(key, True) and result.right
    return _success_rates((kind, won) for (kind, _), won in wins.items())


def accuracy_table(judged: Sequence[ScoredPairs]) -> Iterator[str]:
    """Yield the lines of a table of pairwise and top-1 accuracy by subset, then overall."""
    yield f"{'held-out subset':<16} {'pair acc.':>11} {'top-1 acc.':>12}"
    tops = top1_accuracy_by_kind(judged)
    for kind, share in accuracy_by_kind(judged).items():
        yield f"{kind:<16} {share:>11.3f} {tops[kind]:>12.3f}"
    yield f"{'overall':<16} {accuracy(judged):>11.3f}  ({len(judged)} pairs)"


def _success_rates(outcomes: Iterable[tuple[str, bool]]) -> dict[str, float]:
    by_kind: dict[str, list[bool]] = {}
    for kind, outcome in outcomes:
        by_kind.setdefault(kind, []).append(outcome)
    return {kind: sum(values) / len(values) for kind, values in by_kind.items()}


def evaluation_row(step: int, judged: Sequence[ScoredPairs]) -> dict[str, Any]:
    """Return the metrics of a held-out evaluation as a row for the training log.

    The loss is the plain Bradley-Terry loss, without training's optional margin or reward
    centering.
    """
    pairs = [one for one in judged if one.pair.score is None]
    errors = [abs(one.chosen - one.pair.score) for one in judged if one.pair.score is not None]
    metrics: dict[str, Any] = {}
    if pairs:
        chosen_N, rejected_N = torch.tensor([[j.chosen, j.rejected] for j in pairs]).T
        metrics |= {
            "pairs": len(pairs),
            "loss": bradley_terry_loss(chosen_N, rejected_N).item(),
            "accuracy": accuracy(pairs),
            "margin": margin(pairs),
            "by_kind": accuracy_by_kind(pairs),
        }
    if errors:
        metrics |= {"answers": len(errors), "error": sum(errors) / len(errors)}
    return {"step": step, "evaluation": metrics}


def format_evaluation(evaluation: Mapping[str, Any]) -> str:
    """Format the metrics from `evaluation_row` as one line for the log."""
    words = []
    if n := evaluation.get("pairs"):
        share = evaluation["accuracy"]
        words.append(f"{round(share * n)} of {n} pairs correct, accuracy {share:.3f}")
    if n := evaluation.get("answers"):
        words.append(f"mean absolute error {evaluation['error']:.3f} over {n} responses")
    return "; ".join(words)


def draw(rows: Sequence[Mapping[str, Any]], path: Path) -> None:
    """Plot the training metrics by step, and mark the results of held-out evaluations.

    The metrics are the loss, the accuracy, the reward margin (chosen minus rejected) and the
    regression error.
    """
    from matplotlib.figure import Figure

    steps = [row for row in rows if "evaluation" not in row]
    held_out = [row for row in rows if "evaluation" in row]
    measures = ("loss", "accuracy", "margin", "error")
    shown = [name for name in measures if any(row.get(name) is not None for row in steps)]
    figure = Figure(figsize=(4 * len(shown), 3.6), layout="constrained")
    for axes, name in zip(figure.subplots(1, len(shown)), shown, strict=True):
        for kind, style, points in (
            ("training", "-", [(r["step"], r.get(name)) for r in steps]),
            ("never trained on", "o-", [(r["step"], r["evaluation"].get(name)) for r in held_out]),
        ):
            if known := [(step, value) for step, value in points if value is not None]:
                axes.plot(*zip(*known, strict=True), style, lw=1, label=kind)
        axes.set(title=name, xlabel="step")
        axes.grid(alpha=0.3)
        axes.legend()
    save_figure(figure, path)
