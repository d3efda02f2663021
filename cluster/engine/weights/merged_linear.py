"""Merging of linear layers that share an input into one matmul, without a copy of their weights.

The weights of the original layers become views of the merged matrix. No flag marks a merged layer:
`is_merged` reads that from the memory layout of the weights.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import linear

from cluster.engine.device.torch_private import onednn_supports
from cluster.engine.kernels import Kernels
from cluster.engine.kernels.cpu import NativeKernels
from cluster.engine.weights.fp8 import Fp8Linear
from cluster.engine.weights.weight_storage import UpcastLinear, replace_data

Matmul = nn.Linear | Fp8Linear
TRANSPOSE_ROWS = 128
"""A weight is copied into a transposed layout this many rows at a time, to fit the CPU's cache."""
UPCAST_VALUES = 2**23
"""`PiecewiseUpcastLinear` converts this many weights at a time."""


def can_merge(layers: Sequence[Any]) -> bool:
    """Return whether `layers` are plain linear layers of one type, without forward hooks.

    Tensor parallelism sums its partial results in forward hooks, which a merged layer would skip.
    """
    kinds = {(type(layer), getattr(layer, "bias", None) is None) for layer in layers}
    plain = nn.Linear, UpcastLinear, PiecewiseUpcastLinear, Fp8Linear
    if len(kinds) > 1 or type(layers[0]) not in plain:
        return False
    return not any(layer._forward_hooks or layer._forward_pre_hooks for layer in layers)


def is_merged(layers: Sequence[Matmul]) -> bool:
    """Return whether the weights of `layers` are views of one merged matrix."""
    return (
        _view_concatenated(
            [_get_matrix(layer) for layer in layers], _is_faster_transposed(layers[0])
        )
        is not None
    )


def merge(layers: Sequence[Matmul], kernels: Kernels, move: bool = False) -> Matmul:
    """Return one layer whose output is the concatenated outputs of `layers`.

    Args:
        layers: Layers for which `can_merge` holds.
        kernels: The kernels that quantize an FP8 layer's input, and may provide a faster matmul.
        move: Whether to copy the weights to new memory even if they already form one matrix. This
            avoids fragmenting GPU memory.
    """
    first = layers[0]
    # Self-checks call this in inference mode. Weights that they share with the served model must
    # not become inference tensors, which cannot be updated outside that mode.
    with torch.inference_mode(_get_matrix(first).is_inference()):
        matrix = _concatenate(
            [_get_matrix(layer) for layer in layers], _is_faster_transposed(first), move
        )
        biases = [layer.bias for layer in layers if layer.bias is not None]
        bias = nn.Parameter(_concatenate(biases), requires_grad=False) if biases else None
        if isinstance(first, Fp8Linear):
            scales = _concatenate([layer.get_buffer("scales") for layer in layers])
            return MergedFp8Linear(first, matrix, scales, bias, kernels)
        merged = type(first)(first.in_features, len(matrix), bias=False, device="meta")
        if (
            isinstance(kernels, NativeKernels)
            and _is_faster_transposed(first)
            and kernels.has_faster_matmul
        ):
            kind = NativeUpcastLinear if isinstance(first, UpcastLinear) else NativeLinear
            merged = kind(first.in_features, len(matrix), kernels)
        merged.weight = nn.Parameter(matrix, requires_grad=False)
        merged.register_parameter("bias", bias)
        return merged


class NativeLinear(nn.Linear):
    """A linear layer that runs `NativeKernels.matmul`, so any row count is batch-invariant."""

    def __init__(self, in_features: int, out_features: int, kernels: NativeKernels) -> None:
        super().__init__(in_features, out_features, bias=False, device="meta")
        self._matmul = kernels.matmul

    def forward(self, input: Tensor) -> Tensor:
        return self._matmul(input.contiguous(), self.weight, self.bias)


class NativeUpcastLinear(NativeLinear, UpcastLinear):
    """A batch-invariant linear layer that stores its weight in 16 bits and computes in float32."""

    def forward(self, input: Tensor) -> Tensor:
        # The kernel widens bfloat16 as it reads it.
        weight = self.weight if self.weight.dtype is torch.bfloat16 else self.convert_weight()
        return self._matmul(input.contiguous(), weight, self.bias)


