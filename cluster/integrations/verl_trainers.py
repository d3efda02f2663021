"""Gives the service its turn in each step of verl's two synchronous trainers.

This follows `PPOTrainer` and `AgentLoopWorkerTQ` in verl/trainer/ppo/v1/ of verl 0.9 and 0.10.
The older trainer, which only 0.9 has, is `RayPPOTrainer` in verl/trainer/ppo/ray_trainer.py.
"""
# mypy: disable-error-code="import-not-found"

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pkgutil import resolve_name
from typing import Any

from cluster.errors import ConfigError
from cluster.integrations import verl_batches
from cluster.integrations.verl_settings import uses_newer_trainer
from cluster.integrations.verl_step import StepScorer
from cluster.types import Phase

MakeScorer = Callable[[Any], StepScorer]
"""Creates the scorer, given the policy's tokenizer."""
UNSUPPORTED_VERL = (
    "verl_turns needs the trainers of verl 0.9 or 0.10. With verl 0.7.1 or later, run "
    "verl.trainer.main_ppo with reward.reward_manager.source=importlib "
    "reward.reward_manager.module.path=pkg://cluster.integrations.verl_plus; for older versions, "
    "see the manual's page on verl"
)
_SYNC_TRAINER = "verl.trainer.ppo.v1.trainer_sync:PPOTrainerSync"
_OVERRIDDEN = [
    f"{_SYNC_TRAINER}.{name}"
    for name in ("on_init_end", "get_reward_handles", "_compute_reward_colocate", "_balance_batch")
]
_OVERRIDDEN_IN_OLDER = [
    "verl.trainer.main_ppo_v0:RayPPOTrainer.init_workers",
    "verl.trainer.ppo.ray_trainer:compute_data_metrics",
    "verl.trainer.ppo.ray_trainer:pad_dataproto_to_divisor",
]
_PADDING = "reward_cluster_padding"
"""The key in a batch's `meta_info` for the number of copied rows at its end."""


def check_verl(config: Any) -> None:
    """Raise ConfigError if the installed verl lacks something that `install` overrides."""
    overridden = _OVERRIDDEN if uses_newer_trainer(config) else _OVERRIDDEN_IN_OLDER
    for name in overridden:
        try:
            resolve_name(name)
        except (ImportError, AttributeError) as error:
            raise ConfigError(f"cannot find {name} ({error}). {UNSUPPORTED_VERL}") from error


def install(config: Any, make_scorer: MakeScorer) -> None:
    """Make the task runner of this process use a trainer that takes turns."""
    if uses_newer_trainer(config):
        _install_trainer(make_scorer)
    else:
        _install_older_trainer(make_scorer)


class _Proxy:
    """An object with some of its attributes replaced."""

    def __init__(self, target: Any, **replaced: Any) -> None:
        self._target = target
        vars(self).update(replaced)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._target, name)


class _Engines(_Proxy):
    """verl's checkpoint manager, whose `update_weights` defaults to the step of the last update.

    verl omits the step when it wakes its engine after a turn in validation, but a salted KV cache
    requires one.
    """

    _step: int | None = None

    def update_weights(self, global_steps: int | None = None) -> Any:
        if global_steps is not None:
            self._step = global_steps
        return self._target.update_weights(self._step)


