"""The steps before and after the delta rule of a chunked scan, in plain torch and in Triton.

Shape legend: as in the package, with P the padded tokens of one call.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn.functional import silu, softplus

from cluster.engine.batch.packing import IntArray
from cluster.engine.kernels import gpu
from cluster.engine.kernels.attention import Recurrence
from cluster.engine.kernels.recurrence.pieces import Piece


@dataclass(frozen=True, slots=True)
class Call:
    """Pieces that one call of the delta rule scans, and the indices that gather their inputs.

    Attributes:
        bounds: Where each padded piece starts among the call's tokens, and where the last ends.
        windows_WP: The tokens that the convolution reads for each token.
        is_inside_WP: Whether each of those lies within the chat.
        is_padding_P: Whether each token lies after the end of its piece.
        rows_P: For each token, the nearest computed token of the batch.
        kept: The tokens of the call whose outputs the batch needs.
    """

    pieces: Sequence[Piece]
    bounds: IntArray
    windows_WP: Tensor
    is_inside_WP: Tensor
    is_padding_P: Tensor
    rows_P: Tensor
    kept: Tensor


def convolve(mixed_AC: Tensor, layer: Recurrence, call: Call) -> list[Tensor]:
    """Return the queries, keys and values of the call's tokens, each [P, heads, head size]."""
    taps_WC = layer.conv_weight_CW.T.float().contiguous()
    total_PC = taps_WC.new_zeros(len(call.rows_P), taps_WC.shape[1])
    for tap_C, tokens_P, is_inside_P in zip(
        taps_WC, call.windows_WP, call.is_inside_WP, strict=True
    ):
        inputs_PC = mixed_AC.index_select(0, tokens_P)
        total_PC.addcmul_(inputs_PC.where(is_inside_P[:, None], 0), tap_C)
    activated_PC = silu(total_PC, inplace=True).to(mixed_AC.dtype)
    key_width = layer.n_key_heads * layer.key_size
    parts = activated_PC.tensor_split([key_width, 2 * key_width], 1)
    sizes = layer.key_size, layer.key_size, layer.value_size
    return [torch.unflatten(x, 1, (-1, size)) for x, size in zip(parts, sizes, strict=True)]


def convolve_in_triton(mixed_AC: Tensor, layer: Recurrence, call: Call) -> list[Tensor]:
    """Like `convolve`, in one kernel. The results are contiguous, so fla does not copy them."""
    assert mixed_AC.stride(1) == 1
    n_taps, n_tokens = call.windows_WP.shape
    keys = layer.n_key_heads * layer.key_size
    values = layer.n_value_heads * layer.value_size
    out = mixed_AC.new_empty(n_tokens * (2 * keys + values))
    block = math.gcd(keys, values, gpu.SILU_BLOCK)
    constants = {
        "ROW": mixed_AC.stride(0),
        "KEYS": keys,
        "VALUES": values,
        "N_TAPS": n_taps,
        "BLOCK": block,
        "num_warps": gpu.count_warps(block),
    }
    taps_WC = layer.conv_weight_CW.T.contiguous()
    arguments = mixed_AC, taps_WC, call.windows_WP, call.is_inside_WP, out, n_tokens
    gpu.launch("convolve", (n_tokens, (2 * keys + values) // block), arguments, constants)
    parts = out.tensor_split([n_tokens * keys, 2 * n_tokens * keys])
    sizes = layer.key_size, layer.key_size, layer.value_size
    return [x.view(n_tokens, -1, size) for x, size in zip(parts, sizes, strict=True)]


def compute_gates(gates: Tensor, layer: Recurrence, call: Call) -> tuple[Tensor, Tensor]:
    """Return the log decays and the write strengths [P, H]. Padding leaves the state as it is."""
    strength_PH, step_PH = gates.index_select(0, call.windows_WP[-1]).float().chunk(2, 1)
    is_padding_P1 = call.is_padding_P[:, None]
    step_PH = softplus(step_PH + layer.step_bias_H).masked_fill_(is_padding_P1, 0)
    log_decay_PH = -layer.log_rate_H.float().exp() * step_PH
    return log_decay_PH, strength_PH.sigmoid().masked_fill_(is_padding_P1, 0)


def write_outputs(
    scanned_PHV: Tensor, gate_THV: Tensor, layer: Recurrence, call: Call, out_THV: Tensor
) -> None:
    """Apply the gated norm to the call's kept tokens, and write them to their rows of `out_THV`."""
    x_PHV = scanned_PHV.float()
    factor = torch.rsqrt(x_PHV.square().mean(-1, keepdim=True) + layer.norm_epsilon)
    normalized_PHV = x_PHV * factor * layer.norm_weight_V
    gated_PHV = normalized_PHV.mul_(silu(gate_THV[call.rows_P].float())).to(gate_THV.dtype)
    out_THV.index_copy_(0, call.rows_P[call.kept], gated_PHV[call.kept])


def write_outputs_in_triton(
    scanned_PHV: Tensor, gate_THV: Tensor, layer: Recurrence, call: Call, out_THV: Tensor
) -> None:
    """Like `write_outputs`, in one kernel."""
    _, n_heads, size = out_THV.shape
    block = gpu.round_up_to_power_of_two(size)
    constants = {
        "N_HEADS": n_heads,
        "SIZE": size,
        "HEAD_BLOCK": gpu.HEAD_BLOCK,
        "BLOCK": block,
        "num_warps": gpu.count_warps(gpu.HEAD_BLOCK * block),
    }
    inputs = scanned_PHV.contiguous(), gate_THV.contiguous(), layer.norm_weight_V
    arguments = *inputs, call.kept, call.rows_P, out_THV, float(layer.norm_epsilon)
    gpu.launch("gated_norm", (len(call.kept), -(-n_heads // gpu.HEAD_BLOCK)), arguments, constants)
