"""Checks at the start of a RAFT or DPO run, for faults that would otherwise show hours later.

Each check applies only if work remains that needs what it checks, so that a finished run opens on
any machine.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import nn

from cluster.errors import RewardError
from cluster.offline.runs import Say
from cluster.rlhf.config import DpoLossConfig, LoopRun, SftConfig
from cluster.rlhf.disk_space import estimate_stage_bytes, warn_about_disk
from cluster.rlhf.iterative.generation import Generator
from cluster.rlhf.iterative.launch import check_launch, check_layers
from cluster.rlhf.iterative.stage_training import IN_THIS_PROCESS, check_trainer
from cluster.rlhf.iterative.stages import RemainingWork

CONTROL = "control"


def check_training(runs: Sequence[LoopRun], name: str) -> None:
    """Raise ConfigError if the runs of the algorithm `name`, one per seed, could not train."""
    config = runs[0]
    if config.trainer is None:
        return
    check_trainer(config.trainer)
    if any(work.training for run in runs for work in _find_remaining_work(run, name)):
        check_launch(config.trainer, _get_loss(config, name).batch, config.device)


def check_policy(config: LoopRun, name: str, model_config: Any, say: Say) -> None:
    """Raise ConfigError if `trainer` does not fit the policy, and warn if the disk does not."""
    n_stages = sum(len(work.training) for work in _find_remaining_work(config, name))
    policy = _build_without_weights(model_config) if n_stages else None
    if policy is None:
        return
    if config.trainer is not None:
        check_layers(config.trainer, policy)
    section = getattr(config, name)
    out = Path(config.out)
    trainer = config.trainer or (IN_THIS_PROCESS if name == "dpo" else None)
    n_rows = section.prompts * getattr(section, "top_k", 1)
    needed = estimate_stage_bytes(trainer, _get_loss(config, name), policy, n_rows, n_stages)
    warn_about_disk(out, needed, out.glob("*/unfinished-*/checkpoints"), say)


def check_generator(config: LoopRun, name: str, generator: Generator, say: Say) -> None:
    """Raise a RewardError if responses remain to be generated, but `generator` cannot work.

    If the run resumes with training, this is a warning, because a server may have been stopped to
    leave its GPUs to that training.
    """
    remaining = [work for work in _find_remaining_work(config, name) if work.evaluation]
    if not remaining:
        return
    try:
        generator.check()
    except RewardError as error:
        work = remaining[0]
        stage = work.evaluation[0]
        if stage in work.generation or stage not in work.training:
            raise
        say(f"WARNING: The evaluation after this stage's training will fail: {error.message}")


def _find_remaining_work(config: LoopRun, name: str) -> list[RemainingWork]:
    loops = [name, CONTROL] if config.control else [name]
    n_stages = getattr(config, name).stages
    return [RemainingWork.find(Path(config.out, loop), n_stages) for loop in loops]


def _get_loss(config: LoopRun, name: str) -> SftConfig | DpoLossConfig:
    section = getattr(config, name)
    loss: SftConfig | DpoLossConfig = section.dpo if name == "dpo" else section.sft
    return loss


def _build_without_weights(model_config: Any) -> nn.Module | None:
    """Return the policy on the meta device, or None if it cannot be built there."""
    from transformers import AutoModelForCausalLM

    auto: Any = AutoModelForCausalLM
    with suppress(Exception), torch.device("meta"):  # Loading reports a real fault with its cause.
        policy: nn.Module = auto.from_config(copy.deepcopy(model_config), trust_remote_code=False)
        return policy
    return None
