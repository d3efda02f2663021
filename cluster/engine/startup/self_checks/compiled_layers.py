"""Compiled layers self-check: `torch.compile` must change hidden states by rounding only."""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from cluster.engine.batch.packing import pack
from cluster.engine.device.out_of_memory import NO_MEMORY_TO_CHECK
from cluster.engine.forward.packed import PackedForward
from cluster.engine.startup.self_checks.batch_invariance import check_batch_invariance
from cluster.engine.startup.self_checks.reduced_model import limit_layers
from cluster.engine.startup.self_checks.trials import (
    build_trial_chats,
    differ_beyond_rounding,
    explain_error,
)
from cluster.engine.weights.fp8 import FP8, find_fp8_layers


def check_compiled_layers(uncompiled: PackedForward, max_tokens: int) -> str | None:
    """Return why the layers of `uncompiled` must not be compiled, or None if they may."""
    model = uncompiled.model
    plan = uncompiled.plan
    batch = pack(build_trial_chats(model.module.config, max_tokens))
    every_token = replace(batch, last_token_N=np.arange(batch.n_unique_tokens))
    dtype = FP8 if find_fp8_layers(model.module) else model.dtype
    try:
        compiled = uncompiled.vary(is_compiled=True)
        with limit_layers(model.module):
            expected_TD = uncompiled.compute_pooled(every_token)
            hidden_TD = compiled.compute_pooled(every_token)  # The first pass compiles.
        if differ_beyond_rounding(hidden_TD, expected_TD, dtype):
            return "their output differs from the uncompiled layers'"
        if not plan.is_invariant or not plan.row_sizes:
            compiled.compute_pooled(batch)  # The later layers must run too.
            return None
        reason = check_batch_invariance(compiled, max_tokens)
    except Exception as error:  # Compilers raise many types.
        return explain_error(error)
    if reason in (None, NO_MEMORY_TO_CHECK):
        return reason
    return "compiled layers would not be batch-invariant on this device"
