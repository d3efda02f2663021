"""`Kernels` and `ModuleOps` for GPUs, which launch the Triton kernels in `gpu_triton.py`.

Block sizes depend only on the model's widths. There is no autotuning, because its choice would
change the order of sums from one load to the next.
"""

from __future__ import annotations

import functools
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor
from torch.overrides import handle_torch_function, has_torch_function

from cluster.engine.device.kernel_cache import ensure_triton_cache
from cluster.engine.kernels.eager import FP8
from cluster.engine.kernels.native import has_c_compiler

SOURCES = ("gpu_triton", "gpu_attention", "gpu_scan", "gpu_bidirectional")
DTYPES = (torch.bfloat16, torch.float16, torch.float32)
HEAD_BLOCK = 8
SILU_BLOCK = 1024


def find_missing_requirement() -> str | None:
    """Return why Triton cannot compile kernels on this machine, or None if it can."""
    if find_spec("triton") is None:
        return "Triton is not installed; install the version that your torch requires"
    if not has_c_compiler():
        return "Triton needs a C compiler; install gcc, or set CC to a C compiler"
    return None


def add_norm(x_TD: Tensor, delta_TD: Tensor | None, weight_D: Tensor, eps: float) -> Tensor:
    out_TD = torch.empty_like(x_TD)
    _launch_add_norm(x_TD, delta_TD, weight_D, eps, out_TD, None)
    return out_TD


def add_norm_to_fp8(
    x_TD: Tensor, delta_TD: Tensor | None, weight_D: Tensor, eps: float
) -> tuple[Tensor, Tensor]:
    """Return `quantize_rows` of `add_norm`, from one kernel."""
    quantized = _allocate_fp8(x_TD, x_TD.shape[1])
    _launch_add_norm(x_TD, delta_TD, weight_D, eps, *quantized)
    return quantized


def _launch_add_norm(
    x_TD: Tensor,
    delta_TD: Tensor | None,
    weight_D: Tensor,
    eps: float,
    out_TD: Tensor,
    scales_T1: Tensor | None,
) -> None:
    arguments = x_TD, delta_TD, weight_D, out_TD, scales_T1, float(eps)
    constants = _build_row_constants(x_TD)
    launch("add_norm", (len(x_TD),), arguments, constants, in_place=delta_TD is not None)


def rotate(
    qkv: Tensor,
    n_kv: int,
    cosine_TS: Tensor,
    sine_TS: Tensor,
    norm_weights: tuple[Tensor, Tensor] | None,
    eps: float,
) -> None:
    _launch_rotate(qkv[:, :-n_kv], qkv.shape[2], n_kv, cosine_TS, sine_TS, norm_weights, eps)


def rotate_heads(x_THS: Tensor, cosine_TW: Tensor, sine_TW: Tensor) -> None:
    """Apply rotary embeddings in place to the first W values of each head."""
    heads = x_THS[:, :, : cosine_TW.shape[1]]
    _launch_rotate(heads, x_THS.shape[2], 0, cosine_TW, sine_TW, None, 0.0)


