"""`torch.compile` for decoder layers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from transformers import AttentionInterface

from cluster.checkpoint.formats import get_text_model
from cluster.engine.device.torch_private import has_cpp_compiler
from cluster.engine.kernels.attention import IMPLEMENTATION
from cluster.engine.kernels.gpu import find_missing_requirement

BACKEND = "inductor"
UNTRACED_ATTENTION = "segments-opaque"
"""The name, in Transformers' registry, of packed attention that `torch.compile` does not trace."""


def has_compiler(device: torch.device) -> bool:
    """Return whether `torch.compile` has a compiler: C++ for a CPU, or Triton and C for a GPU."""
    return has_cpp_compiler() if device.type == "cpu" else find_missing_requirement() is None


class CompiledLayers:
    """The decoder layers of `module` in `torch.compile`, which compiles them on first use.

    Compiling speeds up the architectures that `llama_layers` has no fused kernels for. The graph
    breaks at attention, all layers share the code compiled for the first, and row counts are
    dynamic. The module must run with `UNTRACED_ATTENTION`.
    """

    def __init__(self, module: Any) -> None:
        registry: Any = AttentionInterface
        attention = registry()[IMPLEMENTATION]
        opaque = torch.compiler.disable(attention)  # type: ignore[no-untyped-call]
        registry.register(UNTRACED_ATTENTION, opaque)
        self._calls = {
            layer: torch.compile(layer._call_impl, dynamic=True, backend=BACKEND)
            for layer in get_text_model(module).layers
        }

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Within the `with` block, run the layers as `nn.Module.compile` would."""
        for layer, call in self._calls.items():
            layer._compiled_call_impl = call
        try:
            yield
        finally:
            for layer in self._calls:
                layer._compiled_call_impl = None