def _install_trainer(make_scorer: MakeScorer) -> None:
    from verl.trainer.ppo.v1.trainer_base import TRAINER_REGISTRY
    from verl.trainer.ppo.v1.trainer_sync import PPOTrainerSync

    class TurnTakingTrainer(PPOTrainerSync):  # type: ignore[misc]
        checkpoint_manager: Any
        reward_loop_manager: Any

        def on_init_end(self) -> None:
            self.checkpoint_manager = _Engines(self.checkpoint_manager)
            super().on_init_end()
            self._scorer = make_scorer(self.tokenizer)
            self._scored_step = None
            self._reward_workers = super().get_reward_handles()
            # Without handles, verl calls `_compute_reward_colocate` while its engine sleeps.
            manager = _Proxy(self.reward_loop_manager, reward_loop_worker_handles=None)
            self.reward_loop_manager = manager

        def get_reward_handles(self) -> Any:
            return self._reward_workers

        def _compute_reward_colocate(self, batch: Any, metrics: Any = None) -> Any:
            phase: Phase = "train" if batch.partition_id == "train" else "eval"
            score = partial(self._scorer.take_turn, step=self.global_steps, phase=phase)
            measured = verl_batches.score_in_queue(batch, score)
            if metrics is not None:
                metrics.update(measured)
            self._scored_step = self.global_steps
            return batch

        def _balance_batch(self, *args: Any, **kwargs: Any) -> Any:
            _require_turn(self._scored_step == self.global_steps)
            return super()._balance_batch(*args, **kwargs)

    # verl treats any other name as asynchronous, and `register_trainer` rejects a taken one.
    TRAINER_REGISTRY["sync"] = TurnTakingTrainer


def _install_older_trainer(make_scorer: MakeScorer) -> None:
    from verl.trainer import main_ppo_v0
    from verl.trainer.ppo import ray_trainer

    measured: dict[str, float] = {}
    init_workers = main_ppo_v0.RayPPOTrainer.init_workers
    compute_data_metrics = ray_trainer.compute_data_metrics
    pad = ray_trainer.pad_dataproto_to_divisor

    def init_with_turns(trainer: Any) -> None:
        init_workers(trainer)
        turns = _TurnAfterGeneration(trainer, make_scorer(trainer.tokenizer), measured)
        trainer.async_rollout_manager = _Proxy(turns.rollout, generate_sequences=turns.generate)
        trainer.checkpoint_manager = _Proxy(turns.engines, sleep_replicas=turns.sleep_engines)

    def compute_metrics(*args: Any, **kwargs: Any) -> dict[str, Any]:
        _require_turn(bool(measured))
        metrics = {**compute_data_metrics(*args, **kwargs), **measured}
        measured.clear()
        return metrics

    def pad_and_count(*args: Any, **kwargs: Any) -> tuple[Any, int]:
        padded, n_copies = pad(*args, **kwargs)
        padded.meta_info[_PADDING] = n_copies
        return padded, n_copies

    # This trainer has no registry and no hooks.
    main_ppo_v0.RayPPOTrainer.init_workers = init_with_turns
    ray_trainer.compute_data_metrics = compute_metrics
    ray_trainer.pad_dataproto_to_divisor = pad_and_count


class _TurnAfterGeneration:
    """Scores each batch that the older trainer generates, and adds its metrics to `measured`."""

    def __init__(self, trainer: Any, scorer: StepScorer, measured: dict[str, float]) -> None:
        self.rollout = trainer.async_rollout_manager
        self.engines = trainer.checkpoint_manager
        self._trainer = trainer
        self._scorer = scorer
        self._measured = measured
        self._has_just_slept = False

    def generate(self, prompts: Any) -> Any:
        n_rows = len(prompts) - prompts.meta_info.pop(_PADDING, 0)
        outputs = self.rollout.generate_sequences(prompts)
        self.engines.sleep_replicas()
        step = self._trainer.global_steps
        if prompts.meta_info.get("validate"):
            score = partial(self._scorer.take_turn, step=step, phase="eval")
            verl_batches.score_in_place(prompts, outputs, n_rows, score)
            self.engines.update_weights(step)
        else:
            score = partial(self._scorer.take_turn, step=step, phase="train")
            self._measured |= verl_batches.score_in_place(prompts, outputs, n_rows, score)
            self._has_just_slept = True
        return outputs

    def sleep_engines(self) -> None:
        """Skip the trainer's own call after generation. An engine cannot sleep twice."""
        if not self._has_just_slept:
            self.engines.sleep_replicas()
        self._has_just_slept = False


def _require_turn(has_scored: bool) -> None:
    if not has_scored:
        raise ConfigError(f"verl has skipped the service's turn in a step. {UNSUPPORTED_VERL}")
