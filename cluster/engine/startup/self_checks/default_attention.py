"""Default attention self-check: Transformers' default attention must agree with its `eager` one.

It runs wherever the Transformers forward pass produces rewards: in `numerics: reference`, after a
failed packing self-check, and in `verify`. A default that agrees is kept, with its speed and bits.
"""

from __future__ import annotations

import logging
from typing import Any

import torch
from torch import Tensor

from cluster.engine.kernels.transformers_attention import (
    EAGER_BLOCKS,
    replace_sdpa_if_capped,
    select_exact_attention,
    set_attention,
)
from cluster.engine.startup.self_checks.reduced_model import copy_to_float32
from cluster.engine.startup.self_checks.trials import (
    build_trial_chats,
    differ_beyond_rounding,
    disable_tf32,
)
from cluster.engine.weights.fp8 import disable_input_rounding

log = logging.getLogger(__name__)


@disable_tf32()
def select_transformers_attention(module: Any, default: str, max_tokens: int) -> str:
    """Return `default` if `module` computes the same with it as with `eager`, else `eager_blocks`.

    The model is not changed. If no float32 copy of it can run, only its config decides.
    """
    default = replace_sdpa_if_capped(module.config, default)
    if default == EAGER_BLOCKS or select_exact_attention(module.config, default) == default:
        return default
    ids = torch.from_numpy(build_trial_chats(module.config, max_tokens)[-1].input_ids)
    try:
        float32_copy = copy_to_float32(module)
        actual_TD, expected_TD = (_run(float32_copy, name, ids) for name in (default, "eager"))
    except Exception as error:  # A model that cannot run at all is reported by its next use.
        log.debug("Cannot compare %s attention with eager: %s", default, error)
        return default
    is_wrong = differ_beyond_rounding(actual_TD, expected_TD, torch.float32)
    return EAGER_BLOCKS if is_wrong and expected_TD.isfinite().all() else default


@torch.inference_mode()
def _run(module: Any, attention: str, ids_T: Tensor) -> Tensor:
    set_attention(module, attention)
    with disable_input_rounding(module):
        output = module.base_model(input_ids=ids_T.to(module.device).long()[None], use_cache=False)
    hidden_TD: Tensor = output.last_hidden_state[0]
    return hidden_TD
