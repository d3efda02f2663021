"""Restores the `<think>` that a policy's template opens, for verl's reward functions.

They get neither the templated prompt nor the response's special tokens.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cluster.data.conversation import make_user_message
from cluster.data.text.generation import continue_turn
from cluster.errors import ConfigError
from cluster.integrations.policy_tokens import load_policy_tokens
from cluster.integrations.samples import to_messages
from cluster.integrations.turn_reader import TurnReader

_PASS_THE_VARIABLES = (
    "set `chat_template_kwargs` in reward_kwargs to verl's data.apply_chat_template_kwargs, "
    "or to {} for the template's defaults"
)


class ReasoningStart:
    """Completes the responses of one call.

    Args:
        policy: The policy's Hub name or folder.
        variables: verl's template variables, or None if the user has not passed them.

    Raises:
        ConfigError: verl removes the tag that ends the policy's reasoning.
    """

    def __init__(self, policy: str, variables: Mapping[str, Any] | None) -> None:
        self._reader = TurnReader(load_policy_tokens(policy), variables, _PASS_THE_VARIABLES)
        if tag := self._reader.find_removed_tag():
            raise ConfigError(
                f"verl removes the special token {tag}, which ends the policy's reasoning, before "
                "it calls a reward function; use cluster.integrations.verl's RewardManager. If "
                "the policy does not reason, set `chat_template_kwargs: {enable_thinking: false}` "
                "in reward_kwargs"
            )

    def restore(self, prompt: str | list[Any], response: str) -> str:
        """Return `response` with the start that the template writes after `prompt`.

        Raises:
            ConfigError: An unknown template variable decides that.
        """
        if isinstance(prompt, str) and self._reader.policy.converter.read_prompt(prompt):
            return response  # A templated prompt has that start itself.
        history = [make_user_message(prompt)] if isinstance(prompt, str) else to_messages(prompt)
        self._reader.check(history)
        return continue_turn(self._reader.find_start(history).prefill, response)
