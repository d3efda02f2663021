"""The PPO learner, which updates the policy and the optional critic from a step's rollouts.

An update depends only on the previous weights, optimizer state and KL coefficient, and on the
rollouts, the rewards and the seed. Splitting a mini-batch into micro-batches only affects rounding.
The KL is measured against the run's initial policy. See `losses` for the sources of the formulas.

Shape legend: N rollouts, P longest prompt, T longest response, L = P + T.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import log_softmax

from cluster.data.transforms import uses_groups
from cluster.errors import ConfigError
from cluster.rlhf.config import PpoConfig
from cluster.rlhf.divergence import check_step
from cluster.rlhf.policy import Policy
from cluster.rlhf.ppo import losses
from cluster.rlhf.ppo.losses import Targets, gae_targets, group_targets
from cluster.rlhf.ppo.rollouts import Rollout


@dataclass(frozen=True, slots=True)
class Update:
    """The metrics of one update. Losses and `clip_fraction` are means over the optimizer steps.

    Attributes:
        kl: KL divergence from the reference before the update, in nats per response.
        kl_coef: The KL coefficient that the update used.
        value_loss: The critic's loss, or 0 without a critic.
        clip_fraction: Fraction of tokens whose objective was clipped.
        explained_variance: Fraction of the variance of the returns that the critic predicted, or 0
            without a critic.
        reward_clip_fraction: Fraction of responses whose reward was clipped.
    """

    kl: float
    kl_coef: float
    policy_loss: float
    value_loss: float
    clip_fraction: float
    explained_variance: float
    reward_clip_fraction: float


class Learner:
    """Trains `policy` in place with PPO, GRPO or RLOO. `critic` is None for GRPO and RLOO."""

    def __init__(self, policy: Policy, config: PpoConfig) -> None:
        gae = config.advantage_estimator == "gae"
        if not gae and config.sampling.n < 2:
            raise ConfigError(
                f"advantage estimator `{config.advantage_estimator}` requires `ppo.sampling.n` of "
                f"at least 2, got {config.sampling.n}"
            )
        if uses_groups(config.transforms) and config.sampling.n < 2:
            raise ConfigError(
                "`ppo.transforms` compares the responses to a prompt, which gives a single "
                "response 0; set `ppo.sampling.n` to at least 2, or remove that transform"
            )
        self.policy = policy
        self.config = config
        self.kl_coef = config.loss.kl_coef
        self.critic = Critic(policy) if gae else None
        reference = copy.deepcopy(policy.module).eval().requires_grad_(False)
        self._reference = reference.bfloat16() if config.bf16 else reference
        for part in policy.module.modules():
            if isinstance(part, torch.nn.Dropout):
                part.p = 0.0
        groups = [{"params": list(policy.module.parameters()), "lr": float(config.lr)}]
        if self.critic is not None:
            groups.append({"params": list(self.critic.parameters()), "lr": float(config.value_lr)})
        self._optimizer = torch.optim.AdamW(groups, weight_decay=0.0)

    def update(
        self,
        rollouts: Sequence[Rollout],
        rewards: Sequence[float],
        groups: Sequence[int],
        seed: int,
    ) -> Update:
        """Run the optimizer steps for one batch of rollouts, and return their metrics.

        `groups` has one id per rollout, which is equal for the rollouts of the same prompt.
        """
        batch = pad_rollouts(rollouts, self.policy.device)
        shaped_N, clipped_rewards = self._shape_rewards(rollouts, rewards)
        with torch.no_grad():
            targets = self._targets(batch, shaped_N, groups)
        steps = [
            self._step(batch, targets, rows) for rows in self._mini_batches(len(rollouts), seed)
        ]
        policy_loss, value_loss, clipped = (sum(c) / len(c) for c in zip(*steps, strict=True))
        kl = self._kl(batch, targets)
        kl_coef = self.kl_coef
        self._follow_kl_target(kl, len(rollouts))
        explained = _explained_variance(targets, batch.response_NT)
        return Update(kl, kl_coef, policy_loss, value_loss, clipped, explained, clipped_rewards)

    def save(self, folder: Path) -> None:
        """Save the policy, critic, optimizer state and KL coefficient to `folder`."""
        self.policy.save(folder / "policy")
        state = {
            "critic": None if self.critic is None else self.critic.state_dict(),
            "optimizer": self._optimizer.state_dict(),
            "kl_coef": self.kl_coef,
        }
        torch.save(state, folder / "learner.pt")

    def load(self, folder: Path) -> None:
        """Restore a checkpoint from `save`. The reference remains the run's initial policy."""
        saved = Policy.load(str(folder / "policy"))
        self.policy.module.load_state_dict(saved.module.state_dict())
        state = torch.load(folder / "learner.pt", map_location=self.policy.device)
        if self.critic is not None:
            self.critic.load_state_dict(state["critic"])
        self._optimizer.load_state_dict(state["optimizer"])
        self.kl_coef = state["kl_coef"]

    def _shape_rewards(
        self, rollouts: Sequence[Rollout], rewards: Sequence[float]
    ) -> tuple[Tensor, float]:
        """Clip the rewards and penalize truncation. Also return the fraction that was clipped."""
        loss = self.config.loss
        cut_off_N = torch.tensor([not rollout.finished for rollout in rollouts])
        given_N = torch.tensor(list(rewards), dtype=torch.float32)
        kept_N = given_N.clamp(*loss.reward_clip_range) if loss.reward_clip_range else given_N
        fraction = (kept_N != given_N).float().mean().item()
        shaped_N = kept_N - (loss.missing_eos_penalty or 0.0) * cut_off_N
        return shaped_N.to(self.policy.device), fraction

    def _targets(self, batch: RolloutBatch, rewards_N: Tensor, groups: Sequence[int]) -> Targets:
        config = self.config
        mask_NT = batch.response_NT
        self.policy.module.eval()
        old_NT = self._log_probs(self.policy.module, batch)
        reference_NT = self._log_probs(self._reference, batch)
        if self.critic is None:
            return group_targets(
                config.advantage_estimator,
                old_NT,
                reference_NT,
                rewards_N,
                groups,
                mask_NT,
                config.loss,
                self.kl_coef,
            )
        self.critic.eval()
        parts = []
        for rows in self._micro_batches(torch.arange(len(mask_NT))):
            with self._autocast():
                parts.append(self.critic(batch.rows(rows)))
        values_NT = torch.cat(parts)
        return gae_targets(
            old_NT, reference_NT, values_NT, rewards_N, mask_NT, config.loss, self.kl_coef
        )

    def _step(
        self, batch: RolloutBatch, targets: Targets, rows: Tensor
    ) -> tuple[float, float, float]:
        """Take one optimizer step on the rollouts of `batch` whose indices are in `rows`.

        Return the policy loss, the value loss and the fraction of tokens whose objective was
        clipped.
        """
        self.policy.module.train()
        self._optimizer.zero_grad()
        n_tokens = batch.response_NT[rows].sum()
        sums = torch.zeros(3)
        for micro in self._micro_batches(rows):
            part = batch.rows(micro)
            share = part.response_NT.sum() / n_tokens
            losses = self._losses(part, targets.rows(micro))
            loss = losses[0] + self.config.loss.vf_coef * losses[1]
            (share * loss).backward()  # type: ignore[no-untyped-call]
            sums += torch.stack(losses).detach().cpu() * share.cpu()
        policy_loss, value_loss, clipped = sums.tolist()
        for group in self._optimizer.param_groups:
            norm = torch.nn.utils.clip_grad_norm_(group["params"], self.config.max_grad_norm)
            check_step("a PPO update", policy_loss + value_loss, norm.item())
        self._optimizer.step()
        return policy_loss, value_loss, clipped

    def _losses(self, batch: RolloutBatch, targets: Targets) -> tuple[Tensor, Tensor, Tensor]:
        """Return the policy loss, value loss and clip fraction, averaged over tokens."""
        loss = self.config.loss
        mask_NT = batch.response_NT
        with self._autocast():
            new_NT = response_log_probs(self.policy.module, batch, self._temperature)
        old_NT = targets.log_probs
        advantages_NT = targets.advantages
        clipping = old_NT, advantages_NT, mask_NT, loss.cliprange
        policy_loss = losses.policy_loss(new_NT, *clipping)
        if self.config.advantage_estimator == "grpo" and self.kl_coef:
            kl_NT = losses.kl_per_token(new_NT, targets.reference, "k3")
            policy_loss = policy_loss + self.kl_coef * losses.masked_mean(kl_NT, mask_NT)
        value_loss = torch.zeros_like(policy_loss)
        if self.critic is not None and targets.values is not None and targets.returns is not None:
            with self._autocast():
                values_NT = self.critic(batch)
            value_loss = losses.value_loss(
                values_NT, targets.values, targets.returns, mask_NT, loss.cliprange_value
            )
        return policy_loss, value_loss, losses.clip_fraction(new_NT.detach(), *clipping)

    @property
    def _temperature(self) -> float:
        return self.config.sampling.temperature

    def _autocast(self) -> AbstractContextManager[Any]:
        kind = self.policy.device.type
        return torch.autocast(kind, torch.bfloat16, enabled=self.config.bf16)

    def _log_probs(self, module: Any, batch: RolloutBatch) -> Tensor:
        parts = []
        for rows in self._micro_batches(torch.arange(len(batch.ids_NL))):
            with self._autocast():
                parts.append(response_log_probs(module, batch.rows(rows), self._temperature))
        return torch.cat(parts)

    def _micro_batches(self, rows: Tensor) -> Iterator[Tensor]:
        """Split `rows` into micro-batches, by default of the size of a mini-batch."""
        yield from _split(rows, self.config.micro_train_batch_size or self.config.mini_batch_size)

    def _mini_batches(self, n: int, seed: int) -> Iterator[Tensor]:
        generator = torch.Generator().manual_seed(seed)
        for _ in range(self.config.num_ppo_epochs):
            yield from _split(torch.randperm(n, generator=generator), self.config.mini_batch_size)

    def _kl(self, batch: RolloutBatch, targets: Targets) -> float:
        """Return the KL from the reference before the update, in nats per response."""
        estimator = self.config.loss.kl_estimator
        kl_NT = losses.kl_per_token(targets.log_probs, targets.reference, estimator)
        return (kl_NT * batch.response_NT).sum(1).mean().item()

    def _follow_kl_target(self, kl: float, n: int) -> None:
        loss = self.config.loss
        if loss.kl_target is not None:
            self.kl_coef = losses.next_kl_coef(self.kl_coef, kl, loss.kl_target, n, loss.kl_horizon)


