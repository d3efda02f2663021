"""The linear layers of a model, and the memory layout of their weights on a CPU.

oneDNN picks a matmul's summation order from the number of input rows. On a CPU with AMX, a row's
result can therefore depend on the batch size. Storing the weight transposed (the same values with
other strides) mostly avoids this: oneDNN then reads the weight without reordering it, and nearly
all batch sizes give the same result.
"""

from __future__ import annotations

import torch
from torch import nn

from cluster.engine.device.torch_private import onednn_supports
from cluster.engine.weights.fp8 import Fp8Linear
from cluster.engine.weights.weight_storage import UpcastLinear, replace_data

Matmul = nn.Linear | Fp8Linear


def transpose_weights(module: nn.Module) -> None:
    """Transpose the memory of every linear layer's weight in place, keeping shapes and values.

    If the dtype has no optimized matmul, a weight is only copied out of its checkpoint file. This
    temporarily needs memory for a copy of the largest weight.
    """
    for layer in list_linear_layers(module):
        # Leave weights that are already transposed or copied: they may be views of a merged matrix.
        if isinstance(layer, nn.Linear) and layer.weight.stride(0) != 1:
            weight = layer.weight.data
            if _has_optimized_matmul(get_input_dtype(layer)):
                replace_data(layer.weight, weight.t().contiguous().t())
            elif not weight.untyped_storage().resizable():  # It is mapped from a checkpoint file.
                replace_data(layer.weight, weight.clone())


def _has_optimized_matmul(dtype: torch.dtype) -> bool:
    """Return whether this CPU has an MKL or oneDNN matmul for `dtype`.

    Without one, torch's 16-bit fallback is about 40 times slower on a transposed weight.
    """
    if dtype is torch.bfloat16:
        return onednn_supports("bf16")
    return dtype is not torch.float16 or onednn_supports("fp16")


def list_linear_layers(module: nn.Module) -> list[Matmul]:
    """Return every linear layer in `module`."""
    return [m for m in module.modules() if isinstance(m, Matmul)]


def get_input_dtype(layer: Matmul) -> torch.dtype:
    if isinstance(layer, UpcastLinear):
        return torch.float32
    return layer.dtype if isinstance(layer, Fp8Linear) else layer.weight.dtype
