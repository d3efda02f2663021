"""Compiled layers self-check: `torch.compile` must change hidden states by rounding only."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from cluster.engine.batch.packing import pack
from cluster.engine.forward.model import PackedRewardModel
from cluster.engine.startup.self_checks.reduced_model import limit_layers
from cluster.engine.startup.self_checks.trials import build_trial_chats, differ_beyond_rounding
from cluster.engine.weights.fp8 import FP8, find_fp8_layers


@torch.inference_mode()
def compute_trial_states(model: PackedRewardModel, max_tokens: int) -> Tensor:
    """Return the hidden states of all tokens of a small batch, after the model's first layers."""
    batch = pack(build_trial_chats(model.module.config, max_tokens), model.numerics)
    with limit_layers(model.module):
        return model.compute_pooled(replace(batch, last_token_N=np.arange(batch.n_unique_tokens)))


def are_compiled_layers_accurate(
    model: PackedRewardModel, max_tokens: int, uncompiled: Tensor
) -> bool:
    """Return whether `model` still gives `uncompiled`, its earlier `compute_trial_states`."""
    dtype = FP8 if find_fp8_layers(model.module) else model.dtype
    return not differ_beyond_rounding(compute_trial_states(model, max_tokens), uncompiled, dtype)
