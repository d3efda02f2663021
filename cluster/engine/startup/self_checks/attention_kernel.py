"""Attention kernel self-check: a 16-bit kernel must match float32 attention on the same inputs.

A GPU kernel cannot run in the float32 copy of the packing self-check, and the rounding of a whole
16-bit model hides errors of several percent. One attention call rounds far less. Each kind of layer
runs with its own head counts, so the check covers the compiled kernels that will serve.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from cluster.engine.batch.packing import Batch, pack
from cluster.engine.device.out_of_memory import is_out_of_memory
from cluster.engine.forward.packed import PackedForward
from cluster.engine.kernels.attention import (
    AttentionFn,
    LayerAttention,
    blockwise,
    load_backend,
    tree,
)
from cluster.engine.kernels.gpu import find_missing_requirement
from cluster.engine.startup.self_checks.reduced_model import TRIAL_SOFTCAP
from cluster.engine.startup.self_checks.trials import (
    build_trial_chats,
    disable_tf32,
    measure_relative_error,
    summarize_error,
)
from cluster.types import Encoding

TOLERANCE = 2.0**-7
"""The largest relative error of a token's output. It allows for rounding the attention weights and
the output to bfloat16."""
CACHED_TOKENS = 150
PROMPT_TOKENS = 290
RESPONSE_TOKENS = (1, 40)
WINDOW = 100
"""These lengths cross the kernels' blocks of keys and of queries."""


class AttentionCall(NamedTuple):
    """The options and sizes of one layer's attention."""

    layer: LayerAttention
    n_heads: int
    n_key_heads: int
    head_size: int


@torch.inference_mode()
def trace_attention(forward: PackedForward, max_tokens: int) -> list[AttentionCall]:
    """Run one small batch, and return each of its attention calls."""
    calls: list[AttentionCall] = []

    def record(attend: AttentionFn) -> AttentionFn:
        def run(query: Tensor, key: Tensor, value: Tensor, layer: LayerAttention) -> Tensor:
            if layer.recurrence is None:
                calls.append(AttentionCall(layer, len(query), len(key), query.shape[-1]))
            return attend(query, key, value, layer)

        return run

    chats = build_trial_chats(forward.model.module.config, max_tokens)
    forward.compute_pooled(pack(chats), watch=record)
    return calls


def check_attention_kernel(
    name: str, calls: Sequence[AttentionCall], device: torch.device, dtype: torch.dtype
) -> str | None:
    """Return why the backend `name` cannot run `calls`, or None if it can."""
    if name == "tree" and device.type == "cuda" and (reason := find_missing_requirement()):
        return reason
    kinds = {_describe_kind(call): call for call in calls}
    try:
        if all(_is_accurate(name, call, device, dtype) for call in kinds.values()):
            return None
    except Exception as error:  # Compilers and drivers raise many types.
        if is_out_of_memory(error):
            raise
        return summarize_error(error)
    return "attention outputs differ from float32 attention by more than rounding"


def _describe_kind(call: AttentionCall) -> tuple[object, ...]:
    layer, *sizes = call
    return *sizes, *(x is None for x in (layer.window, layer.softcap, layer.sinks_H))


@disable_tf32()
@torch.inference_mode()
def _is_accurate(name: str, call: AttentionCall, device: torch.device, dtype: torch.dtype) -> bool:
    generator = torch.Generator().manual_seed(0)

    def draw(*shape: int) -> Tensor:
        return torch.randn(shape, generator=generator).to(device, dtype)

    batch = _build_batch()
    layer = replace(
        call.layer,
        scale=call.head_size**-0.5,
        window=call.layer.window and WINDOW,
        softcap=call.layer.softcap and TRIAL_SOFTCAP,
        sinks_H=None if call.layer.sinks_H is None else draw(call.n_heads),
        layer=0,
    )
    query = draw(batch.n_unique_tokens, call.n_heads, call.head_size).transpose(0, 1)
    states = draw(batch.n_cached + batch.n_unique_tokens, 2 * call.n_key_heads, call.head_size)
    key, value = states.transpose(0, 1).chunk(2)
    expected = blockwise.prepare(batch, device)(query.float(), key.float(), value.float(), layer)
    if name == "tree":  # The first rows of `states` have the layout of a pool.
        read = np.arange(batch.n_cached)
        slots = tree.CacheSlots(read, read[:0], np.array([states.data_ptr()]))
        own = (x[:, batch.n_cached :] for x in (key, value))
        actual = tree.prepare(batch, device, slots)(query, next(own), next(own), layer)
    else:
        actual = load_backend(name, device, dtype)(batch, device)(query, key, value, layer)
    return measure_relative_error(actual.flatten(1), expected.flatten(1)) <= TOLERANCE


def _build_batch() -> Batch:
    """Return responses to a partly cached prompt, and an unrelated chat."""
    prompt = np.zeros(PROMPT_TOKENS, np.int32)
    chats = [np.concatenate([prompt, np.full(n, n, np.int32)]) for n in RESPONSE_TOKENS]
    chats.append(np.ones(RESPONSE_TOKENS[-1], np.int32))
    return pack([*map(Encoding, chats)], cached=[CACHED_TOKENS, CACHED_TOKENS, 0])