def _split(index: Tensor, size: int) -> list[Tensor]:
    return [index[i : i + size] for i in range(0, len(index), size)]


def _explained_variance(targets: Targets, mask_NT: Tensor) -> float:
    if targets.returns is None or targets.values is None:
        return 0.0
    inside = mask_NT.bool()
    returns = targets.returns[inside]
    values = targets.values[inside]
    return float(1 - (returns - values).var() / returns.var().clamp(min=1e-8))


class Critic(nn.Module):
    """PPO's value model, which predicts each response token's return from the tokens before it.

    It is a separate copy of the policy's transformer, with a linear head that starts at zero.
    """

    def __init__(self, policy: Policy) -> None:
        super().__init__()
        self.body = copy.deepcopy(policy.module.base_model)
        width = policy.module.config.get_text_config().hidden_size
        self.head = nn.Linear(width, 1, device=policy.device)
        nn.init.zeros_(self.head.weight)
        nn.init.zeros_(self.head.bias)

    def forward(self, batch: RolloutBatch) -> Tensor:
        """Return a value [N, T] per response token, from the tokens before it; 0 on padding."""
        hidden_NLD = self.body(
            input_ids=batch.ids_NL,
            attention_mask=batch.mask_NL,
            position_ids=batch.positions_NL,
            use_cache=False,
        ).last_hidden_state
        before_NTD = hidden_NLD[:, batch.prompt_len - 1 : -1]
        values_NT: Tensor = self.head(before_NTD)[..., 0] * batch.response_NT
        return values_NT.to(torch.float32)


