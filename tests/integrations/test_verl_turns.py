"""The service's turn, and the configs that `verl_turns` rejects. tests/trainers trains with it."""

import math
from unittest.mock import Mock

import pytest
import torch
from support.rollouts import make_tokenizer

from cluster import ClusterConfig, HttpClient
from cluster.config.loader import parse_config
from cluster.errors import ConfigError, InvalidInput, NotReady, TooLong
from cluster.integrations import verl_launch, verl_settings
from cluster.integrations.discovery import TURNS_VARIABLE, identify_service
from cluster.integrations.service import HookService
from cluster.integrations.verl_plus import add_service_reward
from cluster.integrations.verl_step import NoReward, Rollout, SharedService, StepScorer
from cluster.integrations.verl_turns import check_config
from cluster.rewards.plan import RewardPlan

WHOLE = {"reward.reward_manager": {"name": "RewardManager"}}
OWN_FUNCTION = {"reward.custom_reward_function.path": "own.py"}
GDPO = {"algorithm.adv_estimator": "gdpo", "algorithm.gdpo_reward_keys": ["acc"]}


def filtered_by(metric):
    return {"algorithm.filter_groups": {"enable": True, "metric": metric}}


@pytest.mark.parametrize(
    ("changes", "remedy"),
    [
        ({"trainer.use_v1": None}, "verl 0.7.1 or later"),
        ({"trainer.v1.trainer_mode": "colocate_async"}, "main_ppo .*verl_plus"),
        (WHOLE | {"trainer.v1.trainer_mode": "separate_async"}, r"integrations\.verl$"),
        ({"trainer.v1.sync.parameter_sync_step": 2}, "parameter_sync_step=1"),
        ({"reward.reward_model.enable": True}, "enable=false.*name=RewardManager"),
        ({"reward.custom_reward_function.path": "pkg://cluster.integrations.verl"}, "remove that"),
        (WHOLE | filtered_by(None) | OWN_FUNCTION, "ignore_function=true"),
        (filtered_by("reward_cluster/correct"), "such as acc"),
        (WHOLE | filtered_by("acc"), "main_ppo"),
        (GDPO, "use_v1=false"),
        (GDPO | {"trainer.use_v1": False}, "add reward_cluster"),
    ],
)
def test_a_config_that_cannot_take_turns_gets_a_remedy(changes, remedy):
    usual = {"trainer.use_v1": True} | filtered_by("reward")
    check_config(usual)
    with pytest.raises(ConfigError, match=remedy):
        check_config(usual | changes)


@pytest.mark.parametrize("use_v1", [True, False, None])
def test_a_verl_with_one_trainer_gets_advice_that_works_there(use_v1, monkeypatch):
    monkeypatch.setattr(verl_settings, "find_spec", lambda _: None)
    config = {"trainer.use_v1": use_v1}
    check_config(config)
    with pytest.raises(ConfigError, match="trainer_mode=sync"):
        check_config(config | {"trainer.v1.trainer_mode": "colocate_async"})
    with pytest.raises(ConfigError, match=r"another .* install verl 0\.9 and set trainer"):
        check_config(config | GDPO)


@pytest.fixture
def control(url, monkeypatch):
    """Records the calls of `sleep` and `wake`."""
    calls = Mock()
    monkeypatch.setattr(HttpClient, "sleep", calls.sleep)
    monkeypatch.setattr(HttpClient, "wake", calls.wake)
    monkeypatch.setattr(verl_launch, "RETRY_INTERVAL_S", 0)
    return calls


def make_rollout(text, group="a"):
    tokenizer = make_tokenizer("qwen2_5")
    chat = [{"role": "user", "content": "Add."}]
    seen = tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)
    prompt, ids = (torch.tensor(tokenizer.encode(each)) for each in (seen, text))
    row = {"raw_prompt": chat, "prompt_len": len(prompt), "response_len": len(ids), "answer": "12"}
    return Rollout({"prompts": prompt, "responses": ids}, row, group, 1.0)


