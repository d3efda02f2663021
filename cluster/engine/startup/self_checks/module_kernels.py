"""Module kernels self-check: a norm or MLP must be as accurate in our kernels as in Transformers.

Each kind of module runs as a stand-in of its own class and width, which needs almost no memory. The
stand-in has random weights, because those of a new model hide how a norm applies them. The kernel
must match it in float32, where rounding is too small to hide a fault, and then in the model's
dtype.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from cluster.engine.device.tolerances import MAX_RELATIVE_ERROR
from cluster.engine.forward.module_kernels import ModuleFn, build_forward, is_norm
from cluster.engine.kernels import load_module_ops
from cluster.engine.startup.self_checks.fused_layers import LAYERS_NOISE
from cluster.engine.startup.self_checks.trials import disable_tf32, measure_relative_error

N_TOKENS = 16
N_HEADS = 3
MLP_HIDDEN_SIZE = 64

Layout = Callable[[Tensor], Tensor]
NORM_LAYOUTS: tuple[Layout, ...] = (
    lambda x: x,
    lambda x: x.transpose(1, 2),
    lambda x: x[:, :, 1:],
)
"""The views in which a norm gets its input [1, tokens, heads, width]: whole, transposed like
Gemma's queries, and with gaps like Qwen3.5's."""


def check_module_kernel(
    part: Any, widths: Sequence[int], device: torch.device, dtype: torch.dtype
) -> str | None:
    """Return why modules like `part`, with rows of `widths`, must not run in a kernel, or None."""
    if all(_is_accurate(part, width, device, dtype) for width in widths):
        return None
    return "its output differs from Transformers'"


@disable_tf32()
@torch.inference_mode()
def _is_accurate(part: Any, width: int, device: torch.device, dtype: torch.dtype) -> bool:
    """Return whether the kernel of `part` is as accurate as its `forward` on rows of `width`."""
    stand_in, x = _build_stand_in(part, width, device, dtype)
    layouts = NORM_LAYOUTS if is_norm(part) else NORM_LAYOUTS[:1]

    def run(forward: ModuleFn, x: Tensor) -> Tensor:
        return torch.cat([forward(layout(x)).flatten(0, -2) for layout in layouts])

    def measure_kernel_error(x: Tensor) -> float:
        _, ops = load_module_ops(device, x.dtype)
        return measure_relative_error(run(build_forward(stand_in, ops), x), truth)

    truth = run(stand_in, x)
    if measure_kernel_error(x) > MAX_RELATIVE_ERROR[torch.float32]:
        return False
    if dtype is torch.float32:
        return True
    for weight in stand_in.parameters():
        weight.data = weight.data.to(dtype)
    x = x.to(dtype)
    baseline = measure_relative_error(run(stand_in, x), truth)
    return measure_kernel_error(x) <= 2 * baseline + LAYERS_NOISE < math.inf


def _build_stand_in(
    part: Any, width: int, device: torch.device, dtype: torch.dtype
) -> tuple[Any, Tensor]:
    """Return a float32 module like `part` and an input for it, with values that `dtype` holds."""
    generator = torch.Generator().manual_seed(0)

    def draw(*shape: int, scale: Tensor | float = 1.0) -> Tensor:
        values = scale * torch.randn(shape, generator=generator)
        return values.to(device, dtype).float()

    def draw_linear(n_inputs: int, n_outputs: int) -> nn.Linear:
        layer = nn.Linear(n_inputs, n_outputs, bias=False, device="meta")
        weight = draw(n_outputs, n_inputs, scale=2 * n_inputs**-0.5)
        layer.weight = nn.Parameter(weight, requires_grad=False)
        return layer

    memo: dict[int, Any]
    if is_norm(part):
        memo = {id(each): nn.Parameter(draw(width), False) for each in part.parameters()}
        scales = 2.0 ** -torch.arange(N_TOKENS)  # Epsilon matters only for small rows.
        x = draw(1, N_TOKENS, N_HEADS, width, scale=scales[:, None, None])
    else:
        memo = {
            id(part.config): part.config,
            id(part.gate_proj): draw_linear(MLP_HIDDEN_SIZE, width),
            id(part.up_proj): draw_linear(MLP_HIDDEN_SIZE, width),
            id(part.down_proj): draw_linear(width, MLP_HIDDEN_SIZE),
        }
        x = draw(1, N_TOKENS, MLP_HIDDEN_SIZE)
    return copy.deepcopy(part, memo), x
