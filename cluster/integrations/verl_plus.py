"""Adds the service's total to the reward of verl's own manager and function.

    reward.reward_manager.source=importlib
    reward.reward_manager.module.path=pkg://cluster.integrations.verl_plus

verl looks `reward.reward_manager.name` up in this module, which answers for every registered
manager. All of verl's keys keep their values. The service's total gets the key `reward_cluster`,
and each of its other values gets `reward_cluster/NAME`.

The interface follows verl 0.10: `resolve_reward_manager_cls` in verl/trainer/ppo/reward.py.
"""
# mypy: disable-error-code="import-not-found"

from __future__ import annotations

import asyncio
import math
from types import SimpleNamespace
from typing import Any

import numpy as np

from cluster.errors import ConfigError
from cluster.integrations import verl_manager, verl_settings
from cluster.integrations.function_inputs import Results
from cluster.integrations.verl_settings import SHARE_KEY


def add_service_reward(manager: type[Any]) -> type[Any]:
    """Return a subclass of a verl reward manager that adds the service's total to each reward.

    It reads the settings of `RewardManager`. `failed` replaces only the service's share.

    Raises:
        ConfigError: The manager's own reward is already the service's.
    """
    if issubclass(manager, AddsServiceReward):
        return manager
    if issubclass(manager, verl_manager.RewardManager):
        raise ConfigError(
            f"{manager.__name__} already returns the service's total, which would count twice; "
            "use it without add_service_reward"
        )
    return type(manager.__name__, (AddsServiceReward, manager), {"__module__": manager.__module__})


class AddsServiceReward:
    """The base class that `add_service_reward` puts before a manager."""

    def __init__(self, config: Any, tokenizer: Any, *args: Any, **kwargs: Any) -> None:
        super().__init__(config, tokenizer, *args, **kwargs)  # type: ignore[call-arg]
        self.__share = _Share(config, tokenizer)

    async def run_single(self, data: Any) -> dict[str, Any]:
        """Run the manager and the service at the same time, and add their rewards."""
        # verl's managers and users' functions change `extra_info` in place.
        item = data[len(data) - 1]
        copy = SimpleNamespace(batch=item.batch, non_tensor_batch=_copy(item.non_tensor_batch))
        share = asyncio.ensure_future(self.__share.run_single([copy]))
        try:
            own = await super().run_single(data)  # type: ignore[misc]
            added = await share
        finally:
            share.cancel()
        reward = own["reward_score"]
        if reward is None or isinstance(reward, list | tuple) or math.prod(np.shape(reward)) != 1:
            raise ConfigError(
                f"{type(self).__name__} returned a reward_score that is not one number, so the "
                "service's total cannot be added; call RewardManager from its run_single instead"
            )
        info = added["reward_extra_info"] | dict(own.get("reward_extra_info") or {})
        return {**own, "reward_score": reward + added["reward_score"], "reward_extra_info": info}


class _Share(verl_manager.RewardManager):
    """The service's part of the reward, under keys of its own."""

    def __init__(self, config: Any, tokenizer: Any) -> None:
        super().__init__(config, tokenizer)
        self._function = verl_settings.name_function(config)

    def _check_settings(self, config: Any) -> None:
        verl_settings.reject_own_hook(config)
        verl_settings.reject_own_reward_model(config)
        verl_settings.check_gdpo(config, is_whole=False)
        verl_settings.warn_about_filter(config)

    def _list_required_keys(self, config: Any) -> list[str]:
        keys = verl_settings.list_required_keys(config)
        prefix = _rename("")
        return [key.removeprefix(prefix) for key in keys if key.startswith(prefix)]

    def _build_outputs(self, results: Results) -> list[dict[str, Any]]:
        outputs = super()._build_outputs(results)
        for output in outputs:
            values = output["reward_extra_info"]
            output["reward_extra_info"] = {_rename(key): value for key, value in values.items()}
        for source in self._service.inputs.by_source:
            verl_settings.warn_if_counted_twice(self._function, source)
        return outputs


def _rename(key: str) -> str:
    return SHARE_KEY if key == "score" else f"{SHARE_KEY}/{key}"


def _copy(value: Any, depth: int = 4) -> Any:
    """Copy the outer containers of a row. Its other objects may be large, or not copyable."""
    if depth and isinstance(value, dict):
        return {key: _copy(item, depth - 1) for key, item in value.items()}
    is_array = isinstance(value, np.ndarray) and value.dtype == object and value.ndim
    if depth and (is_array or isinstance(value, list)):
        return [_copy(item, depth - 1) for item in value]
    return value


def __getattr__(name: str) -> type[Any]:
    if not name.startswith("_"):
        try:
            from verl.experimental.reward_loop.reward_manager.registry import REWARD_MANAGER
        except ModuleNotFoundError as error:
            raise AttributeError(f"cannot look up verl's manager {name!r}: {error}") from error
        if name in REWARD_MANAGER:
            return add_service_reward(REWARD_MANAGER[name])
    raise AttributeError(f"verl has no registered reward manager {name!r}")
