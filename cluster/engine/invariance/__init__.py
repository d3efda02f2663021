"""Batch invariance (`numerics: invariant`): a reward is bitwise the same in any batch.

Each token of a batch is one row of a matmul. A row's result does not depend on the other rows as
long as the kernel is the same, but the row count selects the kernel. So a batch is padded to one of
a few bucket sizes: row counts that have been checked to give bitwise the same results.
"""

from cluster.engine.invariance.bucket_sizes import (
    batch_invariant_sizes,
    find_invariant_sizes_lazily,
)
from cluster.engine.invariance.cublas import forbid_split_k
from cluster.engine.invariance.experts import has_experts
from cluster.engine.invariance.probing import GPU_ROW_STEP, RowProbe, candidate_sizes
from cluster.engine.invariance.weight_layout import lay_out, linears, multiplies_bfloat16

__all__ = [
    "GPU_ROW_STEP",
    "RowProbe",
    "batch_invariant_sizes",
    "candidate_sizes",
    "find_invariant_sizes_lazily",
    "forbid_split_k",
    "has_experts",
    "lay_out",
    "linears",
    "multiplies_bfloat16",
]
