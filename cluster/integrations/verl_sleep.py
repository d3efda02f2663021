"""An entry point for verl that puts the service to sleep while the policy is updated.

    python -m cluster.integrations.verl_sleep ...   # the arguments of verl.trainer.main_ppo

The service is awake whenever verl starts vLLM, generates or validates, and after verl has exited.
Other callers wait while it sleeps, so this suits a service with one job.

The interface follows verl 0.10: `main` and `TaskRunnerV1` in verl/trainer/main_ppo.py, and the
hooks of `PPOTrainerSync` in verl/trainer/ppo/v1/trainer_sync.py.
"""
# mypy: disable-error-code="import-not-found"

from __future__ import annotations

from contextlib import suppress
from typing import Any

from cluster.errors import ConfigError
from cluster.integrations import verl_launch, verl_settings
from cluster.integrations.service import HookService
from cluster.integrations.verl_manager import RewardManager
from cluster.integrations.verl_plus import AddsServiceReward


def check_config(config: Any) -> None:
    """Raise `ConfigError` unless verl finishes scoring before each update."""
    if verl_settings.list_gdpo_keys(config):
        remedy = "run verl.trainer.main_ppo with trainer.use_v1=false"
        raise ConfigError(verl_settings.explain_gdpo(remedy))
    trainer = config["trainer"]
    if not verl_settings.uses_newer_trainer(config):
        needed = "trainer.use_v1=true"
    elif trainer["v1"]["trainer_mode"] != "sync":
        needed = "trainer.v1.trainer_mode=sync"
    elif trainer["v1"]["sync"].get("parameter_sync_step", 1) != 1:
        needed = "trainer.v1.sync.parameter_sync_step=1"
    elif config["reward"]["reward_model"]["enable"]:
        needed = "reward.reward_model.enable=false"
    else:
        return
    raise ConfigError(
        "the reward service can sleep only if verl reports when a step has all its rewards; "
        f"set {needed}, or run verl.trainer.main_ppo, which leaves the service awake"
    )


def _find_service(config: Any) -> HookService:
    """Return the service that verl's reward function or reward manager calls."""
    from verl.trainer.ppo.reward import resolve_reward_manager_cls

    reward = config.reward
    uses_manager = reward.reward_manager.name == "RewardManager"
    with suppress(ValueError):  # The manager may be registered only in verl's workers.
        uses_manager = uses_manager or issubclass(
            resolve_reward_manager_cls(config), RewardManager | AddsServiceReward
        )
    section = reward if uses_manager else reward.custom_reward_function
    settings = section.get("reward_kwargs") or {}
    return HookService(*(settings.get(name) for name in ("url", "app", "key")))


def _register_trainer(service: HookService) -> None:
    from verl.trainer.ppo.v1.trainer_base import TRAINER_REGISTRY
    from verl.trainer.ppo.v1.trainer_sync import PPOTrainerSync
    from verl.utils.debug import marked_timer

    class SleepingTrainer(PPOTrainerSync):  # type: ignore[misc]
        def on_sample_end(self) -> None:
            super().on_sample_end()
            with marked_timer("reward_sleep", self.timing_raw):
                verl_launch.request(service, "sleep")

        def on_step_end(self) -> None:
            super().on_step_end()
            with marked_timer("reward_wake", self.timing_raw):
                verl_launch.request(service, "wake")

    # verl treats any other name as asynchronous, and `register_trainer` rejects a taken one.
    TRAINER_REGISTRY["sync"] = SleepingTrainer


def train(config: Any) -> None:
    """Train like `verl.trainer.main_ppo`, with the service asleep during each update."""
    check_config(config)
    verl_launch.prepare_config(config)
    service = _find_service(config)

    def prepare() -> None:
        # A job that was killed may have left it asleep, and vLLM has to see its footprint.
        verl_launch.request(service, "wake")
        _register_trainer(service)

    try:
        verl_launch.run_trainer(config, prepare)
    except BaseException:
        verl_launch.wake_at_exit(service)
        raise


if __name__ == "__main__":
    verl_launch.run_command(train)
