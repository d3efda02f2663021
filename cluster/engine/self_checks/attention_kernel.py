"""Attention kernel self-check: a 16-bit kernel must match float32 attention on the same inputs.

A GPU kernel cannot run in the float32 copy of the packing self-check, and the rounding of a whole
16-bit model hides errors of several percent. One attention call rounds far less.
"""

from __future__ import annotations

import torch
from torch import Tensor

from cluster.engine.attention import AttentionFn, LayerAttention, blockwise, load_backend
from cluster.engine.checkpoint.formats import list_layer_sizes
from cluster.engine.model.model import PackedRewardModel
from cluster.engine.packing import pack
from cluster.engine.self_checks.trials import (
    MIN_SHARED_TOKENS,
    build_trial_chats,
    disable_tf32,
    measure_relative_error,
)

TOLERANCE = 2.0**-7
"""The largest relative error of a token's output. It allows for rounding the attention weights and
the output to bfloat16."""
N_HEADS = 8
N_KEY_HEADS = 2
DEFAULT_HEAD_SIZE = 64


@disable_tf32()
@torch.inference_mode()
def is_attention_accurate(
    model: PackedRewardModel, max_tokens: int, softcap: float | None = None
) -> bool:
    """Return whether the model's attention backend matches float32 attention on random inputs."""
    config = model.module.config.get_text_config()
    device = model.device
    batch = pack(build_trial_chats(config, max_tokens), model.numerics, MIN_SHARED_TOKENS)
    size = min(list_layer_sizes(config, "head_dim"), default=DEFAULT_HEAD_SIZE)
    generator = torch.Generator().manual_seed(0)
    query, key, value = (
        torch.randn(batch.n_unique_tokens, n_heads, size, generator=generator)
        .to(device, model.dtype)
        .transpose(0, 1)
        for n_heads in (N_HEADS, N_KEY_HEADS, N_KEY_HEADS)
    )
    attend = load_backend(model.attention, device, model.dtype)(batch, device)
    attend_exactly = blockwise.prepare(batch, device)
    layer = LayerAttention(size**-0.5, softcap=softcap)
    actual = attend(query, key, value, layer)
    expected = attend_exactly(query.float(), key.float(), value.float(), layer)
    return measure_relative_error(actual.flatten(1), expected.flatten(1)) <= TOLERANCE


@torch.inference_mode()
def trace_attention(model: PackedRewardModel, max_tokens: int) -> list[tuple[LayerAttention, int]]:
    """Run one small batch, and return the options and the head size of each attention call."""
    calls: list[tuple[LayerAttention, int]] = []

    def record(attend: AttentionFn) -> AttentionFn:
        def run(query: Tensor, key: Tensor, value: Tensor, layer: LayerAttention) -> Tensor:
            if layer.recurrence is None:
                calls.append((layer, query.shape[-1]))
            return attend(query, key, value, layer)

        return run

    chats = build_trial_chats(model.module.config, max_tokens)
    model.compute_pooled(pack(chats, model.numerics), record)
    return calls
