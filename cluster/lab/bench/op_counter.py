"""Counting of kernels, FLOPs, bytes and host transfers without a device.

The counter is a `TorchDispatchMode` over meta tensors, which have shapes and dtypes but no values,
so an 8B model needs neither memory nor a GPU. Each operator that is not a view counts as one kernel
that reads its inputs and writes its outputs once. When the host reads a value from the device,
the read counts as a synchronization and returns 0.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

META = torch.device("meta")
Kind = Literal["matmul", "attention", "gather", "elementwise"]
"""The category of a kernel. `gather` is indexing, concatenation and copies, which only move
bytes."""

_ALLOCATIONS = {"empty", "empty_like", "empty_strided", "new_empty", "new_empty_strided"}
FREE_OPS = _ALLOCATIONS | {"_unsafe_view", "detach", "detach_", "lift_fresh", "alias"}
"""The operators that launch no kernel."""
_GATHERS = {"embedding", "index_select", "index"}
_MOVES = _GATHERS | {"cat", "copy_", "clone", "_to_copy", "index_copy_", "index_put_"}
_MATMULS = {"mm", "bmm", "addmm", "baddbmm", "_scaled_mm"}


@dataclass(frozen=True, slots=True)
class Kernel:
    """The FLOPs and memory traffic of one kernel.

    `flops` is 0 for attention, whose work depends on sequence lengths that meta tensors do not
    hold.
    """

    name: str
    kind: Kind
    flops: float
    bytes: float


class OpCounter(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Counts the operators that run inside its `with` block.

    Attributes:
        launches: The number of launches.
        host_copies: The number of copies from the host to the device.
        host_syncs: The number of times that the host read a value from the device.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.kernels: list[Kernel] = []
        self.launches = 0
        self.host_copies = 0
        self.host_syncs = 0

    def __torch_dispatch__(
        self,
        func: Any,
        types: Any,
        args: tuple[Any, ...] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        name = op_name(func)
        kwargs = dict(kwargs or {})
        with self:  # Inference mode does not decompose composite operators such as `linear`.
            out = func.decompose(*args, **kwargs)
        if out is not NotImplemented:
            return out
        if name == "_local_scalar_dense" and args[0].is_meta:
            self.host_syncs += 1
            return torch.zeros((), dtype=args[0].dtype).item()
        out = func(*args, **kwargs)
        kwargs.pop("out", None)
        inputs = tensors_in((args, kwargs))
        outputs = tensors_in(out)
        on_device = any(t.is_meta for t in outputs)
        if not on_device or func.is_view or name in FREE_OPS:
            return out
        if any(not t.is_meta and t.dim() for t in inputs):
            self.host_copies += 1
        self.launch([describe_kernel(name, [t for t in inputs if t.is_meta], outputs)])
        return out

    def launch(self, kernels: Sequence[Kernel]) -> None:
        """Count `kernels` as one launch."""
        self.kernels += kernels
        self.launches += 1

    def reset(self) -> None:
        """Set all counts to zero."""
        self.kernels = []
        self.launches = self.host_copies = self.host_syncs = 0


def describe_kernel(name: str, inputs: list[Tensor], outputs: list[Tensor]) -> Kernel:
    """Return the FLOPs and bytes of the operator `name`."""
    written = sum(map(count_bytes, outputs))
    read = sum(map(count_bytes, inputs))
    if name in _GATHERS:  # Only the selected rows of the table are read.
        read = written + sum(count_bytes(t) for t in inputs if not t.is_floating_point())
    elif name == "copy_":
        read -= written
    elif name == "index_copy_":  # Only the selected rows of the destination are written.
        read = read - written
        written = count_bytes(inputs[-1])
    if name in _MATMULS:
        matrices = inputs[:2] if name == "_scaled_mm" else inputs[-2:]
        flops = 2.0 * matrices[0].numel() * matrices[1].shape[-1]
        return Kernel(name, "matmul", flops, read + written)
    if "attn" in name or "attention" in name:
        return Kernel(name, "attention", 0.0, read + written)
    return Kernel(name, "gather" if name in _MOVES else "elementwise", 0.0, read + written)


def op_name(func: Any) -> str:
    """Return the short name of a dispatched operator: `add` for `aten::add.Tensor`."""
    name: str = func.name().split("::")[1].split(".")[0]
    return name


def tensors_in(values: Any) -> list[Tensor]:
    """Return all tensors in an operator's arguments or results."""
    return [leaf for leaf in tree_leaves(values) if isinstance(leaf, Tensor)]


def count_bytes(tensor: Tensor) -> float:
    """Return the bytes that `tensor` occupies, counting a broadcast dimension once."""
    strides = zip(tensor.shape, tensor.stride(), strict=True)
    return math.prod(n for n, stride in strides if stride) * tensor.element_size()
