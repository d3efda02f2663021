"""Warnings about training runs that are valid but unlikely to learn anything useful."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any

from cluster.offline.runs import Say
from cluster.rlhf.config import DpoRun, PolicyRun, PpoRun, RaftRun, TrainConfig
from cluster.rlhf.turn_end import TurnTokens

MIN_STEPS = 20
MIN_PRETRAINED_PARAMETERS = 30_000_000
"""Models with fewer parameters count as test models, and get no warning about a high `lr`."""
MAX_LR = 1e-4
MAX_LORA_LR = 1e-3


def warn_about_training(
    config: TrainConfig, model_config: Any, n_steps: int, truncated_share: float, say: Say
) -> None:
    """Warn if reward-model training has few steps, a high learning rate or truncated pairs."""
    if n_steps < MIN_STEPS:
        steps = "step" if n_steps == 1 else "steps"
        remedy = "add data, raise `epochs` or lower `pairs_per_step`"
        say(
            f"WARNING: This run has {n_steps} optimizer {steps}. If the model's accuracy stays "
            f"low, {'raise `max_steps`' if n_steps == config.max_steps else remedy}."
        )
    _warn_about_lr("lr", config.lr, model_config, config.lora is not None, say)
    if truncated_share > 0.5:
        say(
            f"WARNING: {truncated_share:.0%} of training rows are truncated, so the model does not "
            "see their beginning. Raise `max_tokens`."
        )


def warn_about_policy_run(config: PolicyRun, model_config: Any, say: Say) -> None:
    """Warn if a policy training run has a high learning rate."""
    if isinstance(config, PpoRun):
        _warn_about_lr("ppo.lr", config.ppo.lr, model_config, False, say)
        if config.ppo.advantage_estimator == "gae":
            _warn_about_lr("ppo.value_lr", config.ppo.value_lr, model_config, False, say)
    elif isinstance(config, RaftRun | DpoRun):
        lora = bool(config.trainer and config.trainer.lora)
        if isinstance(config, RaftRun):
            _warn_about_lr("raft.sft.lr", config.raft.sft.lr, model_config, lora, say)
        else:
            _warn_about_lr("dpo.dpo.lr", config.dpo.dpo.lr, model_config, lora, say)


def warn_about_turn_end(turn: TurnTokens, say: Say) -> None:
    """Warn if no token marks the end of the policy's turn."""
    if not turn.end:
        say(
            "WARNING: The policy's chat template has no token that only ends a turn, so a response "
            "ends at the policy's EOS, and may run into the next turn. Read some responses. If "
            "they do, add the template's end-of-turn marker to the tokenizer, and fine-tune on it."
        )


def warn_about_samples(groups: Sequence[Sequence[tuple[Hashable, bool]]], say: Say) -> None:
    """Warn if most responses are truncated, or most prompts got a single distinct response.

    Args:
        groups: For each prompt, the content of each response and whether it finished.
        say: Receives the warnings.
    """
    truncated = [not finished for group in groups for _, finished in group]
    if 2 * sum(truncated) > len(truncated):
        say(
            f"WARNING: {sum(truncated)} of {len(truncated)} responses are truncated. Raise "
            "`sampling.max_new_tokens`, in a run with another output folder."
        )
    identical = [len({content for content, _ in group}) == 1 for group in groups if len(group) > 1]
    if 2 * sum(identical) > len(identical):
        say(
            f"WARNING: All responses are identical for {sum(identical)} of {len(identical)} "
            "prompts, so rewards cannot rank them. Raise `sampling.temperature`, in a run with "
            "another output folder. If a server generates them, check that it does not decode "
            "greedily."
        )


def _warn_about_lr(key: str, lr: float, model_config: Any, lora: bool, say: Say) -> None:
    text = model_config.get_text_config()
    # A transformer layer has about 12 x width^2 parameters.
    size = 12 * getattr(text, "num_hidden_layers", 0) * getattr(text, "hidden_size", 0) ** 2
    if size >= MIN_PRETRAINED_PARAMETERS and lr > (MAX_LORA_LR if lora else MAX_LR):
        usual = "1e-5 to 3e-4 with LoRA" if lora else "5e-7 to 2e-5"
        say(
            f"WARNING: `{key}` is {lr:g}, which suits a tiny test model and can destroy a "
            f"pretrained one. Typical values are {usual}."
        )
