"""The `native` layer kernels for CPUs: Python bindings for `cpu.cpp` and `matmul.cpp`.

They implement the `Kernels` and `ModuleOps` protocols of this package.
"""

from __future__ import annotations

import ctypes
from collections.abc import Collection
from pathlib import Path
from textwrap import shorten

import torch
from torch import Tensor

from cluster.engine.device.cpu_features import has_features
from cluster.engine.kernels import eager
from cluster.engine.kernels.native import failures, load_library

SOURCE = Path(__file__).with_suffix(".cpp")
MATMUL_SOURCE = SOURCE.with_name("matmul.cpp")
INSTRUCTION_SETS = (
    ("avx512f", "avx512bw", "avx512vl", "avx512bf16"),
    ("avx512f", "avx512bw", "avx512vl"),
    ("avx2", "fma"),
    (),
)
"""The CPU features to compile for, fastest first. The last entry suits any CPU."""
ALIGNMENT = 32
"""The C++ kernels require tensor widths, such as the hidden size and the attention head size, to be
multiples of this."""


def supports(dtype: torch.dtype, widths: Collection[int]) -> bool:
    """Return whether the C++ kernels support `dtype` and tensor `widths`, such as hidden size."""
    return dtype in (torch.bfloat16, torch.float32) and not any(n % ALIGNMENT for n in widths)


class NativeKernels:
    """The C++ kernels for one dtype, compiled for the CPU `features`, by default the fastest."""

    quantize_rows = staticmethod(eager.quantize_rows)

    def __init__(self, dtype: torch.dtype, features: tuple[str, ...] | None = None) -> None:
        for candidate in filter(has_features, INSTRUCTION_SETS) if features is None else [features]:
            if library := load_library(SOURCE, candidate):  # An old compiler may lack a feature.
                self._library = library
                self._dtype = dtype
                self._features = candidate
                return
        reason = failures.get(SOURCE, "this CPU lacks their instructions")
        raise RuntimeError(f"the CPU kernels cannot be compiled: {shorten(reason, 500)}")

    @property
    def has_faster_matmul(self) -> bool:
        """Whether `matmul` is faster than torch's, which holds on AMD CPUs with AVX-512."""
        is_amd = "AMD" in str(torch.cpu.get_capabilities().get("cpu_name"))
        needed = "avx512f" if self._dtype is torch.float32 else "avx512bf16"
        if not is_amd or needed not in self._features:
            return False
        return load_library(MATMUL_SOURCE, self._features) is not None

    def matmul(self, x_TD: Tensor, weight_OD: Tensor, bias_O: Tensor | None) -> Tensor:
        """Compute `linear` with a weight that is transposed in memory.

        A row's result depends on neither the row count nor the thread count. With float32 inputs,
        the weight may be bfloat16. bfloat16 inputs need AVX512-BF16.
        """
        n_rows, depth = x_TD.shape
        n_columns = len(weight_OD)
        if weight_OD.shape[1] != depth or depth % ALIGNMENT or n_columns % ALIGNMENT:
            raise ValueError(
                "the C++ matmul requires an input [T, D] and a weight [O, D] in which D and O are "
                f"multiples of {ALIGNMENT}, got input {x_TD.shape} and weight {weight_OD.shape}"
            )
        out_TO = x_TD.new_empty(n_rows, n_columns)
        library = load_library(MATMUL_SOURCE, self._features)
        getattr(library, f"matmul_{_format_dtype(self._dtype)}_{_format_dtype(weight_OD.dtype)}")(
            _to_c(x_TD, self._dtype),
            _to_c(weight_OD.t(), weight_OD.dtype),
            _to_c(bias_O, self._dtype),
            _to_c(out_TO, self._dtype),
            *(n_rows, depth, n_columns, torch.get_num_threads()),
        )
        return out_TO

    def add_norm(
        self, x_TD: Tensor, delta_TD: Tensor | None, weight_D: Tensor, eps: float
    ) -> Tensor:
        out_TD = torch.empty_like(x_TD)
        self._call("add_norm", x_TD, delta_TD, weight_D, *x_TD.shape, float(eps), out_TD)
        return out_TD

    def rotate(
        self,
        qkv: Tensor,
        n_kv: int,
        cosine_TS: Tensor,
        sine_TS: Tensor,
        norm_weights: tuple[Tensor, Tensor] | None,
        eps: float,
    ) -> None:
        n_rows, n_heads, size = qkv.shape
        sizes = n_rows, n_heads - 2 * n_kv, n_kv, size
        weights = norm_weights or (None, None)
        self._call("rotate", qkv, cosine_TS, sine_TS, *weights, *sizes, float(eps))

    def silu_mul(self, gate_up: Tensor) -> Tensor:
        out_TI = gate_up.new_empty(len(gate_up), gate_up.shape[1] // 2)
        self._call("silu_mul", gate_up, *out_TI.shape, out_TI)
        return out_TI

    def can_process(self, x: Tensor, weight_D: Tensor | None) -> bool:
        has_dtype = all(each is None or each.dtype is self._dtype for each in (x, weight_D))
        return has_dtype and x.shape[-1] % ALIGNMENT == 0

    def norm(
        self, x_TD: Tensor, weight_D: Tensor | None, offset: float, eps: float, out_TD: Tensor
    ) -> None:
        self._call("norm", x_TD, weight_D, *x_TD.shape, float(offset), float(eps), out_TD)

    def gate_mul(self, gate_TI: Tensor, up_TI: Tensor, is_gelu: bool) -> None:
        self._call("gate_mul", gate_TI, up_TI, *gate_TI.shape, int(is_gelu))

    def _call(self, name: str, *arguments: Tensor | int | float | None) -> None:
        kernel = getattr(self._library, f"{name}_{_format_dtype(self._dtype)}")
        kernel(*(_to_c(value, self._dtype) for value in arguments), torch.get_num_threads())


def _format_dtype(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def _to_c(value: Tensor | int | float | None, dtype: torch.dtype) -> object:
    if not isinstance(value, Tensor):
        return ctypes.c_float(value) if isinstance(value, float) else value
    if value.dtype is not dtype or not value.is_cpu or not value.is_contiguous():
        raise TypeError(
            f"the native kernels need contiguous {dtype} tensors on the CPU, but got "
            f"{value.dtype} on {value.device} with strides {value.stride()}"
        )
    return ctypes.c_void_p(value.data_ptr())
