"""Batch invariance for a mixture of experts: tests the matmuls of its experts and its routers."""

from __future__ import annotations

import inspect
from typing import Any

import torch
from torch import Tensor, nn

from cluster.engine.invariance.probing import find_invariant_cpu_sizes, select_agreeing_sizes
from cluster.engine.kernels.experts import (
    get_matrices,
    get_weight_names,
    list_experts,
    multiply_groups,
)

GROUP_SIZES = (1, 2, 3, 7, 16, 17, 33, 64, 100, 129, 256, 515, 1024, 2049, 8191)
"""The row counts of an expert at which the grouped matmul is tested."""
_EXPERT_COUNT_FIELDS = ("num_experts", "num_local_experts", "n_routed_experts", "moe_num_experts")


def has_experts(module: Any) -> bool:
    """Return whether `module` is a mixture-of-experts model."""
    text = module.config.get_text_config()
    configs = (text, getattr(text, "ffn_config", None))
    counts = [getattr(config, name, None) for config in configs for name in _EXPERT_COUNT_FIELDS]
    return any(isinstance(n, int) and n > 1 for n in counts) or bool(list_experts(module))


def find_expert_sizes(module: Any, largest: int) -> tuple[int, ...]:
    """Return the row counts, up to about `largest`, at which a CPU's experts give the same bits."""
    layers = [_as_linear(matrices[0]) for matrices in _list_matrices(module)]
    return find_invariant_cpu_sizes(layers, largest, find_expert_widths(module))


def are_groups_invariant(module: Any) -> bool:
    """Return whether the grouped matmul gives a row the same bits in a group of any size."""
    layers = [*map(_FirstGroup, _list_matrices(module))]
    return select_agreeing_sizes(module, GROUP_SIZES, layers) == GROUP_SIZES


def list_routers(module: Any) -> list[nn.Linear]:
    """Return a linear layer for each router that multiplies by its weight without being one."""
    counts = {part.num_experts for part in list_experts(module)}
    parts = (part for part in module.modules() if not isinstance(part, nn.Linear | nn.Embedding))
    return [_wrap_router(part) for part in parts if _count_weight_rows(part) in counts]


def _count_weight_rows(part: nn.Module) -> int | None:
    weight = getattr(part, "weight", None)
    return len(weight) if isinstance(weight, Tensor) and weight.ndim == 2 else None


def _wrap_router(router: Any) -> nn.Linear:
    needs_only_tokens = len(inspect.signature(router.forward).parameters) == 1
    return _Router(router) if needs_only_tokens else _as_linear(router.weight)


def find_expert_widths(module: Any) -> set[int]:
    """Return the input and output sizes of the experts' weight matrices."""
    return {n for matrices in _list_matrices(module) for n in matrices.shape[1:]}


def _list_matrices(module: Any) -> list[Tensor]:
    parts = list_experts(module)
    return [get_matrices(part, name) for part in parts for name in get_weight_names(part)]


def _as_linear(weight: Tensor) -> nn.Linear:
    layer = nn.Linear(weight.shape[1], weight.shape[0], bias=False, device="meta")
    layer.weight = nn.Parameter(weight.detach(), requires_grad=False)
    return layer


class _Router(nn.Linear):
    """A router's own pass. A bias, or a matmul in float32, selects other kernels than `linear`."""

    def __init__(self, router: Any) -> None:
        super().__init__(router.weight.shape[1], len(router.weight), bias=False, device="meta")
        self.weight = nn.Parameter(router.weight.detach(), requires_grad=False)
        self._route = router.forward

    def forward(self, input: Tensor) -> Any:
        return self._route(input)


class _FirstGroup(nn.Linear):
    """A grouped matmul that sends all rows to the first expert."""

    def __init__(self, matrices: Tensor) -> None:
        super().__init__(matrices.shape[2], matrices.shape[1], bias=False, device="meta")
        self.weight = nn.Parameter(matrices.detach(), requires_grad=False)

    def forward(self, input: Tensor) -> Tensor:
        ends = torch.full((len(self.weight),), len(input), dtype=torch.int32, device=input.device)
        return multiply_groups(input, self.weight, ends)
