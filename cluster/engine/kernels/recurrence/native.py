"""The `native` scan for CPUs: Python bindings for `scan.cpp`."""

from __future__ import annotations

import ctypes
from pathlib import Path
from textwrap import shorten

import torch
from torch import Tensor

from cluster.engine.batch.packing import Batch
from cluster.engine.device.cpu_features import has_features
from cluster.engine.kernels.attention import Recurrence
from cluster.engine.kernels.cpu import INSTRUCTION_SETS, supports
from cluster.engine.kernels.native import failures, load_library
from cluster.engine.kernels.recurrence import ScanFn
from cluster.engine.kernels.recurrence.pieces import States, split_into_pieces

SOURCE = Path(__file__).with_name("scan.cpp")
MAX_HEAD_SIZE = 256
PIECE_TOKENS = 256
"""The kernel reads a piece once for each head, so a piece should fit the CPU's cache."""


class _Arguments(ctypes.Structure):
    """The layout of `Arguments` in `scan.cpp`."""

    _POINTERS = "mixed", "gates", "output_gate", "taps", "log_rate", "step_bias", "norm_weight"
    _STRIDES = "mixed_stride", "gates_stride"
    _SIZES = "n_key_heads", "n_value_heads", "key_size", "value_size", "n_taps", "n_threads"
    _fields_ = (
        *((name, ctypes.c_void_p) for name in (*_POINTERS, "out")),
        *((name, ctypes.c_int64) for name in (*_STRIDES, *_SIZES)),
        ("norm_epsilon", ctypes.c_float),
    )


def is_supported(recurrence: Recurrence, dtype: torch.dtype) -> bool:
    """Return whether the kernel supports the layer's head sizes and `dtype`."""
    sizes = recurrence.key_size, recurrence.value_size
    return supports(dtype, sizes) and max(sizes) <= MAX_HEAD_SIZE


def prepare(batch: Batch, device: torch.device) -> ScanFn:
    """Return the scan of `batch`.

    Raises:
        RuntimeError: The kernel cannot be compiled.
    """
    library = _load_fastest_library()
    pieces = split_into_pieces(batch, 1, PIECE_TOKENS)

    def scan(mixed_AC: Tensor, gates: Tensor, output_gate_THV: Tensor, layer: Recurrence) -> Tensor:
        _require_layout(mixed_AC, gates, output_gate_THV, layer)
        kernel = library.scan_float32 if gates.dtype is torch.float32 else library.scan_bfloat16
        output_gate_THV = output_gate_THV.contiguous()
        out_THV = torch.empty_like(output_gate_THV)
        weights = layer.conv_weight_CW.T, layer.log_rate_H, layer.step_bias_H, layer.norm_weight_V
        float32_weights = [weight.float().contiguous() for weight in weights]
        tensors = mixed_AC, gates, output_gate_THV, *float32_weights, out_THV
        arguments = _Arguments(
            *(tensor.data_ptr() for tensor in tensors),
            *(mixed_AC.stride(0), gates.stride(0)),
            *(layer.n_key_heads, layer.n_value_heads, layer.key_size, layer.value_size),
            *(layer.n_earlier_tokens + 1, torch.get_num_threads(), layer.norm_epsilon),
        )
        n_values = layer.n_value_heads * layer.key_size * layer.value_size
        states = States(pieces, torch.zeros(n_values, dtype=torch.float32))
        for piece in pieces:
            length = piece.stop - piece.start
            tokens = piece.list_tokens(layer.n_earlier_tokens, length)
            state = states.take(piece).clone()
            pointers = map(ctypes.c_void_p, (tokens.ctypes.data, state.data_ptr()))
            kernel(ctypes.byref(arguments), *pointers, length, piece.n_replayed, piece.rows.start)
            if states.is_needed(piece):
                states.put(piece, state)
        return out_THV

    return scan


def _load_fastest_library() -> ctypes.CDLL:
    for features in filter(has_features, INSTRUCTION_SETS):
        if library := load_library(SOURCE, features):  # An old compiler may lack a feature.
            return library
    raise RuntimeError(f"the kernel cannot be compiled: {shorten(failures[SOURCE], 500)}")


def _require_layout(mixed_AC: Tensor, gates: Tensor, gate_THV: Tensor, layer: Recurrence) -> None:
    tensors = mixed_AC, gates, gate_THV
    is_dense = all(x.is_cpu and x.dtype is gates.dtype and x.stride(-1) == 1 for x in tensors)
    if not is_dense or not is_supported(layer, gates.dtype):
        found = [(x.dtype, x.device.type, x.stride()) for x in tensors]
        raise TypeError(f"the native scan does not support inputs with the layouts {found}")
