"""The GPU memory that a model needs in all, estimated from its config and its tensors' shapes.

This is the default limit on a shared GPU. It does not depend on free memory, so a replica that
restarts during training takes what it took before. The load then proves that the limit suffices.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from dataclasses import replace
from typing import Any

import torch

from cluster.config import EngineConfig
from cluster.engine.checkpoint import load_config, resolve_load_dtype
from cluster.engine.device import compute_dtype
from cluster.engine.encoding.encoder import ChatEncoder
from cluster.engine.loading.memory import estimate_weight_bytes, list_loaded_tensors
from cluster.engine.memory_limit import GIB, count_overhead_bytes
from cluster.errors import ModelRefused

DEFAULT_CACHE_BYTES = 3 * GIB // 4
FRAGMENTATION = 1.25
"""The memory that a forward pass needs to have free, relative to its peak."""
SLACK_BYTES = GIB // 4
"""Room for cuBLAS's workspaces, and for the allocator's rounding."""
_LAYER = re.compile(r"\.(\d+)\.")


def estimate_footprint_gib(config: EngineConfig) -> float:
    """Return a limit per GPU that fits the self-checks, a full batch and the longest chat."""
    config = replace(config, device="cuda")
    text, n_ranks = load_config(config).get_text_config(), config.tensor_parallel
    by_layer = Counter[int | None]()
    for name, _, n_values in list_loaded_tensors(config):
        by_layer[int(found[1]) if (found := _LAYER.search(name)) else None] += n_values
    n_embedded = by_layer.pop(None, 0)
    weights = estimate_weight_bytes(config) or 0
    weights += n_embedded * _get_itemsize(config) * (n_ranks - 1) // n_ranks  # not sharded
    cache = checks = float32_layer = 0
    if n_ranks == 1:
        mib = config.prompt_cache_mib
        cache = DEFAULT_CACHE_BYTES if mib is None else mib * 2**20
        # The self-checks copy the first layers to float32, and merge up to half a layer at a time.
        types = list(getattr(text, "layer_types", None) or ())
        n_layers = max([2, *(types.index(each) + 1 for each in types)]) + 0.5
        float32_layer = 4 * max(by_layer.values(), default=0)
        checks = int(4 * n_embedded + n_layers * float32_layer)
    batch = estimate_activation_bytes(config, text, config.token_budget)
    longest = estimate_activation_bytes(config, text, ChatEncoder.load(config).max_tokens)
    # Merged weights land in the blocks of that copy, and leave gaps of about one layer.
    serving = float32_layer + max(batch + cache, FRAGMENTATION * longest)
    total = weights + max(checks, serving) + SLACK_BYTES
    return math.ceil(10 * (total + count_overhead_bytes(config)) / GIB) / 10


def estimate_activation_bytes(config: EngineConfig, text_config: Any, n_tokens: int) -> int:
    """Return the peak of a forward pass, which is in an MLP or in the attention to a long chat."""
    width: int = text_config.hidden_size
    inner = getattr(text_config, "intermediate_size", None)
    inner = inner if isinstance(inner, int) else 4 * width
    head_size = getattr(text_config, "head_dim", None)
    queries: int = head_size * text_config.num_attention_heads if head_size else width
    n_values = max(3 * inner, 10 * queries) // config.tensor_parallel + 8 * width
    return n_tokens * _get_itemsize(config) * n_values


def _get_itemsize(config: EngineConfig) -> int:
    return compute_dtype(resolve_load_dtype(config), torch.device("cuda")).itemsize


def require_weights_fit(config: EngineConfig) -> None:
    """Raise ModelRefused if even the weights exceed `config.max_memory_gib`."""
    needed = (estimate_weight_bytes(config) or 0) + count_overhead_bytes(config)
    if config.max_memory_gib and needed > config.max_memory_gib * GIB:
        raise make_limit_error(config, "its weights")


def make_limit_error(config: EngineConfig, what: str) -> ModelRefused:
    """Return the error for a limit that leaves no room for `what`."""
    limit, estimate = config.max_memory_gib or 0, estimate_footprint_gib(config)
    target = f" to {estimate:g}" if estimate > limit else ""
    return ModelRefused(
        f"a limit of {limit:g} GiB per GPU leaves model {config.model!r} no room for {what}. "
        f"Raise engine.max_memory_gib{target}, or need less: lower max_tokens, token_budget or "
        "prompt_cache_mib, or shard the model with tensor_parallel"
    )
