"""Finds the settings of verl under which a reward would be dropped, or counted twice.

They follow verl 0.10: `RewardLoopWorker.compute_score` in verl/experimental/reward_loop/, and
`compute_gdpo_outcome_advantage` in verl/trainer/ppo/core_algos.py.
"""

from __future__ import annotations

import logging
import re
from functools import cache
from importlib.util import find_spec
from typing import Any

from cluster.data.fields import get_field
from cluster.errors import ConfigError

logger = logging.getLogger(__name__)

TOTAL_KEYS = frozenset({"reward", "seq_reward", "seq_final_reward"})
"""The names under which verl itself stores the whole reward."""
SHARE_KEY = "reward_cluster"
WHOLE_REWARD = "reward.reward_manager.name=RewardManager"
IGNORE_FUNCTION = "reward.reward_kwargs.ignore_function"
KEEP_VERLS_MANAGER = (
    "name verl's own manager, and add the service's total to its reward with verl_turns or with "
    "reward.reward_manager.module.path=pkg://cluster.integrations.verl_plus"
)


def lacks_older_trainer() -> bool:
    """Return whether verl is 0.10 or later, which accepts `trainer.use_v1` but ignores it."""
    try:
        return find_spec("verl.trainer.ppo.ray_trainer") is None
    except (ImportError, ValueError):  # Without verl, only the config can tell.
        return False


def uses_newer_trainer(config: Any) -> bool:
    """Return whether `verl.trainer.main_ppo` would run the trainer of `trainer.use_v1=true`."""
    return bool(get_field(config, "trainer.use_v1")) or lacks_older_trainer()


def explain_gdpo(remedy: str = "set trainer.use_v1=false") -> str:
    """Return why GDPO fails in the newer trainer. `remedy` is what works with verl 0.9."""
    if lacks_older_trainer():
        return (
            "this verl has no trainer that passes the keys of a reward to the estimator gdpo; "
            f"choose another algorithm.adv_estimator, or install verl 0.9 and {remedy}"
        )
    return (
        f"verl's newer trainer does not pass the keys of a reward to the estimator gdpo; {remedy}"
    )


def name_function(config: Any) -> str:
    """Return verl's custom reward function as `call` would name it, or "" if there is none."""
    path = get_field(config, "reward.custom_reward_function.path")
    if not path:
        return ""
    name = get_field(config, "reward.custom_reward_function.name") or "compute_score"
    return f"{str(path).removeprefix('pkg://').removeprefix('file://')}:{name}"


def list_required_keys(config: Any) -> list[str]:
    """Return the keys of `reward_extra_info` that verl's algorithm reads."""
    metric = get_filter_metric(config)
    return [*list_gdpo_keys(config), *([metric] if metric else [])]


def stacks_keys(config: Any) -> bool:
    """Return whether verl stops if a sample lacks a key that the first of its batch has."""
    is_older = "trainer" in config and not uses_newer_trainer(config)
    return is_older or bool(get_field(config, "reward.reward_model.enable"))


def reject_own_reward_model(config: Any) -> None:
    """Raise `ConfigError` if verl would use its own reward model in place of any manager."""
    if get_field(config, "reward.reward_model.enable") and not name_function(config):
        raise ConfigError(
            "verl would ignore the service's reward: with reward.reward_model.enable and no "
            "custom_reward_function, it never calls a reward manager. Set "
            "reward.reward_model.enable=false, and serve that model in the service. If it is the "
            f"whole reward, also set {WHOLE_REWARD} and "
            "reward.reward_manager.module.path=pkg://cluster.integrations.verl"
        )


def check_gdpo(config: Any, is_whole: bool) -> None:
    """Raise `ConfigError` if GDPO would fail, or would train on none of the service's keys.

    With `is_whole`, the service computes the whole reward, and so all keys are its own.
    """
    keys = list_gdpo_keys(config)
    if keys and uses_newer_trainer(config):
        raise ConfigError(explain_gdpo())
    if keys and not is_whole and not any(map(is_share_key, keys)):
        raise ConfigError(
            "the estimator gdpo would ignore the service, because it trains only on "
            f"algorithm.gdpo_reward_keys; add {SHARE_KEY} to them, with a weight if you set "
            "gdpo_reward_weights"
        )


