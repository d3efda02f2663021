"""Load-time self-checks: an optimization is used only if it gives correct results on this device.

This package runs in the process that holds the model. It belongs to the engine's layer `startup`,
and may import the layers below that; see `cluster.engine`.

A check takes a candidate, usually a `PackedForward`. It returns why that fails, or None, and leaves
the model as it was.

Each check runs a few "trial" conversations of random token ids with and without the optimization.
It compares hidden states and not just rewards, whose rounding could hide a fault.

- Packing, fused layers, module kernels, rotary embeddings, attention and scans must agree with a
  float32 computation, and compiled layers with the uncompiled ones, within rounding.
- Experts and packed encoders must agree with Transformers' in the model's dtype, and an encoder's
  16-bit attention kernel with float32.
- The checks of batch invariance and of CUDA graphs are bitwise, and in `invariant` so is that of
  the prefix cache.
- Each row and column of a test FP8 matmul is compared with float32.
"""

from cluster.engine.startup.self_checks.attention_kernel import (
    check_attention_kernel,
    trace_attention,
)
from cluster.engine.startup.self_checks.batch_invariance import check_batch_invariance
from cluster.engine.startup.self_checks.compiled_layers import check_compiled_layers
from cluster.engine.startup.self_checks.default_attention import select_transformers_attention
from cluster.engine.startup.self_checks.experts import check_experts
from cluster.engine.startup.self_checks.fused_layers import check_fused_layers
from cluster.engine.startup.self_checks.images import check_images
from cluster.engine.startup.self_checks.module_kernels import check_module_kernel
from cluster.engine.startup.self_checks.packed_encoder import check_packed_encoder
from cluster.engine.startup.self_checks.packing import check_packing, require_transformers_forward
from cluster.engine.startup.self_checks.prefix_cache import check_prefix_cache
from cluster.engine.startup.self_checks.reduced_model import count_trial_layers, limit_layers
from cluster.engine.startup.self_checks.rotary import check_rotary_kernel
from cluster.engine.startup.self_checks.scan import check_scan
from cluster.engine.startup.self_checks.trials import (
    MIN_SHARED_TOKENS,
    build_trial_chats,
    explain_error,
    measure_relative_error,
)

__all__ = [
    "MIN_SHARED_TOKENS",
    "build_trial_chats",
    "check_attention_kernel",
    "check_batch_invariance",
    "check_compiled_layers",
    "check_experts",
    "check_fused_layers",
    "check_images",
    "check_module_kernel",
    "check_packed_encoder",
    "check_packing",
    "check_prefix_cache",
    "check_rotary_kernel",
    "check_scan",
    "count_trial_layers",
    "explain_error",
    "limit_layers",
    "measure_relative_error",
    "require_transformers_forward",
    "select_transformers_attention",
    "trace_attention",
]
