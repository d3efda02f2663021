"""Asks a service who reads a response, which decides whether hooks restore its reasoning tags."""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING

from cluster.errors import RewardError
from cluster.serving.client.contract import PROBE_TIMEOUT_S, Client
from cluster.serving.reward_state import request_reward_state

if TYPE_CHECKING:
    from cluster.config import RewardConfig


class Readers(Enum):
    """The rewards of a service, by what they need of a response's reasoning tags.

    A reward model is the service's own, an adapter or an `app`. A hosted judge is not one.
    """

    ANSWER_ONLY = auto()
    """A model has `answer_only`, and needs all tags."""
    NO_MODEL = auto()
    """Rules, functions and judges need the tags without which they would find another answer."""
    MIXED = auto()
    """A reward model keeps the trainer's text, although a rule or judge reads the answer."""
    WHOLE_TEXT = auto()
    """A reward model keeps the trainer's text, and nothing else needs the tags."""
    UNLISTED = auto()
    """No model has `answer_only`, but the service has not listed its rewards."""


def request_readers(client: Client) -> Readers | None:
    """Return the readers of a client's service, or None if it does not report `answer_only`.

    Raises:
        RewardError: The service has not described its models.
    """
    own = client.model().answer_only
    if own:
        return Readers.ANSWER_ONLY
    listed = request_listed_readers(client)
    if listed is Readers.NO_MODEL:
        return listed
    if own is None:
        return None
    of_apps = request_reward_state(client, PROBE_TIMEOUT_S).apps_answer_only
    if of_apps is None:
        return None
    return Readers.ANSWER_ONLY if of_apps else listed


def request_listed_readers(client: Client) -> Readers:
    """Return the readers according to the reward plan, which needs no replica of a model."""
    try:
        plan = client.reward_plan(PROBE_TIMEOUT_S)
    except (RewardError, ImportError):  # A trainer may lack pydantic.
        return Readers.UNLISTED
    if plan is None:
        return Readers.WHOLE_TEXT
    if not (plan.local_models or plan.extra_models):
        return Readers.NO_MODEL
    has_reader = any(map(_may_rate_reasoning_as_answer, plan.rewards.values()))
    return Readers.MIXED if has_reader else Readers.WHOLE_TEXT


def _may_rate_reasoning_as_answer(reward: RewardConfig) -> bool:
    rule = reward.rule
    if rule is None:
        return reward.judge is not None
    if comparison := rule.math or rule.exact:
        return not comparison.require_reasoning
    measure = rule.regex or rule.length or rule.repetition
    part = measure.part if measure else rule.relative_length
    return rule.json is not None or part in ("answer", "reasoning")
