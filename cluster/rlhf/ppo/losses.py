"""PPO losses, KL penalties and advantage estimators, as pure functions of tensors.

The objective follows Schulman et al. 2017 (arXiv 1707.06347) and the advantages Schulman et al.
2015 (arXiv 1506.02438). The KL penalty and its controller follow Ziegler et al. 2019 (arXiv
1909.08593), and the KL estimators J. Schulman's note "Approximating KL divergence". Whitening and
the position of the reward follow TRL's PPOTrainer.

Shape legend: N responses, T tokens per response. mask_NT is 1.0 on response tokens, including the
end-of-turn token, and 0.0 on padding. Results on padding are 0 or meaningless.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from cluster.config import TransformConfig
from cluster.data import transforms
from cluster.rlhf.config import AdvantageEstimator, Estimator, LossConfig


def kl_per_token(policy_NT: Tensor, reference_NT: Tensor, estimator: Estimator) -> Tensor:
    """Estimate KL(policy || reference) at each sampled token from its log-probabilities.

    k1 is unbiased and may be negative; k3 is never negative.
    """
    log_ratio_NT = reference_NT - policy_NT
    if estimator == "k1":
        return -log_ratio_NT
    return torch.expm1(log_ratio_NT) - log_ratio_NT


def token_rewards(rewards_N: Tensor, kl_NT: Tensor, kl_coef: float, mask_NT: Tensor) -> Tensor:
    """Return -kl_coef * KL at each token, plus the response's reward at its last token."""
    shaped_NT = -kl_coef * kl_NT * mask_NT
    last_N = mask_NT.sum(1).long() - 1
    shaped_NT[torch.arange(len(rewards_N)), last_N] += rewards_N
    return shaped_NT


def generalized_advantages(
    rewards_NT: Tensor, values_NT: Tensor, mask_NT: Tensor, gamma: float, lam: float
) -> tuple[Tensor, Tensor]:
    """Return advantages_NT and returns_NT, where returns = advantages + values.

    Each response is a complete episode, so the value after its last token is 0.
    """
    advantages_NT = torch.zeros_like(rewards_NT)
    following_N = torch.zeros_like(rewards_NT[:, 0])
    next_value_N = torch.zeros_like(following_N)
    for t in reversed(range(rewards_NT.shape[1])):
        inside_N = mask_NT[:, t]
        delta_N = rewards_NT[:, t] + gamma * next_value_N - values_NT[:, t]
        following_N = inside_N * (delta_N + gamma * lam * following_N)
        next_value_N = inside_N * values_NT[:, t]
        advantages_NT[:, t] = following_N
    return advantages_NT, (advantages_NT + values_NT) * mask_NT


def masked_mean(values_NT: Tensor, mask_NT: Tensor) -> Tensor:
    """Average over the tokens of all responses, with equal weight per token."""
    return (values_NT * mask_NT).sum() / mask_NT.sum()


def whiten(values_NT: Tensor, mask_NT: Tensor, shift_mean: bool = True) -> Tensor:
    """Scale values to unit variance over all tokens. The mean becomes 0 only if `shift_mean`."""
    mean = masked_mean(values_NT, mask_NT)
    variance = masked_mean((values_NT - mean).square(), mask_NT)
    whitened_NT = (values_NT - mean) * torch.rsqrt(variance + 1e-8)
    return (whitened_NT if shift_mean else whitened_NT + mean) * mask_NT


def policy_loss(
    new_NT: Tensor, old_NT: Tensor, advantages_NT: Tensor, mask_NT: Tensor, clip: float
) -> Tensor:
    """Return PPO's clipped surrogate loss, given new and old log-probabilities per token."""
    ratio_NT = (new_NT - old_NT).exp()
    clipped_NT = ratio_NT.clamp(1 - clip, 1 + clip)
    worse_NT = torch.maximum(-advantages_NT * ratio_NT, -advantages_NT * clipped_NT)
    return masked_mean(worse_NT, mask_NT)


def value_loss(
    new_NT: Tensor, old_NT: Tensor, returns_NT: Tensor, mask_NT: Tensor, clip: float
) -> Tensor:
    """Return PPO's value loss: half the larger of the unclipped and clipped squared errors."""
    near_NT = old_NT + (new_NT - old_NT).clamp(-clip, clip)
    worse_NT = torch.maximum((new_NT - returns_NT).square(), (near_NT - returns_NT).square())
    return 0.5 * masked_mean(worse_NT, mask_NT)


