"""Module kernels self-check: a norm or MLP must be as accurate in our kernels as in Transformers.

Each kind of module runs as a stand-in of its own class and width, which needs almost no memory. The
stand-in has random weights, because those of a new model hide how a norm applies them. The kernel
must match it in float32, where rounding is too small to hide a fault, and then in the model's
dtype.
"""

from __future__ import annotations

import copy
import math
from typing import Any

import torch
from torch import Tensor, nn

from cluster.engine.kernels import load_module_ops
from cluster.engine.model.module_kernels import build_forward, get_width, is_norm
from cluster.engine.self_checks.fused_layers import LAYERS_NOISE
from cluster.engine.self_checks.trials import (
    MAX_RELATIVE_ERROR,
    disable_tf32,
    measure_relative_error,
)

N_ROWS = 16
SMALL_WIDTH = 64
"""The hidden size of an MLP's stand-in, and the width of a norm without a weight."""


@disable_tf32()
@torch.inference_mode()
def is_module_kernel_accurate(part: Any, device: torch.device, dtype: torch.dtype) -> bool:
    """Return whether the kernel of the norm or MLP `part` is as accurate as its own `forward`."""
    stand_in, x = _build_stand_in(part, device, dtype)
    truth = stand_in(x)

    def measure_kernel_error(x: Tensor) -> float:
        _, ops = load_module_ops(device, x.dtype)
        return measure_relative_error(build_forward(stand_in, ops)(x), truth)

    if measure_kernel_error(x) > MAX_RELATIVE_ERROR[torch.float32]:
        return False
    if dtype is torch.float32:
        return True
    for weight in stand_in.parameters():
        weight.data = weight.data.to(dtype)
    x = x.to(dtype)
    baseline = measure_relative_error(stand_in(x), truth)
    return measure_kernel_error(x) <= 2 * baseline + LAYERS_NOISE < math.inf


def _build_stand_in(part: Any, device: torch.device, dtype: torch.dtype) -> tuple[Any, Tensor]:
    """Return a float32 module like `part` and an input for it, with values that `dtype` holds."""
    generator = torch.Generator().manual_seed(0)

    def draw(*shape: int, scale: float = 1.0) -> nn.Parameter:
        values = scale * torch.randn(shape, generator=generator)
        return nn.Parameter(values.to(device, dtype).float(), requires_grad=False)

    def draw_linear(n_inputs: int, n_outputs: int) -> nn.Linear:
        layer = nn.Linear(n_inputs, n_outputs, bias=False, device="meta")
        layer.weight = draw(n_outputs, n_inputs, scale=2 * n_inputs**-0.5)
        return layer

    width = get_width(part) or SMALL_WIDTH
    if is_norm(part):
        stand_in = copy.deepcopy(part, {id(weight): draw(width) for weight in part.parameters()})
        # Epsilon matters only for small rows.
        scales = 2.0 ** -torch.arange(N_ROWS, device=device)
        x = draw(N_ROWS, width) * scales[:, None]
        return stand_in, x.to(dtype).float()
    replacements = {
        id(part.config): part.config,
        id(part.gate_proj): draw_linear(SMALL_WIDTH, width),
        id(part.up_proj): draw_linear(SMALL_WIDTH, width),
        id(part.down_proj): draw_linear(width, SMALL_WIDTH),
    }
    return copy.deepcopy(part, replacements), draw(N_ROWS, SMALL_WIDTH).data
