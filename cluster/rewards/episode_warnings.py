"""Finds the rewards that miss most of an agent's episode, because they read only its last turn."""

from __future__ import annotations

from cluster.config import RewardConfig
from cluster.data.episode import uses_tools
from cluster.data.response import Response


def find_episode_warning(name: str, config: RewardConfig, response: Response) -> str:
    """Return what a trainer should know about the reward `name` of this response, or ""."""
    judge = config.judge
    if judge and judge.has_own_prompt and judge.part != "episode" and response.is_missing:
        return (
            f"The judge {name!r} got an empty response, because a chat ends with a message of a "
            "tool or a user. To rate all of the assistant's turns, set "
            f"`rewards.{name}.judge.part: episode`."
        )
    setting = _find_last_turn_length(config)
    if setting and uses_tools(response):
        return (
            f"The reward {name!r} measures only the text of the last turn, but a rollout uses "
            "tools. To count all that the policy wrote, set "
            f"`rewards.{name}.rule.{setting}: episode`."
        )
    return ""


def _find_last_turn_length(config: RewardConfig) -> str:
    """Return the setting by which a length rule reads only the last turn, or ""."""
    rule = config.rule
    if rule and rule.length and rule.length.part != "episode":
        return "length.part"
    if rule and rule.relative_length not in (None, "episode"):
        return "relative_length"
    return ""
