"""An entry point for verl with which the service and the trainer take turns on the GPUs.

    python -m cluster.integrations.verl_turns ...   # the arguments of verl.trainer.main_ppo

verl computes its own reward during generation. Once its rollout engine sleeps, the service wakes,
adds its total to each reward of the step, and sleeps again. Rewards and keys are those of
`verl_plus`. With `reward.reward_manager.name=RewardManager`, the total is the whole reward.

Other callers wait while the service sleeps, so this suits a service with one job.
"""
# mypy: disable-error-code="import-not-found"

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

from cluster.data.fields import get_field
from cluster.errors import ConfigError
from cluster.integrations import verl_launch, verl_settings, verl_trainers
from cluster.integrations.discovery import TURNS_VARIABLE, identify_service
from cluster.integrations.verl_manager import RewardManager
from cluster.integrations.verl_plus import AddsServiceReward
from cluster.integrations.verl_step import NoReward, SharedService, StepScorer


def check_config(config: Any) -> None:
    """Raise `ConfigError` if taking turns would hang, count the service twice or leave it out."""
    if get_field(config, "trainer.use_v1") is None and not verl_settings.lacks_older_trainer():
        raise ConfigError(verl_trainers.UNSUPPORTED_VERL)
    _check_trainer(config)
    _check_keys(config)
    if _is_whole_reward(config):
        verl_settings.reject_length_penalty(config)
        verl_settings.reject_dropped_function(config)
    elif verl_settings.names_own_hook(config):
        raise ConfigError(
            "reward.custom_reward_function calls the service during generation, when verl_turns "
            f"keeps it asleep; remove that function and set {verl_settings.WHOLE_REWARD}, or run "
            "verl.trainer.main_ppo"
        )


def _check_trainer(config: Any) -> None:
    if get_field(config, "reward.reward_model.enable"):
        raise ConfigError(
            "verl_turns takes the place of verl's own reward model; set "
            "reward.reward_model.enable=false, and serve that model. If it was the whole reward, "
            f"also set {verl_settings.WHOLE_REWARD}"
        )
    if not verl_settings.uses_newer_trainer(config):
        return
    required = {"trainer.v1.trainer_mode": "sync", "trainer.v1.sync.parameter_sync_step": 1}
    for name, value in required.items():
        if get_field(config, name, value) != value:
            raise ConfigError(
                "the service can take turns only with a trainer that stops generating after each "
                f"step; set {name}={value}, or {_suggest_resident_model(config)}"
            )


def _check_keys(config: Any) -> None:
    is_whole = _is_whole_reward(config)
    metric = verl_settings.get_filter_metric(config)
    if metric and (is_whole or verl_settings.is_share_key(metric)):
        raise ConfigError(
            f"algorithm.filter_groups reads {metric!r} during generation, before the service's "
            "turn; filter by a key of verl's own reward, such as acc, or "
            f"{_suggest_resident_model(config)}"
        )
    verl_settings.check_gdpo(config, is_whole)


def _check_manager(config: Any) -> None:
    from verl.trainer.ppo.reward import resolve_reward_manager_cls

    is_hook = False
    with suppress(ValueError):  # The manager may be registered only in verl's workers.
        is_hook = issubclass(resolve_reward_manager_cls(config), RewardManager | AddsServiceReward)
    if is_hook:
        raise ConfigError(
            "reward.reward_manager already calls the service, whose total verl_turns would add a "
            "second time; remove the overrides for verl_plus and any add_service_reward, or run "
            "verl.trainer.main_ppo"
        )


def _suggest_resident_model(config: Any) -> str:
    module = "verl" if _is_whole_reward(config) else "verl_plus"
    return (
        "run verl.trainer.main_ppo with reward.reward_manager.source=importlib "
        f"reward.reward_manager.module.path=pkg://cluster.integrations.{module}"
    )


def _is_whole_reward(config: Any) -> bool:
    """Return whether the config names our `RewardManager`, rather than a user's of that name."""
    manager = get_field(config, "reward.reward_manager") or {}
    if manager.get("name") != RewardManager.__name__:
        return False
    path = str(get_field(manager, "module.path"))
    return manager.get("source") != "importlib" or verl_settings.is_own_module(path)


def train(config: Any) -> None:
    """Train like `verl.trainer.main_ppo`, with the service awake only while it scores a step."""
    check_config(config)
    verl_trainers.check_verl(config)
    is_whole = _is_whole_reward(config)
    if is_whole:
        manager = config.reward.reward_manager
        manager.source = "importlib"
        manager.module.path = f"pkg://{NoReward.__module__}"
        manager.name = NoReward.__name__
    else:
        _check_manager(config)
    verl_launch.prepare_config(config)

    def prepare() -> None:
        os.environ.pop(TURNS_VARIABLE, None)
        service = SharedService(config)
        service.sleep()  # before the rollout engine measures the free memory
        service.check_groups()
        verl_trainers.install(config, lambda tokenizer: StepScorer(config, tokenizer, is_whole))

    # verl's workers inherit this variable from the task runner.
    settings = config.reward.get("reward_kwargs") or {}
    variables = {TURNS_VARIABLE: identify_service(settings.get("url"), settings.get("app"))}
    try:
        verl_launch.run_trainer(config, prepare, runtime_env={"env_vars": variables})
    finally:
        SharedService(config).release()


if __name__ == "__main__":
    verl_launch.run_command(train)