def _launch_rotate(
    heads: Tensor,
    size: int,
    n_kv: int,
    cosine: Tensor,
    sine: Tensor,
    norm_weights: tuple[Tensor, Tensor] | None,
    eps: float,
) -> None:
    n_rows, n_heads, width = heads.shape
    block = round_up_to_power_of_two(width // 2)
    constants = {
        "N_QUERIES": n_heads - n_kv,
        "N_KEYS": n_kv,
        "SIZE": size,
        "HALF": width // 2,
        "HEAD_BLOCK": HEAD_BLOCK,
        "BLOCK": block,
        "num_warps": count_warps(HEAD_BLOCK * block),
    }
    arguments = heads, cosine, sine, *(norm_weights or (None, None)), float(eps)
    launch("rotate", (n_rows, -(-n_heads // HEAD_BLOCK)), arguments, constants, in_place=True)


def silu_mul(gate_up: Tensor) -> Tensor:
    n_rows = len(gate_up)
    width = gate_up.shape[1] // 2
    out_TI = gate_up.new_empty(n_rows, width)
    constants = _build_block_constants(width)
    launch("silu_mul", (n_rows, -(-width // SILU_BLOCK)), (gate_up, out_TI, None), constants)
    return out_TI


def silu_mul_to_fp8(gate_up: Tensor) -> tuple[Tensor, Tensor]:
    """Return `quantize_rows` of `silu_mul`, from one kernel."""
    values_TI, scales_T1 = _allocate_fp8(gate_up, gate_up.shape[1] // 2)
    arguments = gate_up, values_TI, scales_T1
    launch("silu_mul", (len(gate_up), 1), arguments, _build_row_constants(values_TI))
    return values_TI, scales_T1


def quantize_rows(x_TD: Tensor) -> tuple[Tensor, Tensor]:
    x_TD = x_TD.contiguous()
    quantized = _allocate_fp8(x_TD, x_TD.shape[1])
    launch("quantize_rows", (len(x_TD),), (x_TD, *quantized), _build_row_constants(x_TD))
    return quantized


def _allocate_fp8(like: Tensor, width: int) -> tuple[Tensor, Tensor]:
    """Return room for the FP8 values and the scale of each row of `like`."""
    n_rows = len(like)
    return like.new_empty(n_rows, width, dtype=FP8), like.new_empty(n_rows, 1, dtype=torch.float32)


def can_process(x: Tensor, weight_D: Tensor | None) -> bool:
    return x.dtype in DTYPES


def norm(x_TD: Tensor, weight_D: Tensor | None, offset: float, eps: float, out_TD: Tensor) -> None:
    arguments = x_TD, weight_D, out_TD, float(offset), float(eps)
    launch("norm", (len(x_TD),), arguments, _build_row_constants(x_TD))


def gate_mul(gate_TI: Tensor, up_TI: Tensor, is_gelu: bool) -> None:
    n_rows, width = gate_TI.shape
    constants = {"IS_GELU": is_gelu, **_build_block_constants(width)}
    grid = n_rows, -(-width // SILU_BLOCK)
    launch("gate_mul", grid, (gate_TI, up_TI), constants, in_place=True)


def sum_experts(outputs_SD: Tensor, places_TE: Tensor, weights_TE: Tensor) -> Tensor:
    """Return each token's weighted sum of the rows `places_TE` of its experts' outputs."""
    n_rows, n_taken = places_TE.shape
    width = outputs_SD.shape[1]
    out_TD = outputs_SD.new_empty(n_rows, width)
    constants = {"N_TAKEN": n_taken, **_build_block_constants(width)}
    grid = n_rows, -(-width // SILU_BLOCK)
    launch("sum_experts", grid, (outputs_SD, places_TE, weights_TE, out_TD), constants)
    return out_TD


def launch(
    name: str,
    grid: tuple[int, ...],
    arguments: tuple[Any, ...],
    constants: dict[str, int],
    in_place: bool = False,
) -> None:
    """Launch the Triton kernel `name` on the device of its first argument.

    A `TorchFunctionMode` can intercept the call, for example to count memory traffic. Such a mode
    may assume that the kernel reads or writes each tensor once, in full. `in_place` tells the mode
    that the kernel both reads and writes its first argument.
    """
    first = arguments[:1]
    if has_torch_function(first):
        handle_torch_function(launch, first, name, grid, arguments, constants, in_place)
        return
    with torch.cuda.device_of(arguments[0]):  # type: ignore[no-untyped-call]
        # Triton 3.10 changes the default of this option, which affects rounding.
        load_kernel(name)[grid](*arguments, **constants, enable_fp_fusion=True)


@functools.cache
def load_kernel(name: str) -> Any:
    """Return a Triton kernel by name. Triton is imported on the first call."""
    ensure_triton_cache()
    modules = (import_module(f"cluster.engine.kernels.{source}") for source in SOURCES)
    return next(getattr(module, name) for module in modules if hasattr(module, name))


def _build_row_constants(x_TD: Tensor) -> dict[str, int]:
    """Return the launch constants for a kernel in which each Triton program handles one row."""
    block = round_up_to_power_of_two(x_TD.shape[1])
    return {"WIDTH": x_TD.shape[1], "BLOCK": block, "num_warps": count_warps(block)}


def _build_block_constants(width: int) -> dict[str, int]:
    """Return the launch constants for a kernel in which each program handles a part of a row."""
    return {"WIDTH": width, "BLOCK": SILU_BLOCK, "num_warps": count_warps(SILU_BLOCK)}


def count_warps(block: int) -> int:
    """Return the warp count, at most 16, that gives each thread 8 elements (a 16-byte load)."""
    return min(max(block // 256, 1), 16)


def round_up_to_power_of_two(n: int) -> int:
    return 1 << (n - 1).bit_length()
