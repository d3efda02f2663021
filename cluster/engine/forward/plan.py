"""The plan of a packed forward pass: every choice that start-up makes, as one frozen value."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from cluster.engine.forward.module_kernels import ModuleKernels
from cluster.engine.kernels.recurrence import ScanName
from cluster.engine.kernels.recurrence.chunked import LIMITED_CALL_TOKENS

_LAYER_FIELDS = (
    *("fused_kernels", "module_kernels", "has_rotary_kernel", "is_compiled"),
    *("scan", "experts", "expert_sizes"),
)


@dataclass(frozen=True, slots=True)
class Plan:
    """How `PackedForward` runs a decoder. A "row" is one computed token: one row of each matmul.

    Attributes:
        attention: The name of a backend of `kernels.attention`.
        numerics: With `invariant`, a chat's result must not depend on its batch.
        fused_kernels: The kernels of this package's fused layers, or None for Transformers' layers.
        module_kernels: The kernels that run the norms and MLPs of Transformers' layers, if any.
        has_rotary_kernel: Whether a Triton kernel applies those layers' rotary embeddings.
        is_compiled: Whether Transformers' layers run through `torch.compile`.
        scan: The scan that runs the model's recurrent layers, if it has any.
        scan_call_tokens: The most tokens of one call of the `fla` scan. This changes no bit.
        experts: The code of `kernels.experts` that runs the experts, or None for Transformers'.
        expert_sizes: The row counts to which `padded` experts pad their rows, ascending.
        shares_prefixes: Whether a prefix that chats have in common is computed once.
        row_sizes: The bucket sizes: the row counts to which batches are padded, ascending. Without
            any, `invariant` runs one chat in each pass.
        max_unpadded_rows: Without bucket sizes, the most rows that a step of the fused layers
            processes at once, or 0 for all. Otherwise that is the largest bucket size.
        graph_sizes: The row counts that have a CUDA graph, ascending.
    """

    attention: str = "eager"
    numerics: Literal["invariant", "fast"] = "fast"
    fused_kernels: str | None = None
    module_kernels: ModuleKernels | None = None
    has_rotary_kernel: bool = False
    is_compiled: bool = False
    scan: ScanName | None = None
    scan_call_tokens: int = LIMITED_CALL_TOKENS
    experts: Literal["grouped", "padded"] | None = None
    expert_sizes: tuple[int, ...] = ()
    shares_prefixes: bool = True
    row_sizes: tuple[int, ...] = ()
    max_unpadded_rows: int = 0
    graph_sizes: tuple[int, ...] = ()

    @property
    def is_invariant(self) -> bool:
        return self.numerics == "invariant"

    def has_layers_of(self, other: Plan) -> bool:
        """Return whether both plans run the same code for the decoder's layers."""
        return all(getattr(self, name) == getattr(other, name) for name in _LAYER_FIELDS)

    def __str__(self) -> str:
        layers = "compiled" if self.is_compiled else "Transformers"
        if self.fused_kernels:
            layers = f"fused {self.fused_kernels}"
        parts = [f"{layers} layers", f"{self.attention} attention"]
        if self.module_kernels:
            parts[0] += f" with {self.module_kernels}"
        if self.has_rotary_kernel:
            parts.insert(1, "triton rotary embeddings")
        if self.experts:
            parts.append(f"{self.experts} experts")
        if self.scan:
            parts.append(f"{self.scan} scan")
        parts.append("prefix sharing" if self.shares_prefixes else "no prefix sharing")
        if self.graph_sizes:
            parts.append(f"CUDA graphs up to {self.graph_sizes[-1]} tokens")
        return ", ".join(parts)
