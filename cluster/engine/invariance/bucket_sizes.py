"""Finds token counts to pad batches to, so that a model's results do not depend on the batch."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from cluster.checkpoint.formats import list_layer_sizes
from cluster.engine.device.cpu_features import has_features
from cluster.engine.invariance.experts import find_expert_widths, has_experts, list_routers
from cluster.engine.invariance.probing import (
    GPU_ANCHOR_ROWS,
    ROW_STEP,
    RowProbe,
    candidate_sizes,
    choose_row_step,
    find_invariant_cpu_sizes,
    list_fine_sizes,
    select_agreeing_sizes,
    select_vector_aligned,
)
from cluster.engine.invariance.weight_layout import Matmul, get_input_dtype, list_linear_layers

FLOAT32_ROW_STEP = 32
"""The step between bucket sizes in float32 with AVX-512, where a new size costs only its test. In
bfloat16, oneDNN also builds and keeps a kernel for each size."""


def find_invariant_sizes(
    module: Any, token_budget: int, matmuls: Sequence[Matmul] | None = None
) -> tuple[int, ...]:
    """Return the token counts to pad batches to, so that results do not depend on the batch.

    The sizes go up to about `token_budget`. Each distinct weight shape is tested on random rows at
    every size, or at a sample if no row count matters on a GPU. The result is empty if no size is
    batch-invariant. The model must then run one conversation per forward pass. Experts have tests
    of their own, in `experts.py`.

    Args:
        matmuls: The linear layers to check. The default is all those in the decoder of `module`.
    """
    matmuls = matmuls or list_linear_layers(module.base_model)
    if next(module.parameters()).device.type == "cpu":
        return find_invariant_cpu_sizes(matmuls, token_budget, _find_widths(module))
    matmuls = [*matmuls, *list_routers(module)]
    coarse = candidate_sizes("cuda", token_budget)
    fine, sample = list_fine_sizes(coarse[-1])
    tested = tuple(sorted({*coarse, *sample}))
    passed = select_agreeing_sizes(module, tested, matmuls)
    if passed == tested:
        return fine
    if has_experts(module):  # A router's matmul cannot run in pieces of a tested size.
        return ()
    agreeing = tuple(size for size in passed if size in coarse)
    return agreeing or select_agreeing_sizes(module, (GPU_ANCHOR_ROWS,), matmuls)


def find_invariant_sizes_lazily(
    module: Any, largest: int, matmuls: Sequence[Matmul] | None = None, is_rowwise: bool = False
) -> tuple[tuple[int, ...], RowProbe]:
    """List the token counts to pad CPU batches to, but test most of them only on first use.

    Unlike `find_invariant_sizes`, this tests only the largest size for batch invariance now, so
    loading is faster. It does not support mixture-of-experts models.

    The result is the sizes and a `RowProbe`, which tests the others: pass each batch's token count
    to its `confirm` method. The batch is then padded as if all sizes had been tested at load.

    Args:
        is_rowwise: Whether the elementwise kernels divide their work among threads by rows.
    """
    widths = set() if is_rowwise else _find_widths(module)
    matmuls = matmuls or list_linear_layers(module.base_model)
    probe = RowProbe(matmuls, widths)
    step = _choose_matmul_step(matmuls[0]) if is_rowwise else choose_row_step()
    sizes = probe.list_candidates(largest, step)
    sizes = select_vector_aligned(sizes, widths, torch.get_num_threads())
    while sizes and not probe.matches_anchor(sizes[-1]):
        sizes = sizes[:-1]
    return sizes, probe


def _choose_matmul_step(layer: Matmul) -> int:
    is_float32 = get_input_dtype(layer) is torch.float32
    return FLOAT32_ROW_STEP if is_float32 and has_features(("avx512f",)) else ROW_STEP


def _find_widths(module: Any) -> set[int]:
    """Return the feature sizes of the model's activations, such as its hidden and head sizes."""
    layers = list_linear_layers(module.base_model)
    widths = {n for layer in layers for n in (layer.in_features, layer.out_features)}
    head_sizes = list_layer_sizes(module.config.get_text_config(), "head_dim")
    return widths | find_expert_widths(module) | head_sizes
