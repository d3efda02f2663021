"""Experts self-check: our experts must match Transformers' on random tokens and routes.

Shape legend: T tokens, E experts per token, D hidden size.
"""

from __future__ import annotations

import torch

from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.transformers_layers import build_expert_forwards
from cluster.engine.kernels.experts import get_matrices, get_weight_names
from cluster.engine.startup.self_checks.trials import (
    disable_tf32,
    explain_error,
    measure_relative_error,
)

TOLERANCE = {torch.float32: 2.0**-14, torch.float16: 2.0**-9, torch.bfloat16: 2.0**-7}
"""By dtype, the largest relative error of all outputs together."""
N_TOKENS = 40
N_TAKEN = 2


@disable_tf32()
@torch.inference_mode()
def check_experts(forward: PackedForward) -> str | None:
    """Return why the plan's experts are wrong for the model's first such layer, or None."""
    model = forward.model
    part, run = next(iter(build_expert_forwards(model, forward.plan).items()))
    generator = torch.Generator().manual_seed(0)
    width = get_matrices(part, get_weight_names(part)[0]).shape[2]
    x_TD = torch.randn(N_TOKENS, width, generator=generator).to(model.device, model.dtype)
    weights_TE, routes_TE = torch.rand(N_TOKENS, part.num_experts, generator=generator).topk(
        min(N_TAKEN, part.num_experts)
    )
    arguments = x_TD, routes_TE.to(model.device), weights_TE.to(model.device, model.dtype)
    try:
        expected_TD = part.forward(*arguments).float()
        error = measure_relative_error(run(*arguments).flatten()[None], expected_TD.flatten()[None])
    except Exception as raised:  # Compilers and drivers raise many types.
        return explain_error(raised)
    return None if error <= TOLERANCE[model.dtype] else "their output differs from Transformers'"
