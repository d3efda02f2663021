"""Load-time self-checks: an optimization is used only if it gives correct results on this device.

Each check runs a few "trial" conversations of random token ids with and without the optimization.
"""

from cluster.engine.self_checks.batch_invariance import is_batch_invariant
from cluster.engine.self_checks.cuda_graphs import graph_sizes, record, use_graphs
from cluster.engine.self_checks.fused_layers import layers_agree
from cluster.engine.self_checks.packing import run_trial, select_forward_mode, why_not_packed
from cluster.engine.self_checks.prefix_cache import hit_matches_miss
from cluster.engine.self_checks.reduced_model import count_trial_layers, first_layers, layers_of
from cluster.engine.self_checks.trials import (
    BOUND,
    MIN_SHARED_TOKENS,
    distance,
    summarize,
    trial_chats,
)

__all__ = [
    "BOUND",
    "MIN_SHARED_TOKENS",
    "count_trial_layers",
    "distance",
    "first_layers",
    "graph_sizes",
    "hit_matches_miss",
    "is_batch_invariant",
    "layers_agree",
    "layers_of",
    "record",
    "run_trial",
    "select_forward_mode",
    "summarize",
    "trial_chats",
    "use_graphs",
    "why_not_packed",
]
