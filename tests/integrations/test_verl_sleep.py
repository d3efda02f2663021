"""The configs that `verl_sleep` rejects. tests/trainers trains with it."""

import pytest

from cluster.errors import ConfigError
from cluster.integrations import verl_settings
from cluster.integrations.verl_sleep import check_config


def make_config(use_v1=True, trainer_mode="sync", enable=False, **sync):
    trainer = {"use_v1": use_v1, "v1": {"trainer_mode": trainer_mode, "sync": sync}}
    return {"trainer": trainer, "reward": {"reward_model": {"enable": enable}}}


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("use_v1", False),
        ("trainer_mode", "colocate_async"),
        ("parameter_sync_step", 2),
        ("enable", True),
    ],
)
def test_a_trainer_that_could_score_during_sleep_is_rejected(key, value):
    check_config(make_config())
    with pytest.raises(ConfigError, match=rf"set \S+\.{key}="):
        check_config(make_config(**{key: value}))


def test_a_verl_with_one_trainer_may_have_either_use_v1(monkeypatch):
    monkeypatch.setattr(verl_settings, "find_spec", lambda _: None)
    check_config(make_config(use_v1=False))


@pytest.mark.parametrize("use_v1", [True, False])
def test_gdpo_is_sent_to_the_only_trainer_that_has_it(use_v1):
    gdpo = {"algorithm": {"adv_estimator": "gdpo", "gdpo_reward_keys": ["acc"]}}
    with pytest.raises(ConfigError, match=r"main_ppo with trainer\.use_v1=false"):
        check_config(make_config(use_v1) | gdpo)
