"""Layer kernels, such as RMSNorm and RoPE, in plain torch for any device and dtype.

They implement the `Kernels` protocol of this package, under the name `torch`.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.nn.functional import rms_norm, silu

FP8 = torch.float8_e4m3fn
FP8_MAX = torch.finfo(FP8).max
MIN_SCALE = 1e-30
"""The lower bound of an FP8 quantization scale, so that all-zero input is not divided by zero."""


def add_norm(x_TD: Tensor, delta_TD: Tensor | None, weight_D: Tensor, eps: float) -> Tensor:
    if delta_TD is not None:
        x_TD += delta_TD
    return rms_norm(x_TD, weight_D.shape, weight_D, eps)


def rotate(
    qkv: Tensor,
    n_kv: int,
    cosine_TS: Tensor,
    sine_TS: Tensor,
    norm_weights: tuple[Tensor, Tensor] | None,
    eps: float,
) -> None:
    heads = qkv[:, :-n_kv]
    if norm_weights is not None:
        for part, weight_S in zip((heads[:, :-n_kv], heads[:, -n_kv:]), norm_weights, strict=True):
            part.copy_(rms_norm(part, weight_S.shape, weight_S, eps))
    low, high = heads.chunk(2, -1)
    sine_low, sine_high = sine_TS[:, None].chunk(2, -1)
    from_high = high * sine_low
    from_low = low * sine_high
    heads *= cosine_TS[:, None]
    low -= from_high
    high += from_low


def silu_mul(gate_up: Tensor) -> Tensor:
    gate_TI, up_TI = gate_up.chunk(2, -1)
    if not gate_up.is_cpu:
        return silu(gate_TI).mul_(up_TI)
    # On a CPU, `silu` rounds differently in the scalar tail of each thread's range, and the ranges
    # depend on the row count. `exp` has no scalar tail.
    divisor_TI = gate_TI.neg().float().exp_().add_(1)
    return torch.div(gate_TI, divisor_TI, out=divisor_TI).to(gate_up.dtype).mul_(up_TI)


def quantize_rows(x_TD: Tensor) -> tuple[Tensor, Tensor]:
    scales_T1 = (x_TD.abs().amax(-1, keepdim=True).float() / FP8_MAX).clamp(min=MIN_SCALE)
    return (x_TD / scales_T1).to(FP8).contiguous(), scales_T1