@dataclass(frozen=True, slots=True)
class RolloutBatch:
    """A batch of rollouts as tensors, with left-padded prompts and right-padded responses.

    Attributes:
        mask_NL: 1 on tokens and 0 on padding.
        response_NT: 1.0 on response tokens and 0.0 on padding.
    """

    ids_NL: Tensor
    mask_NL: Tensor
    response_NT: Tensor

    @property
    def prompt_len(self) -> int:
        return self.ids_NL.shape[1] - self.response_NT.shape[1]

    @property
    def positions_NL(self) -> Tensor:
        return (self.mask_NL.cumsum(1) - 1).clamp(min=0)

    def rows(self, index: Tensor) -> RolloutBatch:
        """Return a batch of only the rollouts whose indices are in `index`."""
        return RolloutBatch(self.ids_NL[index], self.mask_NL[index], self.response_NT[index])


def pad_rollouts(rollouts: Sequence[Rollout], device: torch.device) -> RolloutBatch:
    """Pad rollouts into a batch. Raises ValueError if there are none."""
    prompt_len = max(len(r.prompt_ids) for r in rollouts)
    width = max(len(r.response_ids) for r in rollouts)
    ids_NL = torch.zeros(len(rollouts), prompt_len + width, dtype=torch.long)
    mask_NL = torch.zeros_like(ids_NL)
    for row, rollout in enumerate(rollouts):
        start = prompt_len - len(rollout.prompt_ids)
        ids = torch.tensor([*rollout.prompt_ids, *rollout.response_ids])
        ids_NL[row, start : start + len(ids)] = ids
        mask_NL[row, start : start + len(ids)] = 1
    response_NT = mask_NL[:, prompt_len:].float()
    return RolloutBatch(ids_NL.to(device), mask_NL.to(device), response_NT.to(device))


def response_log_probs(module: Any, batch: RolloutBatch, temperature: float) -> Tensor:
    """Return the log-probability of each response token, shape [N, T], and 0 on padding."""
    logits = module(
        input_ids=batch.ids_NL,
        attention_mask=batch.mask_NL,
        position_ids=batch.positions_NL,
        logits_to_keep=batch.response_NT.shape[1] + 1,
        use_cache=False,
    ).logits[:, :-1]
    every_NTV = log_softmax(logits.float() / temperature, -1)
    ids_NT1 = batch.ids_NL[:, batch.prompt_len :, None]
    return every_NTV.gather(-1, ids_NT1)[..., 0] * batch.response_NT
