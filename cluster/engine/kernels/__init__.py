"""Kernels for the steps of a decoder layer between its matmuls and its attention.

This package runs in the process that holds the model. It belongs to the engine's layer `kernels`,
and may import the layers below that; see `cluster.engine`.

There are three implementations of `Kernels`, for the fused layers: `triton` for GPUs, `native`
(C++) for CPUs, and `torch` for any device and dtype. The first two also implement `ModuleOps`, for
Transformers' layers. In each, a row's result does not depend on the other rows.

Shape legend: T tokens, D hidden size, I intermediate size, H query heads, K key/value heads,
S head size.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol, cast

import torch
from torch import Tensor

from cluster.engine.kernels import cpu, eager, gpu


class Kernels(Protocol):
    """The row-wise operations of a layer. All tensor arguments are contiguous and share a dtype."""

    def add_norm(
        self, x_TD: Tensor, delta_TD: Tensor | None, weight_D: Tensor, eps: float
    ) -> Tensor:
        """Add `delta_TD` to `x_TD` in place, and return the RMS-normalized sum."""

    def rotate(
        self,
        qkv: Tensor,
        n_kv: int,
        cosine_TS: Tensor,
        sine_TS: Tensor,
        norm_weights: tuple[Tensor, Tensor] | None,
        eps: float,
    ) -> None:
        """Apply rotary embeddings in place to the queries and keys of `qkv` [T, H + 2K, S].

        With `norm_weights` (for queries and for keys), each head is RMS-normalized first.
        """

    def silu_mul(self, gate_up: Tensor) -> Tensor:
        """Return silu(gate) * up [T, I] for `gate_up` [T, 2I]."""

    def quantize_rows(self, x_TD: Tensor) -> tuple[Tensor, Tensor]:
        """Return `x_TD` in FP8 and each row's float32 scale [T, 1]. Non-finite rows get NaN."""


class ModuleOps(Protocol):
    """The operations of a norm and a gated MLP. Each computes in float32, and rounds once."""

    def can_process(self, x: Tensor, weight_D: Tensor | None) -> bool:
        """Return whether `norm` supports the width and the dtypes of these arguments."""

    def norm(
        self, x_TD: Tensor, weight_D: Tensor | None, offset: float, eps: float, out_TD: Tensor
    ) -> None:
        """Write the RMS-normalized `x_TD`, times `offset + weight_D` if given, to `out_TD`."""

    def gate_mul(self, gate_TI: Tensor, up_TI: Tensor, is_gelu: bool) -> None:
        """Set `gate_TI` to its activation times `up_TI`. That is GELU's tanh form, or SiLU."""


def list_supported_kernels(
    device: torch.device, dtype: torch.dtype, widths: Collection[int]
) -> list[str]:
    """Return which of `triton`, `native` and `torch` support these inputs, fastest first.

    `widths` are the sizes of the last dimension of the tensors that the kernels will process.
    """
    if device.type == "cpu" and cpu.supports(dtype, widths):
        return ["native", "torch"]
    if device.type == "cuda" and dtype in gpu.DTYPES:
        return ["triton", "torch"]
    return ["torch"]


def load_kernels(name: str, device: torch.device, dtype: torch.dtype) -> Kernels:
    """Return the kernels called `name`.

    Raises:
        RuntimeError: The kernels cannot be built on this machine.
    """
    if name == "native":
        return cpu.NativeKernels(dtype)
    if name == "triton":
        if device.type == "cuda" and (reason := gpu.find_missing_requirement()):
            raise RuntimeError(reason)
        return gpu
    if name != "torch":
        raise ValueError(f"unknown layer kernels {name!r}; use triton, native or torch")
    return eager


def load_module_ops(device: torch.device, dtype: torch.dtype) -> tuple[str, ModuleOps]:
    """Return the name and the implementation of `ModuleOps` for a CPU or a GPU.

    Raises:
        RuntimeError: The kernels cannot be built on this machine.
    """
    name = "native" if device.type == "cpu" else "triton"
    return name, cast(ModuleOps, load_kernels(name, device, dtype))
