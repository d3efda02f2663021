"""Checks that a cluster has enough GPUs and CPUs for all applications of a config together."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ray.serve.schema import ServeDeploySchema

from cluster.config import ClusterConfig
from cluster.errors import ConfigError
from cluster.launch.serve.serve_config import get_block, iter_reward_apps
from cluster.rewards.gpu_layout import GpuLayout
from cluster.rewards.plan import needs_model
from cluster.runtime.names import REPLICA, REWARDS


def check_gpu_count(schema: ServeDeploySchema, available: float) -> None:
    """Raise ConfigError if the fewest replicas that `schema` allows need over `available` GPUs."""
    if not any(config.replica.gpus_may_join for _, config in iter_reward_apps(schema)):
        remedy = "add GPUs, or set `replica.gpus_may_join: true` if an autoscaler will add them"
        functions = _count_function_gpus(schema, available)
        if functions:
            remedy = f"let the models and functions share GPUs with --shared-gpus, {remedy}"
        _check_total(schema, _count_gpus, available, "GPUs", remedy, functions)


def check_cpu_count(schema: ServeDeploySchema, available: float) -> None:
    """Do the same for CPUs, for a cluster that no node can join."""
    remedy = "or `num_cpus` in their `ray_actor_options`"
    _check_total(schema, _count_cpus, available, "CPUs", remedy, {})


def _check_total(
    schema: ServeDeploySchema,
    count_reserved: Callable[[ClusterConfig, Mapping[str, Any]], float],
    available: float,
    unit: str,
    remedy: str,
    others: Mapping[str, float],
) -> None:
    """Add up what the applications' replicas reserve, and raise ConfigError if it is too much.

    Applications that scale to zero may take turns, but one replica of each must fit beside the
    others. A replica that does not even fit alone has its own error, or needs no GPU.
    `others` has what else is reserved, by its name in the message.
    """
    apps = [(app, config) for app, config in iter_reward_apps(schema) if needs_model(config)]
    held = dict(others)
    on_demand = dict[str, float]()
    for app, config in apps:
        block = get_block(app, REPLICA)
        per_replica = count_reserved(config, block)
        if not 0 < per_replica <= available:
            continue
        fewest = _count_fewest(block)
        if fewest:
            held[app.name] = fewest * per_replica
        elif block.get("autoscaling_config"):
            on_demand[app.name] = per_replica
    if on_demand:
        largest = max(on_demand, key=on_demand.__getitem__)
        held[f"{largest} whenever it scores"] = on_demand[largest]
    needed = round(sum(held.values()), 4)  # Ray's precision
    if needed > available:
        parts = ", ".join(f"{count:g} for {name}" for name, count in held.items())
        raise ConfigError(
            f"the replicas need at least {needed:g} {unit} ({parts}), but the Ray cluster has "
            f"{available:g}. Lower the number of replicas, {remedy}"
        )


def _count_function_gpus(schema: ServeDeploySchema, available: float) -> dict[str, float]:
    """Return the GPUs that each application's `Rewards` replicas reserve, if one of them fits."""
    reserved = {}
    for app, config in iter_reward_apps(schema):
        per_replica = GpuLayout.of(config.rewards).n_reserved
        if 0 < per_replica <= available and not config.replica.shared_gpus:
            n_replicas = _count_fewest(get_block(app, REWARDS))
            reserved[f"the functions of {app.name}"] = n_replicas * per_replica
    return reserved


def _count_gpus(config: ClusterConfig, block: Mapping[str, Any]) -> float:
    """Return the GPUs that each replica reserves from Ray, if the cluster has them."""
    options = block.get("ray_actor_options")
    if options is not None:
        return float(options.get("num_gpus") or 0)
    needs_none = config.engine.device == "cpu" or config.replica.backend == "sleep"
    return 0 if needs_none or config.replica.shared_gpus else config.engine.tensor_parallel


def _count_cpus(config: ClusterConfig, block: Mapping[str, Any]) -> float:
    """Return the CPUs that each replica reserves on a lone node."""
    options = block.get("ray_actor_options")
    if options is None:
        return 0
    given = options.get("num_cpus")
    return 1 if given is None else float(given)  # Serve's default


def _count_fewest(block: Mapping[str, Any]) -> int:
    fixed = block.get("num_replicas")
    if isinstance(fixed, int):
        return fixed
    return int((block.get("autoscaling_config") or {}).get("min_replicas", 1))