def clip_fraction(
    new_NT: Tensor, old_NT: Tensor, advantages_NT: Tensor, mask_NT: Tensor, clip: float
) -> Tensor:
    """Return the fraction of tokens whose objective is clipped, as TRL and OpenRLHF count it.

    A token counts if its ratio is out of range and the clipped objective is the worse one.
    """
    ratio_NT = (new_NT - old_NT).exp()
    clipped_NT = ratio_NT.clamp(1 - clip, 1 + clip)
    binds_NT = -advantages_NT * clipped_NT > -advantages_NT * ratio_NT
    return masked_mean(binds_NT.float(), mask_NT)


def next_kl_coef(kl_coef: float, seen: float, target: float, n: int, horizon: int) -> float:
    """Return the adapted KL coefficient after `n` responses with a mean KL of `seen`.

    The coefficient increases if `seen` is above `target`, and decreases if it is below.
    """
    error = min(0.2, max(-0.2, seen / target - 1))
    return kl_coef * (1 + error * n / horizon)


# GAE (arXiv 1506.02438) uses a critic's value for each token. GRPO (arXiv 2402.03300) and RLOO
# (arXiv 2402.14740) instead compare the responses to one prompt, so all tokens of a response have
# the same advantage. RLOO subtracts the KL from the reward, and GRPO adds it to the loss. If all
# other responses to its prompt failed, a response has an advantage of 0.

_BASELINE = {"grpo": TransformConfig("normalise"), "rloo": TransformConfig("leave_one_out")}


@dataclass(frozen=True, slots=True)
class Targets:
    """Per-token values that stay fixed during the optimizer steps of one update, each [N, T].

    Attributes:
        log_probs: Log-probabilities under the policy before the update.
        reference: Log-probabilities under the run's initial policy.
        values: The critic's values, or None without a critic.
        returns: The critic's regression targets, or None without a critic.
    """

    log_probs: Tensor
    reference: Tensor
    advantages: Tensor
    values: Tensor | None = None
    returns: Tensor | None = None

    def rows(self, index: Tensor) -> Targets:
        """Return the targets of only the responses whose indices are in `index`."""
        return Targets(
            self.log_probs[index],
            self.reference[index],
            self.advantages[index],
            None if self.values is None else self.values[index],
            None if self.returns is None else self.returns[index],
        )


def gae_targets(
    log_probs_NT: Tensor,
    reference_NT: Tensor,
    values_NT: Tensor,
    rewards_N: Tensor,
    mask_NT: Tensor,
    loss: LossConfig,
    kl_coef: float,
) -> Targets:
    """Compute GAE advantages and returns, with the KL penalty in each token's reward."""
    kl_NT = kl_per_token(log_probs_NT, reference_NT, loss.kl_estimator)
    shaped_NT = token_rewards(rewards_N, kl_NT, kl_coef, mask_NT)
    if loss.whiten_rewards:
        shaped_NT = whiten(shaped_NT, mask_NT, shift_mean=False)
    advantages_NT, returns_NT = generalized_advantages(
        shaped_NT, values_NT, mask_NT, loss.gamma, loss.lam
    )
    if loss.whiten_advantages:
        advantages_NT = whiten(advantages_NT, mask_NT)
    return Targets(log_probs_NT, reference_NT, advantages_NT, values_NT, returns_NT)


def group_targets(
    estimator: AdvantageEstimator,
    log_probs_NT: Tensor,
    reference_NT: Tensor,
    rewards_N: Tensor,
    groups_N: Sequence[int],
    mask_NT: Tensor,
    loss: LossConfig,
    kl_coef: float,
) -> Targets:
    """Compute `grpo` or `rloo` advantages among responses with the same value in `groups_N`."""
    if estimator == "rloo":
        kl_NT = kl_per_token(log_probs_NT, reference_NT, loss.kl_estimator)
        rewards_N = rewards_N - kl_coef * (kl_NT * mask_NT).sum(1)
    advantages = transforms.apply_by_group(
        rewards_N.cpu().numpy(), groups_N, [_BASELINE[estimator]]
    )
    advantages_N = torch.from_numpy(advantages).to(mask_NT)
    return Targets(log_probs_NT, reference_NT, advantages_N[:, None] * mask_NT)
