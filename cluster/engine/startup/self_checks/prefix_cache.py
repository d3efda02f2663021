"""Prefix cache self-check: a cache hit must give the same hidden states as a miss.

A model may share keys between layers, or have layers that bypass the packed attention. A response
may then need more than its prompt's cached keys and values. So one response runs with its prompt
computed, and again with its prompt cached. If the two differ, the cache is disabled.

The cache only copies keys and values, so those are compared bitwise with any `numerics`. Rewards
are not compared, because the head's rounding could hide a difference.

Shape legend: R response tokens, D hidden size.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from cluster.engine.batch.packing import pack
from cluster.engine.device.out_of_memory import NO_MEMORY_TO_CHECK, is_out_of_memory, run_if_it_fits
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.prefix_cache import Layout, PrefixCache, count_bytes_per_token
from cluster.engine.kernels.attention import AttentionFn, LayerAttention
from cluster.engine.startup.self_checks.reduced_model import count_trial_layers, limit_layers
from cluster.engine.startup.self_checks.trials import (
    are_equal,
    differ_beyond_rounding,
    summarize_error,
)
from cluster.engine.weights.fp8 import disable_input_rounding
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.types import Encoding

PROMPT_TOKENS = 64
LONGEST_WINDOW = 1024
"""The self-check lengthens its prompt by the model's sliding attention window, but by at most this
many tokens."""
RESPONSE_TOKENS = 8


def check_prefix_cache(forward: PackedForward, layout: Layout, max_tokens: int) -> str | None:
    """Return why `forward` cannot use a prefix cache with `layout`, or None if it can."""
    model = forward.model
    try:
        with (
            nullcontext() if forward.plan.is_invariant else disable_input_rounding(model.module),
            limit_layers(model.module) if _can_check_on_two_layers(model) else nullcontext(),
        ):
            reason = run_if_it_fits(_describe_difference, forward, layout, max_tokens)
            if reason is None:  # Another process may have held the memory for a moment.
                reason = _describe_difference(forward, layout, max_tokens)
    except Exception as error:  # Compilers and drivers raise many types.
        if is_out_of_memory(error):
            return NO_MEMORY_TO_CHECK
        return f"the self-check raised {summarize_error(error)}"
    return reason or None


def _describe_difference(forward: PackedForward, layout: Layout, max_tokens: int) -> str:
    """Return how a hit differs from a miss, or "" if it does not."""
    first, second = _build_responses(forward.model.module.config, max_tokens)
    n_bytes = (first.n_tokens + RESPONSE_TOKENS) * count_bytes_per_token(layout)
    cache = PrefixCache(n_bytes, layout)
    miss_RD, _ = _run(forward, PrefixCache(0), second)
    _, stored = _run(forward, cache, first)
    hit_RD, loaded = _run(forward, cache, second)
    if cache.stats.hit_tokens != second.prompt_len:
        return "a prompt was not found in the cache after it had been stored"
    if not are_equal(loaded, stored):
        return "a cache hit did not return the keys and values that had been stored"
    if forward.plan.is_invariant:
        differs = not torch.equal(hit_RD, miss_RD)
    else:
        differs = differ_beyond_rounding(hit_RD, miss_RD, forward.model.dtype)
    return "a cache hit did not reproduce the hidden states of a cache miss" if differs else ""


def _run(forward: PackedForward, cache: PrefixCache, chat: Encoding) -> tuple[Tensor, list[Tensor]]:
    """Return the response's hidden states, and the prompt's keys and values in each layer.

    Those come from the cache after a hit, and from the layers otherwise.
    """
    n_prompt = chat.prompt_len
    batch = pack([chat], cached=[cache.match(chat.input_ids[:n_prompt])])
    rows_R = batch.find_rows(0, np.arange(n_prompt, chat.n_tokens))
    prompt_states: list[Tensor] = []

    def record(attend: AttentionFn) -> AttentionFn:
        def run(query: Tensor, key: Tensor, value: Tensor, layer: LayerAttention) -> Tensor:
            out = attend(query, key, value, layer)
            if batch.n_cached:
                prompt_states.append(access.read(layer.layer))
            else:
                parts = [states[:, :n_prompt].transpose(0, 1).flatten(1) for states in (key, value)]
                prompt_states.append(torch.cat(parts, 1))
            return out

        return run

    with cache.use(batch, [chat]) as access, torch.inference_mode():
        hidden_RD = forward.compute_pooled(replace(batch, last_token_N=rows_R), access, record)
    return hidden_RD, prompt_states


def _build_responses(config: Any, max_tokens: int) -> tuple[Encoding, Encoding]:
    """Return two random conversations that share a prompt.

    Where length limits allow, the prompt is longer than the model's sliding attention window.
    """
    text = config.get_text_config()
    window = getattr(text, "sliding_window", None) or 0
    length = PROMPT_TOKENS + min(int(window), LONGEST_WINDOW)
    length = max(1, min(length, max_tokens - RESPONSE_TOKENS))
    rng = np.random.default_rng(0)
    prompt = rng.integers(0, text.vocab_size, length, dtype=np.int32)
    responses = rng.integers(0, text.vocab_size, (2, RESPONSE_TOKENS), dtype=np.int32)
    first, second = (Encoding(np.concatenate([prompt, row]), length) for row in responses)
    return first, second


def _can_check_on_two_layers(model: LoadedModel) -> bool:
    """Return whether the self-check can save time by running only two layers.

    This holds on a CPU if the first two layers include every layer type of the model, and no layer
    reuses another layer's keys and values.
    """
    shares_keys = getattr(model.module.config.get_text_config(), "num_kv_shared_layers", 0)
    return model.device.type == "cpu" and not shares_keys and count_trial_layers(model.module) == 2