def is_share_key(key: str) -> bool:
    """Return whether `key` is one of those that the service adds to verl's own."""
    return key.partition("/")[0] == SHARE_KEY


def reject_length_penalty(config: Any) -> None:
    """Raise `ConfigError` if DAPO's length penalty is on, which `RewardManager` would drop."""
    setting = "reward.reward_kwargs.overlong_buffer_cfg.enable"
    if get_field(config, setting):
        raise ConfigError(
            f"RewardManager does not apply DAPO's length penalty; set {setting}=false. To keep "
            f"the penalty, {KEEP_VERLS_MANAGER}"
        )


def warn_about_filter(config: Any) -> None:
    """Warn if an added reward changes which groups verl drops."""
    metric = get_filter_metric(config)
    if metric in TOTAL_KEYS:
        logger.warning(
            "algorithm.filter_groups.metric=%s includes the service's reward, so verl will keep "
            "groups whose answers are all right or all wrong. To drop them as before, set it to a "
            "key of your own reward, such as acc.",
            metric,
        )


def reject_dropped_function(config: Any) -> None:
    """Raise `ConfigError` if `RewardManager` would drop the user's function without consent."""
    function = name_function(config)
    if function and not names_own_hook(config) and get_field(config, IGNORE_FUNCTION) is not True:
        raise ConfigError(
            f"RewardManager does not call verl's custom_reward_function, {function}. To keep that "
            f"reward, {KEEP_VERLS_MANAGER}. Or move it into the service's `rewards` as "
            f"`call: '{function}'`, with its reward_kwargs as `kwargs`, and remove "
            "reward.custom_reward_function.path. If you mean to train without it, or call it "
            f"yourself, set +{IGNORE_FUNCTION}=true"
        )


def warn_about_replaced(config: Any) -> None:
    """Say so if `RewardManager` replaces a preset of verl, or our own `compute_score`."""
    preset = get_field(config, "reward.preset")
    if names_own_hook(config):
        logger.warning(
            "RewardManager calls the service in place of reward.custom_reward_function, and reads "
            "its settings only from reward.reward_kwargs."
        )
    elif preset and not name_function(config):  # verl ignores it if there is a function.
        logger.warning(
            "RewardManager replaces verl's reward.preset=%s. To keep that reward, %s.",
            *(preset, KEEP_VERLS_MANAGER),
        )


def is_own_module(path: str) -> bool:
    """Return whether a path in verl's config names `cluster.integrations.verl`."""
    return bool(re.search(r"\bcluster[./]integrations[./]verl(\.py)?$", path))


def names_own_hook(config: Any) -> bool:
    """Return whether verl's custom function is the one that calls the service."""
    return is_own_module(name_function(config).rpartition(":")[0])


def reject_own_hook(config: Any) -> None:
    """Raise `ConfigError` if verl's custom function is the one that calls the service."""
    if names_own_hook(config):
        raise ConfigError(
            "reward.custom_reward_function already returns the service's total, which verl_plus "
            "would add a second time; name your own function there, or remove it"
        )


@cache
def warn_if_counted_twice(function: str, source: str) -> None:
    """Warn, once, if verl's function and one in the service have the same module and name."""

    def shorten(call: str) -> str:
        return re.split("[./]", call.removeprefix("call ").replace(".py:", ":"))[-1]

    if function and shorten(function) == shorten(source):
        logger.warning(
            "verl runs %s, and the service has `%s`. If they are the same function, it counts "
            "twice: remove it from the service's `rewards`.",
            *(function, source),
        )


def get_filter_metric(config: Any) -> str | None:
    groups = get_field(config, "algorithm.filter_groups") or {}
    return groups.get("metric") if groups.get("enable") else None


def list_gdpo_keys(config: Any) -> list[str]:
    is_gdpo = get_field(config, "algorithm.adv_estimator") == "gdpo"
    return list(get_field(config, "algorithm.gdpo_reward_keys") or ()) if is_gdpo else []
