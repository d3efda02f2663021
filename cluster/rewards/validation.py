"""Validates the config of a composite reward: the `rewards` and `total` sections."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from importlib.util import find_spec

from cluster.config import ClusterConfig, RewardConfig, TotalConfig
from cluster.config.judges import OWN_APP
from cluster.config.model_choice import TEST_MODEL
from cluster.data.results import JUDGE_AS_REWARD_MESSAGE
from cluster.errors import ConfigError
from cluster.rewards.conditions import find_condition_problems
from cluster.rewards.functions.loading import is_call_path
from cluster.rewards.judges.checks import find_judge_problems
from cluster.rewards.plan import RewardPlan, get_rule, needs_model
from cluster.rewards.rules import PACKAGES, describe_missing_package, make_rule

SOURCES = ("model", "app", "adapter", "rule", "call", "judge")
"""The keys of a `RewardConfig` that say what computes the reward, such as a model or a rule."""


def find_reward_problems(config: ClusterConfig) -> Iterator[str]:
    """Yield a message for each invalid composite reward setting, in `rewards` or `total`."""
    if not config.rewards:
        if config.total != TotalConfig():
            yield "`total` requires at least one reward; add `rewards`, or remove `total`"
        return
    for name, reward in config.rewards.items():
        yield from (f"rewards.{name}: {problem}" for problem in _find_reward_problems(name, reward))
    yield from (f"total: {problem}" for problem in _find_clip_problems(config.total.clip))
    yield from _find_route_problems(config)
    plan = RewardPlan(config.rewards, config.total)
    yield from find_condition_problems(plan)
    if config.total.group_size and not plan.group_names:
        yield "total.group_size requires a reward that compares a group's responses; remove it"
    n_models = sum(reward.model for reward in config.rewards.values())
    if n_models > 1:
        yield f"rewards has {n_models} entries with `model: true`, but at most one is allowed"
    engine = config.engine
    for name, reward in config.rewards.items():
        if reward.model and engine.head == "judge":
            yield f"rewards.{name}: {JUDGE_AS_REWARD_MESSAGE}"
        is_local = name in plan.local_models or plan.hosted_judges.get(name) == OWN_APP
        if is_local and reward.media == "send" and not engine.images:
            yield (
                f"rewards.{name}: `media: send` needs a model that sees images; set engine.images "
                "to true, or use `media: ignore`"
            )
    # `serve --local` and the file from `config serve` name the test model, whatever the rewards.
    if not needs_model(config) and (engine.model not in ("", TEST_MODEL) or engine.adapters):
        yield (
            "`engine` names a model, but no reward uses it; add a reward with `model: true` or an "
            "`adapter`, or remove the model from `engine` to serve without it"
        )


def _find_route_problems(config: ClusterConfig) -> Iterator[str]:
    if (config.total.route is None) != (not config.total.routes):
        yield "total.route and total.routes require each other; set both or neither"
    for value, names in config.total.routes.items():
        if unknown := [name for name in names if name not in config.rewards]:
            yield f"total.routes.{value} lists {unknown[0]!r}, which is not defined in `rewards`"
        if not names:
            yield f"total.routes.{value} must list at least one reward"


def check_installed(config: ClusterConfig) -> None:
    """Raise ConfigError if a rule needs a package that is not installed."""
    for name, reward in config.rewards.items():
        rule = "" if reward.rule is None else get_rule(reward.rule)[0]
        if rule in PACKAGES and find_spec(PACKAGES[rule]) is None:
            raise ConfigError(f"rewards.{name}: {describe_missing_package(rule)}")


def _find_reward_problems(name: str, config: RewardConfig) -> Iterator[str]:
    if not name.isidentifier():
        yield (
            "a reward name must consist of letters, digits and underscores, and cannot start with "
            "a digit"
        )
    given = [source for source in SOURCES if getattr(config, source)]
    if len(given) != 1 and given != ["app", "adapter"]:
        actual = " and ".join(given) or "none"
        yield f"exactly one of {', '.join(SOURCES)} must be set, got {actual}"
    yield from _find_clip_problems(config.clip)
    if config.media == "send" and (config.rule or config.call):
        yield "`media: send` applies only to a model or judge, and this gets the text; remove it"
    is_untemplated = config.judge and config.judge.app and not config.judge.chat_template
    if config.media == "send" and is_untemplated:
        yield (
            "`media: send` needs judge.chat_template, because that template places the images; "
            "set it to true, or use `media: ignore`"
        )
    if config.rule is not None:
        try:
            # Only the service needs these packages, and a group rule has no settings to check.
            if get_rule(config.rule)[0] not in (*PACKAGES, "relative_length"):
                make_rule(config.rule)
        except ConfigError as error:
            yield error.message
    if config.judge is not None:
        yield from find_judge_problems(config.judge)
    if config.call is not None and not is_call_path(config.call):
        yield (
            "`call` must have the form package.module:function or path/to/file.py:function, got "
            f"{config.call!r}"
        )
    if config.call is None and (config.kwargs or config.group):
        yield "`kwargs` and `group` apply only to a function; remove them, or set `call`"
    if config.call is None and config.batch:
        yield "`batch` applies only to a function; remove it, or set `call`"
    if config.call is None and config.gpus:
        yield "`gpus` applies only to a function; remove it, or set `call`"
    if config.gpus > 1 and config.gpus % 1:
        yield f"`gpus` is {config.gpus:g}; write a fraction below 1, or a whole number"
    if config.batch and config.group:
        yield (
            "`batch` mixes the samples of any groups, but `group` passes exactly one group; keep "
            "`group` if the function compares responses, and otherwise `batch`"
        )


def _find_clip_problems(bounds: Iterable[float] | None) -> Iterator[str]:
    if bounds is not None:
        low, high = bounds
        if low >= high:
            yield f"`clip` must be [low, high] with low < high, got [{low:g}, {high:g}]"
