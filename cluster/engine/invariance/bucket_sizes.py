"""Finds the padded batch sizes at which a whole model gives bitwise the same results."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from cluster.engine.invariance.experts import enable_expert_padding, find_expert_widths, has_experts
from cluster.engine.invariance.probing import (
    ROW_STEP,
    RowProbe,
    candidate_sizes,
    choose_row_step,
    find_invariant_cpu_sizes,
    select_agreeing_sizes,
    select_vector_aligned,
)
from cluster.engine.invariance.weight_layout import Matmul, list_linear_layers


def find_invariant_sizes(
    module: Any, token_budget: int, matmuls: Sequence[Matmul] | None = None
) -> tuple[int, ...]:
    """Return the token counts to pad batches to, so that results do not depend on the batch.

    The sizes go up to about `token_budget`. Each distinct weight shape is tested on random rows at
    every size. The result is empty if even the largest size is not batch-invariant, or if the model
    has experts that cannot be padded. The model must then run one conversation per forward pass.

    Args:
        matmuls: The linear layers to check. The default is all those in the decoder of `module`.
    """
    on_cpu = next(module.parameters()).device.type == "cpu"
    if has_experts(module) and not (on_cpu and enable_expert_padding(module, token_budget)):
        return ()
    if on_cpu:
        return find_invariant_cpu_sizes(
            matmuls or list_linear_layers(module.base_model), token_budget, _find_widths(module)
        )
    sizes = candidate_sizes("cuda", token_budget)
    agreeing = select_agreeing_sizes(module, sizes, matmuls)
    return agreeing if sizes[-1] in agreeing else ()


def find_invariant_sizes_lazily(
    module: Any, largest: int, matmuls: Sequence[Matmul] | None = None, is_rowwise: bool = False
) -> tuple[tuple[int, ...], RowProbe]:
    """Return candidate token counts to pad CPU batches to, and a probe that checks them later.

    This is for models without experts. Unlike `find_invariant_sizes`, it checks only the largest
    size for batch invariance now, so loading is faster.

    Pass each batch's token count to the probe's `confirm`. The batch is then padded exactly as if
    all sizes had been checked at load.

    Args:
        is_rowwise: Whether the elementwise kernels divide their work among threads by rows.
    """
    widths = set() if is_rowwise else _find_widths(module)
    probe = RowProbe(matmuls or list_linear_layers(module.base_model), widths)
    sizes = probe.list_candidates(largest, ROW_STEP if is_rowwise else choose_row_step())
    sizes = select_vector_aligned(sizes, widths, torch.get_num_threads())
    while sizes and not probe.matches_anchor(sizes[-1]):
        sizes = sizes[:-1]
    return sizes, probe


def _find_widths(module: Any) -> set[int]:
    """Return the column counts of the activations in a forward pass of `module`."""
    layers = list_linear_layers(module.base_model)
    widths = {n for layer in layers for n in (layer.in_features, layer.out_features)}
    head_dim = getattr(module.config.get_text_config(), "head_dim", None)
    return (
        widths | find_expert_widths(module) | ({head_dim} if isinstance(head_dim, int) else set())
    )
