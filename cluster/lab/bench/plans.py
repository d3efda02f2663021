"""Engines that run other plans on the weights of a loaded engine, so that one load compares all.

Each plan differs from the selected one in one choice, and is that of a fallback of start-up.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from cluster.engine.batch.budget import largest_forward
from cluster.engine.engine import Engine
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.plan import Plan
from cluster.engine.startup.batching_choice import select_row_sizes
from cluster.engine.startup.record import Startup

NEXT_ATTENTION = {"tree": "varlen", "tiled": "eager"}


def list_changes(plan: Plan) -> dict[str, dict[str, Any]]:
    """Return the changes to `plan` that are worth a comparison, by name."""
    changes: dict[str, dict[str, Any]] = {}
    if plan.graph_sizes:
        changes["no CUDA graphs"] = {"graph_sizes": ()}
    if attention := NEXT_ATTENTION.get(plan.attention):
        changes[f"{attention} attention"] = {"attention": attention}
    if plan.fused_kernels not in (None, "torch"):
        changes["fused torch layers"] = {"fused_kernels": "torch"}
    if plan.fused_kernels or plan.module_kernels:
        plain = {"fused_kernels": None, "module_kernels": None, "has_rotary_kernel": False}
        changes["Transformers layers"] = plain
    if plan.scan not in (None, "torch"):
        changes["torch scan"] = {"scan": "torch"}
    return changes


def build_alternatives(engine: Engine) -> Iterator[tuple[str, Engine]]:
    """Yield each other plan's name and engine. A model that is not packed has none."""
    selected = engine.forward
    if not isinstance(selected, PackedForward):
        return
    plan = selected.plan
    max_tokens = engine.encoder.max_tokens
    for name, changes in list_changes(plan).items():
        startup = Startup.of(engine.model, max_tokens)
        forward = selected.vary(**{"graph_sizes": plan.graph_sizes, **changes})
        if plan.row_sizes and not forward.plan.has_layers_of(plan):  # They have other matmuls.
            max_rows = largest_forward(engine.config, engine.model.device, max_tokens)
            forward = select_row_sizes(forward, startup, max_rows)
            forward = forward.vary(graph_sizes=plan.graph_sizes)
        yield name, engine.with_forward(forward, startup)
