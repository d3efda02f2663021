"""An entry point for verl that puts the service to sleep while the policy is updated.

    python -m cluster.integrations.verl_sleep ...   # the arguments of verl.trainer.main_ppo

The service is awake whenever verl starts vLLM, generates or validates, and after verl has exited.
Other callers wait while it sleeps, so this suits a service with one job.

The interface follows verl 0.9: `main` and `TaskRunnerV1` in verl/trainer/main_ppo.py, and the hooks
of `PPOTrainerSync` in verl/trainer/ppo/v1/trainer_sync.py.
"""
# mypy: disable-error-code="import-not-found"

from __future__ import annotations

import logging
import time
from contextlib import suppress
from typing import Any, Literal

from cluster.errors import ConfigError, RewardError
from cluster.integrations.service import HookService, read_patience_s
from cluster.integrations.verl_manager import RewardManager
from cluster.integrations.verl_plus import AddsServiceReward

logger = logging.getLogger(__name__)

RETRY_INTERVAL_S = 5.0
EXIT_TIMEOUT_S = 30.0


def check_config(config: Any) -> None:
    """Raise `ConfigError` unless verl finishes scoring before each update."""
    trainer = config["trainer"]
    if not trainer.get("use_v1"):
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


def _request(
    service: HookService, action: Literal["sleep", "wake"], timeout_s: float | None = None
) -> None:
    """Put the service to sleep or wake it, and wait through an outage as a scoring call does."""
    if timeout_s is None:
        timeout_s = read_patience_s()
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            with service.open_client() as client:
                getattr(client, action)(deadline_s=timeout_s)
            return
        except RewardError as error:
            if not error.retryable or time.monotonic() >= deadline:
                raise
            logger.warning("The reward service cannot %s yet: %s. Retrying.", action, error)
            time.sleep(RETRY_INTERVAL_S)


def _register_trainer(service: HookService) -> None:
    from verl.trainer.ppo.v1.trainer_base import TRAINER_REGISTRY
    from verl.trainer.ppo.v1.trainer_sync import PPOTrainerSync
    from verl.utils.debug import marked_timer

    class SleepingTrainer(PPOTrainerSync):  # type: ignore[misc]
        def on_sample_end(self) -> None:
            super().on_sample_end()
            with marked_timer("reward_sleep", self.timing_raw):
                _request(service, "sleep")

        def on_step_end(self) -> None:
            super().on_step_end()
            with marked_timer("reward_wake", self.timing_raw):
                _request(service, "wake")

    # verl treats any other name as asynchronous, and `register_trainer` rejects a taken one.
    TRAINER_REGISTRY["sync"] = SleepingTrainer


def train(config: Any) -> None:
    """Train like `verl.trainer.main_ppo`, with the service asleep during each update."""
    import ray
    from verl.trainer import main_ppo

    check_config(config)
    main_ppo.auto_set_device(config)
    main_ppo.validate_config(
        config, main_ppo.need_reference_policy(config), main_ppo.need_critic(config)
    )
    service = _find_service(config)
    from cluster.serving.runtime.ray_private import get_plain_class

    base: Any = get_plain_class(main_ppo.TaskRunnerV1)

    class TaskRunner(base):  # type: ignore[misc]
        def run(self, config: Any) -> None:
            # A job that was killed may have left it asleep, and vLLM has to see its footprint.
            _request(service, "wake")
            _register_trainer(service)
            super().run(config)

    try:
        main_ppo.run_ppo(config, task_runner_class=ray.remote(TaskRunner))
    except BaseException:
        try:
            _request(service, "wake", EXIT_TIMEOUT_S)
        except RewardError as error:
            logger.warning("The service may be asleep: %s. Run `reward-cluster wake`.", error)
        raise


if __name__ == "__main__":
    import hydra

    hydra.main("pkg://verl.trainer.config", "ppo_trainer", version_base=None)(train)()