def take_turn(rollouts, is_whole=False, **settings):
    scorer = StepScorer(
        {"reward": {"reward_kwargs": settings}}, make_tokenizer("qwen2_5"), is_whole
    )
    return scorer.take_turn(rollouts, 3, "train")


@pytest.mark.parametrize("is_whole", [False, True])
def test_a_lone_reward_has_no_influence(control, is_whole):
    metrics = take_turn([make_rollout("12"), make_rollout("13")], is_whole).metrics
    assert math.isnan(metrics["reward_cluster/influence"]) == is_whole


async def test_rewards_and_keys_are_those_of_verl_plus(control):
    settings = {"failed": -0.25, "fields": ["answer"], "components": ["correct"]}
    rollouts = [make_rollout(text) for text in ("12", "13", "word " * 9000)]
    step = take_turn(rollouts, **settings)
    assert [call[0] for call in control.mock_calls] == ["wake", "sleep"]
    config = {"reward": {"reward_kwargs": settings}}
    manager = add_service_reward(NoReward)(config, make_tokenizer("qwen2_5"))
    expected = [await manager.run_single([each]) for each in rollouts]
    assert step.rewards == [1 + each["reward_score"] for each in expected]
    assert step.keys == [each["reward_extra_info"] for each in expected]
    assert step.metrics["reward_cluster/correct/mean"] == 0.5
    assert step.metrics["reward_cluster/failed"] == pytest.approx(1 / 3)
    with pytest.raises(TooLong):
        take_turn(rollouts)


def test_a_large_step_keeps_its_order_and_its_groups_whole(control, scorer, reward):
    scorer.score = Mock(wraps=scorer.score)
    step = take_turn([make_rollout(str(n), str(n % 60)) for n in range(300)], is_whole=True)
    assert step.rewards == [reward(("Add.", str(n))) for n in range(300)]
    calls = [call.args[1] for call in scorer.score.mock_calls]
    assert {(each.step, each.phase) for each in calls} == {(3, "train")}
    assert {each.groups.count(group) for each in calls for group in each.groups} == {5}


def test_an_outage_is_waited_for_but_a_full_gpu_is_not(control, reward):
    control.wake.side_effect = [NotReady("restarting")] * 20 + [InvalidInput("no model")]
    assert take_turn([make_rollout("12")]).rewards == [1 + reward(("Add.", "12"))]
    control.wake.side_effect = NotReady(
        "a replica cannot wake up yet: only 2.0 GiB are free", kind="cannot_wake"
    )
    with pytest.raises(NotReady, match=r"2\.0 GiB .*free_cache_engine"):
        take_turn([make_rollout("12")])


def test_a_hook_in_a_worker_fails_instead_of_waiting_for_the_sleeping_service(url, monkeypatch):
    monkeypatch.setenv(TURNS_VARIABLE, identify_service(None, None))
    for service in (HookService(), HookService(url.replace("127.0.0.1", "localhost") + "/")):
        with pytest.raises(ConfigError, match="keeps it asleep"):
            service.score([("Add.", "12")])
    monkeypatch.setenv(TURNS_VARIABLE, identify_service(None, "another"))
    assert len(HookService().rewards([("Add.", "12")])) == 1


def test_a_group_reward_needs_groups_in_validation_too(url, monkeypatch):
    rewards = {"rewards": {"short": {"rule": {"relative_length": "answer"}}}}
    plan = RewardPlan.from_config(parse_config(ClusterConfig, rewards))
    monkeypatch.setattr(HttpClient, "reward_plan", lambda *_: plan)
    config = {"reward": {}, "actor_rollout_ref.rollout": {"n": 8, "val_kwargs": {"n": 1}}}
    SharedService(config | {"trainer": {"test_freq": -1}}).check_groups()
    with pytest.raises(ConfigError, match=r"'short' .*val_kwargs\.n is 1"):
        SharedService(config | {"trainer": {"test_freq": 20}}).check_groups()
