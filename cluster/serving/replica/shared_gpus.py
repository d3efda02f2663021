"""A replica on a trainer's GPUs (`replica.shared_gpus`): its node, its devices and its limit.

Trainers reserve whole GPUs, so this replica reserves nothing from Ray and selects its own devices.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

import ray
from ray import serve
from ray.serve.exceptions import RayServeException

from cluster.config import EngineConfig, ReplicaConfig
from cluster.errors import ConfigError, ModelRefused
from cluster.serving.config_checks import find_shared_replica_problems
from cluster.serving.names import REPLICA
from cluster.serving.replica.backends import Backend, EngineFactory
from cluster.serving.runtime.app_record import AppRecord
from cluster.serving.runtime.placement import NODE_ID_LABEL
from cluster.serving.runtime.ray_private import get_deployment_block

logger = logging.getLogger("ray.serve.reward_cluster")

MEMORY_WAIT_S, MEMORY_POLL_S = 600, 5
NODE_LABEL = "reward-cluster/shared-gpus"
"""The label, with the value `true`, that selects the node in a cluster with several GPU nodes."""
VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"


@dataclass(frozen=True, slots=True)
class SharedGpus:
    """The GPUs' indices or UUIDs, and the label selector of their node."""

    ids: tuple[str, ...]
    node: Mapping[str, str]

    @classmethod
    def locate(cls, config: ReplicaConfig) -> SharedGpus:
        """Find the node in the Ray cluster. Raises ConfigError if several could be meant."""
        ids = tuple(map(str, config.shared_gpus))
        nodes = [node for node in ray.nodes() if node["Alive"]]  # type: ignore[no-untyped-call]
        labelled = [node for node in nodes if node["Labels"].get(NODE_LABEL) == "true"]
        if len(labelled) == 1 or (config.gpus_may_join and not labelled):
            return cls(ids, {NODE_LABEL: "true"})
        candidates = labelled or [node for node in nodes if node["Resources"].get("GPU")] or nodes
        if len(candidates) > 1:
            raise ConfigError(
                f"replica.shared_gpus could mean the GPUs of {len(candidates)} nodes; start "
                f"exactly one of them with `ray start --labels {NODE_LABEL}=true`"
            )
        return cls(ids, {NODE_ID_LABEL: candidates[0]["NodeID"]})

    def to_options(self) -> dict[str, Any]:
        """Return the Replica's Serve options."""
        # Older versions of Ray would clear the node's list of visible devices.
        environment = {"env_vars": {"RAY_ACCEL_ENV_VAR_OVERRIDE_ON_ZERO": "0"}}
        actor = {"num_cpus": 0, "label_selector": dict(self.node), "runtime_env": environment}
        return {
            "ray_actor_options": actor,
            "max_replicas_per_node": 1,  # A replacement starts once the old process has exited.
        }

    def select(self, app: str) -> None:
        """Make these GPUs the visible ones of this process. Call it before CUDA is initialized.

        Raises:
            ConfigError: The Replica's block, which `serve run` does not check, conflicts with
                sharing, or the node's Ray may not use these GPUs.
        """
        block = get_deployment_block(app, REPLICA)
        problems = list(find_shared_replica_problems(block))
        is_placed = bool(block["ray_actor_options"].get("label_selector"))
        if not is_placed and sum(node["Alive"] for node in ray.nodes()) > 1:  # type: ignore[no-untyped-call]
            problems.append(
                "the Replica's ray_actor_options replace those that select the node of "
                "replica.shared_gpus; remove them, or add a label_selector for that node"
            )
        allowed = os.environ.get(VISIBLE_DEVICES, "").replace(" ", "").split(",")
        is_comparable = all(each.isdigit() for each in (*allowed, *self.ids))
        if not problems and is_comparable and not set(self.ids) <= set(allowed):
            problems.append(
                f"replica.shared_gpus is {self}, but Ray was started with {VISIBLE_DEVICES}="
                f"{','.join(allowed)}; name GPUs from that list"
            )
        if problems:
            raise ConfigError("\n".join(problems))
        os.environ[VISIBLE_DEVICES] = str(self)

    def describe(self, engine: EngineConfig) -> str:
        """Describe the memory that a replica takes, given the config that it has loaded."""
        if engine.device == "cpu" or not engine.max_memory_gib:
            return f"GPU {self} is not used, because engine.device or replica.backend rules it out."
        from cluster.engine.device import resolve_device
        from cluster.engine.memory_limit import describe_footprint

        footprint = describe_footprint(engine.max_memory_gib, resolve_device(engine.device))
        where = "GPU" if len(self.ids) == 1 else "each of the GPUs"
        return f"On {where} {self}, the replica holds {footprint}."

    def __str__(self) -> str:
        return ",".join(self.ids)


class SharedGpuFactory(EngineFactory):
    """Loads every model within the limit of the first, for which the trainer has left room."""

    def __init__(self) -> None:
        self._limit_gib: float | None = None

    def fetch(self, config: EngineConfig) -> EngineConfig:
        """Download the files, and return `config` with its commits, its device and its limit."""
        if config.device == "cpu":
            return super().fetch(config)
        from cluster.engine.device import require_device
        from cluster.engine.loading.footprint import estimate_footprint_gib, require_weights_fit

        try:
            require_device(f"cuda:{config.tensor_parallel - 1}")
        except ConfigError as error:
            raise ConfigError(
                f"cannot use replica.shared_gpus ({os.environ.get(VISIBLE_DEVICES)}); name GPUs "
                f"that `nvidia-smi -L` lists on the replica's node. Cause: {error.message}"
            ) from None
        config = super().fetch(replace(config, device="cuda"))
        if self._limit_gib is None and (record := _find_limit_record()):
            self._limit_gib = record.get()
        limit = config.max_memory_gib or self._limit_gib or estimate_footprint_gib(config)
        config = replace(config, max_memory_gib=limit)
        require_weights_fit(config)
        return config

    def __call__(self, config: EngineConfig) -> Backend:
        if self._limit_gib and config.device != "cpu":
            _wait_for_memory(config)
        backend = super().__call__(config)
        if self._limit_gib is None and (record := _find_limit_record()):
            record.put(config.max_memory_gib)
        self._limit_gib = config.max_memory_gib
        return backend


def _wait_for_memory(config: EngineConfig) -> None:
    """Wait for memory that the trainer has taken, because Serve gives up after three failures."""
    from cluster.engine.device import resolve_device
    from cluster.engine.memory_limit import MemoryLimit

    for waited_s in range(0, MEMORY_WAIT_S, MEMORY_POLL_S):
        try:
            return MemoryLimit(config, resolve_device(config.device)).enforce()
        except ModelRefused as error:
            if waited_s % 60 == 0:
                logger.warning("Waiting for GPU memory: %s.", error.message)
        time.sleep(MEMORY_POLL_S)
    return None


def _find_limit_record() -> AppRecord | None:
    """Return where the limit outlives a replica, until `args` change. None outside Serve."""
    try:
        context = serve.get_replica_context()
    except RayServeException:
        return None
    return AppRecord(context.app_name, f"memory-limit/{context.code_version}")
