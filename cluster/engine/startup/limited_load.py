"""Loading of a model or its adapters within a memory limit, with retries that need less memory."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Protocol, TypeVar

from cluster import progress
from cluster.checkpoint import load_config
from cluster.checkpoint.formats import has_delta_layers
from cluster.config import EngineConfig
from cluster.engine.device.environment import set_variable
from cluster.engine.device.host_memory import release_cuda_cache
from cluster.engine.device.memory_limit import MemoryLimit
from cluster.engine.device.out_of_memory import count_failed_allocations
from cluster.engine.device.selection import resolve_device
from cluster.engine.startup.footprint import (
    is_below_default_limit,
    make_limit_error,
    require_weights_fit,
)
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.errors import ModelRefused, RewardError


class FillsLimit(Protocol):
    """The part of `Engine` that this module needs."""

    def fill_limit(self, limit: MemoryLimit) -> str: ...


EngineT = TypeVar("EngineT", bound=FillsLimit)


def load_within(
    limit: MemoryLimit, config: EngineConfig, load: Callable[[EngineConfig, bool], EngineT]
) -> EngineT:
    """Load the model, and prove that the limit changes neither its plan nor what it accepts.

    The one exception is a hybrid model, which scores one chat at a time if only that fits.
    The second argument of `load` says whether it may pack recurrent layers.
    """
    require_weights_fit(config)
    result = _try_within(limit, config, load)
    if not isinstance(result, str):
        return result
    # Transformers' threads load the weights in any order, and some orders leave large gaps.
    # Another process may also have taken the memory.
    progress.log.warning(
        "Loading %s again, because its memory limit left no room for %s. Ignore the warnings "
        "of the first attempt.",
        config.model,
        result,
    )
    with set_variable("HF_DEACTIVATE_ASYNC_LOAD", "1"):
        release_cuda_cache()
        result = _try_within(limit, config, load)
        if isinstance(result, str) and _packs_recurrent_layers(config):
            release_cuda_cache()
            unpacked = _try_within(limit, config, load, may_scan=False)
            result = result if isinstance(unpacked, str) else unpacked
    if isinstance(result, str):
        raise make_limit_error(config, result)
    return result


def _try_within(
    limit: MemoryLimit,
    config: EngineConfig,
    load: Callable[[EngineConfig, bool], EngineT],
    may_scan: bool = True,
) -> EngineT | str:
    """Return the loaded engine, or what does not fit `limit`."""
    limit.enforce()
    device = resolve_device(config.device)
    shortage = "its load-time checks"
    n_failed = count_failed_allocations(device)
    try:
        engine = load(config, may_scan)
        is_complete = count_failed_allocations(device) == n_failed
        if is_complete:
            shortage = engine.fill_limit(limit)
            if not shortage:
                return engine
    except (RewardError, RuntimeError):  # Loaders and ranks wrap torch's out-of-memory error.
        if count_failed_allocations(device) == n_failed:
            limit.lift()
            raise
    limit.lift()
    return shortage


def load_adapters_within(
    limit: MemoryLimit,
    config: EngineConfig,
    model: LoadedModel,
    load: Callable[[EngineConfig, float | None, bool], EngineT],
    may_scan: bool,
) -> EngineT:
    """Load the adapters. Those of a hybrid model stay unpacked if a low limit requires it."""
    try:
        return _fit_adapters(limit, config, model, load, may_scan)
    except ModelRefused:
        may_unpack = model.recurrent_layers and may_scan
        # A default limit grows for adapters instead.
        if not may_unpack or not is_below_default_limit(replace(config, adapters={})):
            raise
    return _fit_adapters(limit, config, model, load, may_scan=False)


def _fit_adapters(
    limit: MemoryLimit,
    config: EngineConfig,
    model: LoadedModel,
    load: Callable[[EngineConfig, float | None, bool], EngineT],
    may_scan: bool,
) -> EngineT:
    n_failed = count_failed_allocations(model.device)
    engine = load(config, config.max_memory_gib, may_scan)
    is_complete = count_failed_allocations(model.device) == n_failed
    if not is_complete:
        raise make_limit_error(config, "its adapters")
    shortage = engine.fill_limit(limit)
    if shortage:
        raise make_limit_error(config, shortage)
    return engine


def _packs_recurrent_layers(config: EngineConfig) -> bool:
    text_config = load_config(config).get_text_config()
    return config.numerics != "reference" and has_delta_layers(text_config)
