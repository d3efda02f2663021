"""Load-time self-checks: an optimization is used only if it gives correct results on this device.

This package runs in the process that holds the model. It belongs to the engine's layer `startup`,
and may import the layers below that; see `cluster.engine`.

Each check runs a few "trial" conversations of random token ids with and without the optimization.
It compares hidden states and not just rewards, whose rounding could hide a fault.

- Packing, fused layers, module kernels, attention and scans must agree with a float32 computation,
  and compiled layers with the uncompiled ones, within rounding.
- The checks of batch invariance and of CUDA graphs are bitwise, and in `invariant` so is that of
  the prefix cache.
- Each row and column of a test FP8 matmul is compared with float32.
"""

from cluster.engine.startup.self_checks.attention_kernel import (
    check_attention_kernel,
    trace_attention,
)
from cluster.engine.startup.self_checks.batch_invariance import is_batch_invariant
from cluster.engine.startup.self_checks.compiled_layers import (
    are_compiled_layers_accurate,
    compute_trial_states,
)
from cluster.engine.startup.self_checks.cuda_graphs import (
    capture_graphs,
    list_graph_sizes,
)
from cluster.engine.startup.self_checks.fused_layers import are_fused_layers_accurate
from cluster.engine.startup.self_checks.module_kernels import is_module_kernel_accurate
from cluster.engine.startup.self_checks.packing import (
    check_packing,
    require_transformers_forward,
    run_trial,
    select_forward_mode,
    stop_packing,
)
from cluster.engine.startup.self_checks.prefix_cache import check_prefix_cache
from cluster.engine.startup.self_checks.reduced_model import count_trial_layers, limit_layers
from cluster.engine.startup.self_checks.scan import is_scan_accurate
from cluster.engine.startup.self_checks.trials import (
    MIN_SHARED_TOKENS,
    build_trial_chats,
    measure_relative_error,
    summarize_error,
)

__all__ = [
    "MIN_SHARED_TOKENS",
    "are_compiled_layers_accurate",
    "are_fused_layers_accurate",
    "build_trial_chats",
    "capture_graphs",
    "check_attention_kernel",
    "check_packing",
    "check_prefix_cache",
    "compute_trial_states",
    "count_trial_layers",
    "is_batch_invariant",
    "is_module_kernel_accurate",
    "is_scan_accurate",
    "limit_layers",
    "list_graph_sizes",
    "measure_relative_error",
    "require_transformers_forward",
    "run_trial",
    "select_forward_mode",
    "stop_packing",
    "summarize_error",
    "trace_attention",
]
