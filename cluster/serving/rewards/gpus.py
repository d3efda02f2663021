"""The GPUs of the `Rewards` deployment, for functions with `gpus`.

Ray reserves them for each replica. With `replica.shared_gpus`, the trainer has reserved them, so
the replica only runs on their node.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import ray

from cluster.config import ClusterConfig
from cluster.errors import ConfigError
from cluster.rewards.gpu_layout import Devices, GpuLayout
from cluster.runtime.names import REWARDS
from cluster.runtime.placement import Node, list_nodes
from cluster.serving.config_checks import shares_all_gpus
from cluster.serving.replica.gpu_nodes import (
    VISIBLE_DEVICES,
    GpuNodes,
    list_own_gpus,
)
from cluster.serving.replica.shared_gpus import KEEP_DEVICES, SharedGpus


def place_gpu_functions(config: ClusterConfig) -> dict[str, Any]:
    """Return the `ray_actor_options` of `Rewards`. Raises ConfigError if GPUs are missing."""
    layout = GpuLayout.of(config.rewards)
    if not config.replica.gpus_may_join:
        _require_gpus(layout, list_nodes())
    if not config.replica.shared_gpus:
        return {"num_cpus": 0, "num_gpus": layout.n_reserved}
    if shares_all_gpus(config.replica):
        selector = GpuNodes.find(config).selector
    else:
        selector = dict(SharedGpus.locate(config.replica).node)
    # Older versions of Ray would clear the node's list of visible devices.
    environment = {"env_vars": {KEEP_DEVICES: "0"}}
    return {"num_cpus": 0, "label_selector": selector, "runtime_env": environment}


def check_rewards_block(config: ClusterConfig, block: Mapping[str, Any]) -> None:
    """Raise ConfigError if the `ray_actor_options` in a config file replace the placement."""
    layout = GpuLayout.of(config.rewards)
    options = block.get("ray_actor_options")
    if options is None or not layout.n_gpus:
        return
    if config.replica.shared_gpus:
        raise ConfigError(
            f"the ray_actor_options of {REWARDS} replace those that put its functions on "
            "replica.shared_gpus; remove them"
        )
    if (options.get("num_gpus") or 0) < layout.n_reserved:
        raise ConfigError(
            f"{layout.describe()}, but the ray_actor_options of {REWARDS} reserve fewer; set "
            f"num_gpus: {layout.n_reserved:g} there"
        )


def select_devices(config: ClusterConfig) -> Devices:
    """In a replica of `Rewards`, return the GPUs of each process. Raises ConfigError."""
    layout = GpuLayout.of(config.rewards)
    if not layout.n_gpus:
        return {}
    gpus = _list_usable_gpus(config)
    if len(gpus) < layout.n_gpus:
        raise ConfigError(
            f"{layout.describe()}, but this replica of {REWARDS} has {len(gpus)}; lower `gpus` or "
            f"`processes`, or check the deployment's ray_actor_options and {VISIBLE_DEVICES}"
        )
    return layout.assign(gpus)


def _list_usable_gpus(config: ClusterConfig) -> list[str]:
    if not config.replica.shared_gpus:
        return [str(each) for each in ray.get_gpu_ids()]
    own = list_own_gpus(minimum=0)
    if shares_all_gpus(config.replica):
        return own
    named = [str(each) for each in config.replica.shared_gpus]
    # On a GPU that does not exist, most libraries would silently use the CPU.
    if all(map(str.isdigit, (*own, *named))) and not set(named) <= set(own):
        raise ConfigError(
            f"replica.shared_gpus is {','.join(named)}, but Ray has the GPUs "
            f"[{','.join(own)}] on that node; name GPUs from that list"
        )
    return named


def _require_gpus(layout: GpuLayout, nodes: list[Node]) -> None:
    most = max((int(node["Resources"].get("GPU", 0)) for node in nodes), default=0)
    if most < layout.n_gpus:
        remedy = "Lower `gpus` or `processes`" if most else "Remove `gpus` to run on the CPU"
        raise ConfigError(
            f"{layout.describe()}, but no node of the Ray cluster has more than {most}. {remedy}, "
            "add such a node, or set replica.gpus_may_join if an autoscaler will add one"
        )