class PiecewiseUpcastLinear(UpcastLinear):
    """A 16-bit linear layer that computes in its input's dtype, with little more GPU memory."""

    def forward(self, input: Tensor) -> Tensor:
        if input.dtype is self.weight.dtype:
            return linear(input, self.weight, self.bias)
        pieces = torch.split(self.weight, max(1, UPCAST_VALUES // self.in_features))
        out = torch.cat([linear(input, piece.to(input.dtype)) for piece in pieces], -1)
        return out if self.bias is None else out + self.bias


class MergedFp8Linear(Fp8Linear):
    """Several FP8 linear layers merged into one matmul.

    It shares the switch for rounding inputs to FP8 with `first`, the first of those layers.
    """

    def __init__(
        self, first: Fp8Linear, values: Tensor, scales: Tensor, bias: Tensor | None, ops: Kernels
    ) -> None:
        nn.Module.__init__(self)
        self.out_features, self.in_features = values.shape
        self.values = nn.Parameter(values, requires_grad=False)
        self.scales = nn.Buffer(scales, persistent=False)
        self.bias = bias
        self._dtype_marker = first._dtype_marker
        self.rounding = first.rounding
        self.quantize_rows = ops.quantize_rows


def _get_matrix(layer: Matmul) -> Tensor:
    return layer.values if isinstance(layer, Fp8Linear) else layer.weight


def _is_faster_transposed(layer: Matmul) -> bool:
    """Return whether the matmul is faster with its weight transposed in memory.

    That holds for MKL and oneDNN. Without oneDNN, torch's 16-bit fallback is about 40 times slower
    on a transposed weight.
    """
    if isinstance(layer, Fp8Linear) or not layer.weight.is_cpu:
        return False
    dtype = torch.float32 if isinstance(layer, UpcastLinear) else layer.weight.dtype
    if dtype is torch.bfloat16:
        return onednn_supports("bf16")
    return dtype is not torch.float16 or onednn_supports("fp16")


def _concatenate(parts: Sequence[Tensor], transposed: bool = False, move: bool = False) -> Tensor:
    """Concatenate `parts` along dimension 0, and turn each part into a view of the result."""
    if not move and (whole := _view_concatenated(parts, transposed)) is not None:
        return whole
    shape, strides = _compute_layout(parts, transposed)
    whole = parts[0].data.new_empty_strided(shape, strides)
    views = torch.split(whole, [len(part) for part in parts])
    for part, view in zip(parts, views, strict=True):
        replace_data(part, _copy(part.data, view))
    return whole


def _copy(source: Tensor, target: Tensor) -> Tensor:
    """Copy `source` into `target`, and return `target`.

    A transposed target is filled in blocks that fit a CPU's cache, which is five times faster.
    """
    if target.stride(-1) == 1:
        return target.copy_(source)
    for start in range(0, len(source), TRANSPOSE_ROWS):
        rows = slice(start, start + TRANSPOSE_ROWS)
        target[rows].t().copy_(source[rows].t().contiguous())
    return target


def _view_concatenated(parts: Sequence[Tensor], transposed: bool) -> Tensor | None:
    """Return the concatenation of `parts` as a view, or None if their layout does not allow it."""
    shape, strides = _compute_layout(parts, transposed)
    storage = parts[0].untyped_storage()
    offset = 0
    if parts[0].is_cpu and not storage.resizable():  # It is mapped from a checkpoint file.
        return None
    for part in parts:
        is_in_place = part.stride() == strides and part.storage_offset() == offset
        if part.untyped_storage() is not storage or not is_in_place:
            return None
        offset += len(part) * strides[0]
    return parts[0].data.as_strided(shape, strides)


def _compute_layout(
    parts: Sequence[Tensor], transposed: bool
) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the shape and the strides of the concatenation of vectors or matrices."""
    n_rows = sum(map(len, parts))
    if parts[0].ndim == 1:
        return (n_rows,), (1,)
    n_columns = parts[0].shape[1]
    return (n_rows, n_columns), (1, n_rows) if transposed else (n_columns, 1)
