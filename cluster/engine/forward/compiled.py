"""`torch.compile` for decoder layers."""

from __future__ import annotations

from typing import Any

import torch
from transformers import AttentionInterface

from cluster.checkpoint.formats import get_text_model
from cluster.engine.device.torch_private import has_cpp_compiler
from cluster.engine.kernels.attention import IMPLEMENTATION
from cluster.engine.kernels.gpu import find_missing_requirement
from cluster.engine.kernels.transformers_attention import set_attention

UNTRACED_ATTENTION = "segments-opaque"
"""The name, in Transformers' registry, of packed attention that `torch.compile` does not trace."""


def has_compiler(device: torch.device) -> bool:
    """Return whether `torch.compile` has a compiler: C++ for a CPU, or Triton and C for a GPU."""
    return has_cpp_compiler() if device.type == "cpu" else find_missing_requirement() is None


def compile_layers(module: Any, backend: Any = "inductor") -> None:
    """Wrap each decoder layer of `module` in `torch.compile`, which compiles on first use.

    `module` must use this package's packed attention. Compiling speeds up the architectures that
    `llama_layers` has no fused kernels for. The graph breaks at attention, all layers share the
    code compiled for the first, and row counts are dynamic.
    """
    registry: Any = AttentionInterface
    attention = registry()[IMPLEMENTATION]
    opaque = torch.compiler.disable(attention)  # type: ignore[no-untyped-call]
    registry.register(UNTRACED_ATTENTION, opaque)
    set_attention(module, UNTRACED_ATTENTION)
    for layer in get_text_model(module).layers:
        layer.compile(dynamic=True, backend=backend)


def uncompile_layers(module: Any) -> None:
    """Undo `compile_layers`."""
    set_attention(module, IMPLEMENTATION)
    for layer in get_text_model(module).layers:
        layer._compiled_call_impl = None
