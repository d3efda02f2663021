"""Batch invariance (`numerics: invariant`): a reward is bitwise the same in any batch.

This package runs in the process that holds the model. It belongs to the engine's layer
`invariance`, and may import the layers below that; see `cluster.engine`.

Each token of a batch is one row of a matmul. A row's result does not depend on the other rows as
long as the kernel is the same, but the row count selects the kernel. So a batch is padded to one of
a few bucket sizes: row counts that have been checked to give bitwise the same results.

Attention processes keys in blocks at fixed positions. By the source of torch 2.13, these parts
could also depend on the batch on a GPU:

- A matmul may split a sum among thread blocks (split-K), so that is forbidden. `fallbacks` reports
  the row counts that still give other bits. `numerics: fast` allows split-K and does not pad.
- Attention may split its keys among thread blocks. `tree` never does, and `varlen_attn` is called
  with one split.
- A sum over few rows uses more threads per row, so the head sums at least 16 rows, in float32.
- torch's reductions may depend on the row count, so the Triton kernels for norms, rotary embeddings
  and SiLU compute each row independently.
- An expert's row count depends on the batch, so the grouped matmul is tested at many counts.
"""

from cluster.engine.invariance.bucket_sizes import (
    find_invariant_sizes,
    find_invariant_sizes_lazily,
)
from cluster.engine.invariance.experts import are_groups_invariant, find_expert_sizes, has_experts
from cluster.engine.invariance.probing import GPU_ROW_STEP, RowProbe, candidate_sizes
from cluster.engine.invariance.weight_layout import (
    list_linear_layers,
    transpose_weights,
)

__all__ = [
    "GPU_ROW_STEP",
    "RowProbe",
    "are_groups_invariant",
    "candidate_sizes",
    "find_expert_sizes",
    "find_invariant_sizes",
    "find_invariant_sizes_lazily",
    "has_experts",
    "list_linear_layers",
    "transpose_weights",
]
