"""PPO's updates against the papers' formulas, and the rollouts that they learn from."""

import json
import math
import shutil
from dataclasses import replace

import pytest
import torch
from support.gradients import infinite_gradient

from cluster.config import TransformConfig
from cluster.errors import ConfigError, NotFinite
from cluster.rlhf.config import LossConfig, PpoConfig, Sampling
from cluster.rlhf.policy import Policy
from cluster.rlhf.ppo import losses
from cluster.rlhf.ppo.learner import Learner
from cluster.rlhf.ppo.rollouts import Rollout, RolloutWorker, export_weights

ROLLOUTS = [
    Rollout((0, 7, 8, 9, 10), (11, 12, 3), True),
    Rollout((0, 7, 8, 9, 10), (21, 22, 23, 24, 25, 3), True),
    Rollout((0, 30, 31), (32,), False),
    Rollout((0, 7, 8, 9, 10), (50, 3), True),
    Rollout((0, 30, 31), (40, 41), True),
]
GROUPS = [0, 0, 1, 0, 1]
REWARDS = [3.0, 30.0, 1.5, -3.0, 0.5]
SHAPED = torch.tensor([3.0, 10.0, 0.5, -3.0, 0.5])  # one clipped, one penalized for truncation
SAMPLING = Sampling(n=2, max_new_tokens=24, temperature=0.7)
LOSS = LossConfig(kl_coef=0.5, kl_target=100.0, kl_horizon=10, gamma=0.9, lam=0.8)
CONFIG = PpoConfig(sampling=SAMPLING, loss=LOSS, num_ppo_epochs=1, lr=1e-3, max_grad_norm=1e9)
PROMPTS = [[{"role": "user", "content": f"Say {10**i}."}] for i in range(4)]
ZERO = torch.zeros(1, 1)
ONE = torch.ones(1, 1)


def updated_once(policy, **changes):
    learner = Learner(Policy.load(str(policy)), replace(CONFIG, **changes))
    learner.update(ROLLOUTS, REWARDS, GROUPS, seed=0)
    return learner


@pytest.mark.thorough
def test_a_non_finite_gradient_changes_no_weight(small_policy):
    learner = Learner(Policy.load(str(small_policy)), CONFIG)
    with infinite_gradient(), pytest.raises(NotFinite, match="non-finite loss or gradient"):
        learner.update(ROLLOUTS, REWARDS, GROUPS, seed=0)
    initial = Policy.load(str(small_policy)).module.state_dict()
    torch.testing.assert_close(learner.policy.module.state_dict(), initial, rtol=0, atol=0)


def before_each_token(module, rollout):
    """Run `module` on one rollout, and return its output before each response token."""
    [output] = module(torch.tensor([rollout.prompt_ids + rollout.response_ids]))[0]
    return output[len(rollout.prompt_ids) - 1 : -1]


def log_probs(policy, rollout):
    drawn = torch.distributions.Categorical(logits=before_each_token(policy.module, rollout) / 0.7)
    return drawn.log_prob(torch.tensor(rollout.response_ids))


def expected_gae(critic, costs):
    """Return the whitened GAE advantages of all tokens, and the critic's loss."""
    actual = []
    for rollout, reward, cost in zip(ROLLOUTS, SHAPED, costs, strict=True):
        values = critic.head(before_each_token(critic.body, rollout))[:, 0].detach()
        errors = torch.cat([0.9 * values[1:], reward[None]]) - cost - values
        for t in range(len(errors)):
            actual += [sum(error * (0.9 * 0.8) ** n for n, error in enumerate(errors[t:]))]
    actual = torch.stack(actual)
    return (actual - actual.mean()) / actual.std(correction=0), actual.square().mean().item() / 2


def expected_group_advantages(estimator, costs):
    rewards = SHAPED - torch.stack([c.sum() for c in costs]) if estimator == "rloo" else SHAPED
    actual = []
    for reward, number, cost in zip(rewards, GROUPS, costs, strict=True):
        group = rewards[torch.tensor(GROUPS) == number]
        rloo = reward - (group.sum() - reward) / (len(group) - 1)
        grpo = ((reward - group.mean()) / group.std()).nan_to_num()
        actual += [rloo if estimator == "rloo" else grpo] * len(cost)
    return torch.stack(actual), 0


@pytest.mark.slow
@pytest.mark.parametrize("micro", [None, 1, 3])
@pytest.mark.parametrize("name", ["gae", "grpo", "rloo"])
def test_an_update_follows_the_published_objective_for_any_micro_batch(small_policy, name, micro):
    learner = updated_once(small_policy, advantage_estimator=name, micro_train_batch_size=micro)
    start = Policy.load(str(small_policy))
    weights = list(learner.policy.module.parameters())
    kls = [log_probs(learner.policy, one) - log_probs(start, one) for one in ROLLOUTS]
    kl_coef = 0.5 * (1 - 0.2 * 5 / 10)  # lowered, since the KL was below its target
    kl = torch.cat(kls)
    costs = [kl_coef * one.detach() for one in kls]
    advantages, value_loss = (
        expected_gae(learner.critic, costs)
        if name == "gae"
        else expected_group_advantages(name, costs)
    )
    loss = -(advantages * (kl - kl.detach()).exp()).mean()
    if name == "grpo":
        loss += kl_coef * ((-kl).exp() - 1 + kl).mean()
    gradients = torch.autograd.grad(loss, weights)
    assert (advantages * kl).sum() > 0  # the first update favored the better responses

    update = learner.update(ROLLOUTS, REWARDS, GROUPS, seed=1)
    torch.testing.assert_close([one.grad for one in weights], gradients, atol=1e-5, rtol=1e-3)
    actual = update.policy_loss, update.value_loss, update.kl, update.reward_clip_fraction
    assert actual == pytest.approx((loss.item(), value_loss, kl.sum().item() / 5, 1 / 5), abs=1e-5)


