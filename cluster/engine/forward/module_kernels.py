"""Kernels for the norms and gated MLPs of Gemma and Qwen3.5 models, in Transformers' own layers.

The modules are not modified: the packed pass replaces their `forward` while it runs, so a copy that
is made between passes runs Transformers' code. Weights are read on each call, so they follow
updates.

Shape legend: R rows (tokens, or their heads), D a norm's width, I intermediate size.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from cluster.checkpoint.formats import get_text_model
from cluster.engine.kernels import ModuleOps, cpu, gpu, load_module_ops
from cluster.engine.weights.fp8 import find_fp8_layers
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.engine.weights.lora import run_projection

ModuleFn = Callable[[Tensor], Tensor]
Kind = tuple[str, int | None]
"""The class and the width of a module."""

GPU_ONLY_NORMS = ("MixtralRMSNorm", "Qwen2MoeRMSNorm", "Qwen3MoeRMSNorm")
"""On a CPU, these models spend their time in the experts, and a kernel would only change bits."""
NORM_OFFSETS = {
    "Gemma2RMSNorm": 1.0,
    "Gemma3RMSNorm": 1.0,
    "Gemma4RMSNorm": 0.0,
    "Gemma4UnifiedRMSNorm": 0.0,
    "Qwen3_5RMSNorm": 1.0,
    "Qwen3_5MoeRMSNorm": 1.0,
    "Qwen3NextRMSNorm": 1.0,
    **dict.fromkeys(GPU_ONLY_NORMS, 0.0),
}
"""By class, what a norm adds to its weight before it multiplies by it."""
MLP_CLASSES = (
    "Gemma2MLP",
    "Gemma3MLP",
    "Gemma4TextMLP",
    "Gemma4UnifiedTextMLP",
    "Qwen3_5MLP",
    "Qwen3_5MoeMLP",
    "Qwen3NextMLP",
)
IS_GELU = {"gelu_pytorch_tanh": True, "silu": False}
"""The supported activations, by their names in a model's config."""


@dataclass(frozen=True, slots=True)
class ModuleKernels:
    """The kernels called `name`, for the `kinds` of modules that have passed their self-check."""

    name: str
    kinds: frozenset[Kind]

    def __str__(self) -> str:
        parts = {"norms" if name in NORM_OFFSETS else "MLPs" for name, _ in self.kinds}
        return f"{self.name} {' and '.join(sorted(parts, reverse=True))}"

    def build_forwards(self, model: LoadedModel) -> dict[nn.Module, ModuleFn]:
        """Return the `forward` that each module of these kinds gets from the kernels."""
        _, ops = load_module_ops(model.device, model.dtype)
        parts = list_supported_modules(model.module, model.device, model.dtype)
        return {part: build_forward(part, ops) for part in parts if _get_kind(part) in self.kinds}


def list_supported_modules(module: Any, device: torch.device, dtype: torch.dtype) -> list[Any]:
    """Return the norms and MLPs of the text layers of `module` that the kernels can run."""
    if find_fp8_layers(module):
        return []
    known = [part for part in get_text_model(module).modules() if _is_known(part)]
    if device.type == "cuda":
        return known if dtype in gpu.DTYPES else []
    if device.type != "cpu":
        return []
    known = [part for part in known if type(part).__name__ not in GPU_ONLY_NORMS]
    return [part for part in known if cpu.supports(dtype, _list_known_widths(part))]


def group_by_kind(parts: list[Any]) -> list[tuple[Kind, Any, list[int]]]:
    """Return each kind among `parts`, with its first module and the widths of its rows.

    A norm without a weight does not know its width, which is that of some other norm.
    """
    groups = defaultdict(list)
    for part in parts:
        groups[_get_kind(part)].append(part)
    norm_widths = [width for name, width in groups if width and name in NORM_OFFSETS]
    return [
        ((name, width), members[0], [width] if width else norm_widths)
        for (name, width), members in groups.items()
        if width or norm_widths
    ]


def build_forward(part: Any, ops: ModuleOps) -> ModuleFn:
    """Return a `forward` that runs the supported module `part` in `ops`."""
    if is_norm(part):
        return partial(_run_norm, ops, part, NORM_OFFSETS[type(part).__name__])
    return partial(_run_mlp, ops, part, IS_GELU[_get_activation(part)])


def is_norm(part: nn.Module) -> bool:
    return type(part).__name__ in NORM_OFFSETS


def _get_kind(part: Any) -> Kind:
    return type(part).__name__, _get_width(part)


def _get_width(part: Any) -> int | None:
    """Return the width of the rows of a norm or an MLP, or None for a norm without a weight."""
    if not is_norm(part):
        return int(part.down_proj.in_features)
    return len(part.weight) if hasattr(part, "weight") else None


def _list_known_widths(part: Any) -> list[int]:
    width = _get_width(part)
    return [] if width is None else [width]  # `_run_norm` tests an unknown one on each call.


def _is_known(part: Any) -> bool:
    kind = type(part)
    if not kind.__module__.startswith("transformers.models."):  # Remote code may reuse a name.
        return False
    return is_norm(part) or (kind.__name__ in MLP_CLASSES and _get_activation(part) in IS_GELU)


def _get_activation(mlp: Any) -> str:
    is_gemma = type(mlp).__name__.startswith("Gemma")
    return str(mlp.config.hidden_activation if is_gemma else mlp.config.hidden_act)


def _run_norm(ops: ModuleOps, norm: Any, offset: float, x: Tensor) -> Tensor:
    weight_D = getattr(norm, "weight", None)
    if not ops.can_process(x, weight_D):
        own: Tensor = type(norm).forward(norm, x)
        return own
    # Queries and keys arrive transposed. Their rows are processed in the order of memory.
    out = torch.empty_like(x)
    has_gaps = out.stride() != x.stride()  # Otherwise, `empty_like` keeps the strides.
    if has_gaps or x.stride(-1) != 1:
        x = x.contiguous()
        out = torch.empty_like(x)
    # Newer versions of Transformers call Gemma 4's `eps` `variance_epsilon`.
    eps = norm.eps if hasattr(norm, "eps") else norm.variance_epsilon
    ops.norm(_view_rows(x), weight_D, offset, eps, _view_rows(out))
    return out


def _run_mlp(ops: ModuleOps, mlp: Any, is_gelu: bool, x: Tensor) -> Tensor:
    gate = run_projection(mlp.gate_proj, x)
    up = run_projection(mlp.up_proj, x)
    ops.gate_mul(gate.view(-1, gate.shape[-1]), up.view(-1, up.shape[-1]), is_gelu)
    del up
    return run_projection(mlp.down_proj, gate)


def _view_rows(x: Tensor) -> Tensor:
    """View `x`, which has no gaps in memory, as a matrix [R, D]."""
    width = x.shape[-1]
    return x.as_strided((x.numel() // width, width), (width, 1))
