"""What a service that has just started will run: its devices, execution plans and fallbacks."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence

from ray import serve
from ray.exceptions import RayError
from ray.serve.exceptions import RayServeException

from cluster.runtime.names import REPLICA
from cluster.serving.arithmetic import list_rounding_warnings
from cluster.serving.state.probes import call_all_replicas
from cluster.types import ModelInfo

TIMEOUT_S = 10.0


def describe_replicas(app: str) -> list[str]:
    """Return the lines to print about `app`, or none if it runs no model. Ray must be connected."""
    try:
        status = serve.status().applications.get(app)
        deployment = status.deployments.get(REPLICA) if status else None
        if deployment is None or "RUNNING" not in deployment.replica_states:
            return []
        handle = serve.get_deployment_handle(REPLICA, app)
        models = asyncio.run(call_all_replicas(handle, "info", timeout_s=TIMEOUT_S))
    except (RayError, RayServeException):
        models = [None]
    return summarize(app, models)


def summarize(app: str, models: Sequence[ModelInfo | None]) -> list[str]:
    """Describe each distinct setup once. None stands for a replica that gave no model."""
    setups = Counter((_describe_setup(each), each.fallbacks if each else ()) for each in models)
    lines = []
    for (setup, fallbacks), count in setups.items():
        lines.append(f"{app}: {count} replica{'s' * (count > 1)} {setup}.")
        lines += (f"WARNING: {fallback}" for fallback in fallbacks)
    reported = [each for each in models if each]
    lines += (f"WARNING: {warning}" for warning in list_rounding_warnings(reported))
    return lines


def _describe_setup(model: ModelInfo | None) -> str:
    if model is None:
        return "did not report a model; see `reward-cluster status`"
    plan = f". Plan: {model.execution_plan}" if model.execution_plan else ""
    return f"on {model.hardware or model.device}, in {model.compute_dtype}{plan}"
