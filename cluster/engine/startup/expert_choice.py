"""The choice of the code that runs a mixture of experts."""

from __future__ import annotations

import time

from cluster.engine.device.out_of_memory import NO_MEMORY_TO_CHECK, run_if_it_fits
from cluster.engine.forward.packed import PackedForward
from cluster.engine.invariance import are_groups_invariant, find_expert_sizes
from cluster.engine.kernels.experts import list_experts
from cluster.engine.kernels.gpu import find_missing_requirement
from cluster.engine.startup import self_checks
from cluster.engine.startup.record import Startup


def select_experts(forward: PackedForward, startup: Startup, max_rows: int) -> PackedForward:
    """Return `forward` with this package's experts, if they are right and suit its numerics.

    With Transformers' own experts, `invariant` runs one conversation per forward pass.
    """
    model = forward.model
    if not list_experts(model.module):
        return forward
    if model.device.type == "cuda":
        # The other ranks run Transformers' experts, and must get the same hidden states and routes.
        if model.dtype.itemsize != 2 or model.n_devices > 1:
            return forward
        candidate = forward.vary(experts="grouped")
        reason = find_missing_requirement() or _check_groups(candidate, startup)
    else:
        if not forward.plan.is_invariant:
            return forward
        started = time.monotonic()
        sizes = find_expert_sizes(model.module, max_rows)
        startup.add_seconds("matmul sizes", started)
        if not sizes:
            return forward
        candidate = forward.vary(experts="padded", expert_sizes=sizes)
        reason = startup.check(self_checks.check_experts, candidate)
    if not reason:
        return candidate
    startup.record_fallback(f"The {candidate.plan.experts} experts are not used: {reason}")
    return forward


def _check_groups(candidate: PackedForward, startup: Startup) -> str | None:
    reason = startup.check(self_checks.check_experts, candidate)
    if reason or not candidate.plan.is_invariant:
        return reason
    started = time.monotonic()
    is_invariant = run_if_it_fits(are_groups_invariant, candidate.model.module)
    startup.add_seconds("matmul sizes", started)
    if is_invariant is None:
        return NO_MEMORY_TO_CHECK
    return None if is_invariant else "they are not batch-invariant on this device"
