"""FP8 quantization (`quantization: fp8`): the matmuls of a model's layers in 8-bit floats (E4M3).

Weights have one scale per output channel, and inputs one per token. No scale depends on another
token, so quantization preserves batch invariance. Embeddings, norms, attention, adapter matrices
and the head are not quantized.

Shape legend: R rows, I inputs, O outputs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import linear

from cluster.checkpoint.formats import in_tower
from cluster.engine.device.torch_private import require_private
from cluster.engine.kernels.eager import quantize_rows
from cluster.errors import ModelRefused

FP8 = torch.float8_e4m3fn
ALIGNMENT = 16
"""The CUDA kernel requires both dimensions of a weight to be multiples of this."""
MATMUL_TOLERANCE = 2.0**-7
"""The largest relative error of a row or a column of the FP8 matmul that is tested at load. It
allows for rounding the result to bfloat16 twice."""


@dataclass(slots=True)
class Rounding:
    """A switch for whether a layer rounds its inputs to FP8. Several layers can share one."""

    enabled: bool = True


class Fp8Linear(nn.Module):
    """An FP8 copy of a linear layer on `device`.

    It has no `weight` attribute, so code that would read the values without their scales fails. The
    values are stored as bytes, so that changing the model's dtype does not convert them.
    """

    def __init__(self, layer: nn.Linear, device: torch.device) -> None:
        super().__init__()
        self.in_features = layer.in_features
        self.out_features = layer.out_features
        values_OI, scales_O1 = quantize_rows(layer.weight.detach().to(device))
        self.values = nn.Parameter(values_OI.view(torch.uint8), requires_grad=False)
        self.scales = nn.Buffer(scales_O1, persistent=False)
        self.bias: Tensor | None = layer.bias
        self._dtype_marker = nn.Buffer(layer.weight.new_empty(0), persistent=False)
        self.rounding = Rounding()
        self.quantize_rows: Callable[[Tensor], tuple[Tensor, Tensor]] = quantize_rows

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of inputs and outputs, which follows the model's."""
        return self._dtype_marker.dtype

    def load(self, weight_OI: Tensor) -> None:
        """Quantize `weight_OI` and replace the weights in place."""
        values_OI, scales_O1 = quantize_rows(weight_OI.to(self.values.device))
        self.values.copy_(values_OI.view(torch.uint8))
        self.scales.copy_(scales_O1)

    def forward(self, x: Tensor) -> Tensor:
        if not self.rounding.enabled:
            return linear(x, (self.values.view(FP8).float() * self.scales).to(x.dtype), self.bias)
        x_RI, scales_R1 = self.quantize_rows(x.reshape(-1, self.in_features))
        return self.multiply(x_RI, scales_R1, x.dtype).view(*x.shape[:-1], self.out_features)

    def multiply(self, x_RI: Tensor, scales_R1: Tensor, dtype: torch.dtype) -> Tensor:
        """Return the output, in `dtype`, for inputs that are already in FP8."""
        values_IO = self.values.view(FP8).t()
        out_RO = torch._scaled_mm(
            x_RI, values_IO, scales_R1, self.scales.view(1, -1), out_dtype=dtype
        )
        if self.bias is not None:
            out_RO += self.bias
        return out_RO


def require_fp8_matmul(device: torch.device, dtype: torch.dtype) -> None:
    """Raise ModelRefused unless `device` has a correct FP8 matmul with outputs in `dtype`."""
    require_private("_scaled_mm", "quantize to FP8")
    size = 4 * ALIGNMENT
    generator = torch.Generator().manual_seed(0)
    both = torch.randn(2, size, size, generator=generator) * torch.linspace(1, 4, size)[:, None]
    x_RI, weight_OI = both.to(device, dtype)
    layer = nn.Linear(size, size, bias=False, device="meta")
    layer.weight = nn.Parameter(weight_OI)
    try:
        actual_RO = Fp8Linear(layer, device)(x_RI).float()
        rounded = map(quantize_rows, (x_RI, weight_OI))
        x_RI, weight_OI = (values.float() * scales for values, scales in rounded)
        exact_RO = x_RI @ weight_OI.t()
        # Each row and each column has its own scale, whose error an overall norm would dilute.
        errors = [(actual_RO - exact_RO).norm(dim=dim) / exact_RO.norm(dim=dim) for dim in (0, 1)]
        deviation = float(torch.cat(errors).max())
        if not deviation <= MATMUL_TOLERANCE:
            raise ValueError(
                f"a test FP8 matmul differs from the float32 result by {deviation:.0%}"
            )
    except (RuntimeError, ValueError) as error:
        cause = str(error).strip().partition("\n")[0].rstrip(".")
        raise ModelRefused(
            f"torch {torch.__version__} has no working FP8 matmul with {dtype} outputs on "
            f"{device}: {cause}. Use bfloat16 on a GPU of compute capability 8.9 or later (L4, "
            "L40S, H100), or remove the quantization setting"
        ) from error


def quantize(module: Any, device: torch.device, keeps_towers: bool = False) -> None:
    """Move `module` to `device` with its linear layers in FP8.

    Layers are converted one at a time, so the device never holds the model in 16 bits.

    Raises:
        ModelRefused: More than about 9% of the layers' weights cannot run in FP8, for example
            because they belong to experts.
    """
    for path in find_quantizable_paths(module, keeps_towers):
        module.set_submodule(path, Fp8Linear(module.get_submodule(path), device))
    module.to(device)


def find_quantizable_paths(module: Any, keeps_towers: bool = False) -> list[str]:
    """Return the paths of the linear layers that can run in FP8, and are not in a kept tower.

    Raises:
        ModelRefused: More than about 9% of the layers' weights cannot run in FP8, for example
            because they belong to experts.
    """
    paths = []
    n_quantized = 0
    n_skipped = 0
    for path, part in module.base_model.named_modules(prefix=module.base_model_prefix):
        if isinstance(part, nn.Embedding) or ".lora_" in path or (keeps_towers and in_tower(path)):
            continue
        if type(part) is nn.Linear and not any(size % ALIGNMENT for size in part.weight.shape):
            paths.append(path)
            n_quantized += part.weight.numel()
        else:
            n_skipped += sum(each.numel() for each in part.parameters(recurse=False))
    if n_skipped > n_quantized / 10:
        share = n_skipped / (n_skipped + n_quantized)
        raise ModelRefused(
            f"{type(module).__name__} cannot be quantized: {share:.0%} of its layers' weights are "
            "in experts, in custom layers, or in matrices whose sizes are not multiples of "
            f"{ALIGNMENT}. Remove the quantization setting"
        )
    return paths


def find_fp8_layers(module: nn.Module) -> dict[str, Fp8Linear]:
    """Return the FP8 layers of `module` by the checkpoint names of their weights."""
    return {
        f"{path}.weight": part
        for path, part in module.named_modules()
        if isinstance(part, Fp8Linear)
    }


@contextmanager
def disable_input_rounding(module: nn.Module) -> Iterator[None]:
    """Within the `with` block, stop FP8 layers from rounding their inputs to FP8.

    Self-checks that compare within a tolerance need this. FP8 has 4 significant bits, so rounding
    can amplify a last-bit difference between two inputs until it is large enough to hide a fault.
    """
    layers = find_fp8_layers(module).values()
    for layer in layers:
        layer.rounding.enabled = False
    try:
        yield
    finally:
        for layer in layers:
            layer.rounding.enabled = True