def test_a_null_missing_eos_penalty_equals_zero(small_policy):
    none, zero = (
        updated_once(small_policy, loss=replace(LOSS, missing_eos_penalty=penalty)).policy.module
        for penalty in (None, 0.0)
    )
    torch.testing.assert_close(none.state_dict(), zero.state_dict())


@pytest.mark.parametrize(
    ("ratio", "advantage", "expected", "binds"),
    [(1.5, 1.0, -1.2, 1), (0.5, 1.0, -0.5, 0), (1.5, -1.0, 1.5, 0), (0.5, -1.0, 0.8, 1)],
)
def test_the_objective_is_clipped_where_that_is_worse(ratio, advantage, expected, binds):
    terms = math.log(ratio) * ONE, ZERO, advantage * ONE, ONE, 0.2
    assert losses.policy_loss(*terms).item() == pytest.approx(expected)
    assert losses.clip_fraction(*terms).item() == binds


def test_the_value_loss_is_the_larger_of_the_clipped_and_unclipped_errors():
    assert losses.value_loss(2 * ONE, ZERO, 2 * ONE, ONE, clip=0.5) == 0.5 * 1.5**2


def test_whitened_rewards_keep_their_mean():
    rewards, mask = torch.tensor([[1.0, 7.0, 99.0], [1.0, 1.0, 0.0]])
    assert losses.whiten(rewards, mask, shift_mean=False).tolist() == pytest.approx([3, 5, 0])


@pytest.mark.parametrize(("seen", "factor"), [(12.0, 1.02), (6.0, 1.0), (0.0, 0.98), (6.6, 1.01)])
def test_the_kl_coefficient_adapts_to_its_target(seen, factor):
    assert losses.next_kl_coef(0.1, seen, 6.0, n=100, horizon=1000) == pytest.approx(0.1 * factor)


@pytest.mark.thorough
@pytest.mark.parametrize("estimator", ["gae", "grpo"])
def test_a_restored_learner_makes_the_same_update(small_policy, tmp_path, estimator):
    saved = updated_once(small_policy, advantage_estimator=estimator, mini_batch_size=2)
    saved.save(tmp_path)
    loaded = Learner(Policy.load(str(small_policy)), saved.config)
    loaded.load(tmp_path)
    assert saved.update(ROLLOUTS, REWARDS, GROUPS, 1) == loaded.update(ROLLOUTS, REWARDS, GROUPS, 1)


@pytest.mark.parametrize(
    "settings", [{"advantage_estimator": "grpo"}, {"transforms": (TransformConfig("centre"),)}]
)
def test_comparing_responses_needs_more_than_one_per_prompt(small_policy, settings):
    with pytest.raises(ConfigError, match=r"sampling\.n"):
        updated_once(small_policy, sampling=Sampling(n=1), **settings)


def test_a_rollout_depends_only_on_weights_prompts_and_seed(small_policy):
    worker = RolloutWorker(str(small_policy))
    policy = Policy.load(str(small_policy))
    start = export_weights(policy)
    changed = {name: value * 1.5 for name, value in start.items()}
    calls = (start, "a"), (changed, "b"), (start, "a"), ({}, "a")
    first, other, again, unread = (worker.rollouts(*call, PROMPTS, SAMPLING, 5) for call in calls)
    assert first == again == unread != other  # weights that the worker has are not read again
    for one, (prompt, text) in zip(*first, strict=True):
        assert list(one.prompt_ids) == policy.prompt_ids(prompt)
        assert policy.tokenizer.decode(one.response_ids, skip_special_tokens=True).strip() == text


def test_the_checkpoints_own_generation_settings_change_no_sample(tmp_path, small_policy):
    filters = {"repetition_penalty": 5.0, "min_p": 0.2, "typical_p": 0.2, "epsilon_cutoff": 0.05}
    filters["suppress_tokens"] = list(range(40, 120))
    file = shutil.copytree(small_policy, tmp_path / "policy") / "generation_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | filters))
    plain = Policy.load(str(small_policy))
    filtered = Policy.load(str(file.parent))
    assert plain.sample(PROMPTS, SAMPLING, seed=7) == filtered.sample(PROMPTS, SAMPLING, seed=7)


def test_a_bfloat16_policy_samples_from_the_float32_weights_that_are_trained(small_policy):
    policy = updated_once(small_policy, bf16=True).policy
    sent = export_weights(policy, bf16=True)
    worker = RolloutWorker(str(small_policy), bf16=True)
    assert policy.module.dtype == torch.float32
    assert {one.itemsize for one in sent.values()} == {2}
    held = worker._policy.module.state_dict()
    trained = policy.module.bfloat16().state_dict()
    assert not torch.equal(held["lm_head.weight"], trained["lm_head.weight"])
    worker.rollouts(sent, "a", PROMPTS[:1], SAMPLING, 0)
    torch.testing.assert_close(held, trained, atol=0, rtol=0)
