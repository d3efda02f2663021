"""CUDA graphs self-check: a replay must be bitwise equal to a plain forward pass.

A trial batch that reads the prefix cache runs through the graph of each size.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from cluster.engine.batch.packing import pack
from cluster.engine.batch.padding import pad_rows
from cluster.engine.forward.graphs import GraphShape
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.prefix_cache import Layout, PrefixCache, count_bytes_per_token
from cluster.engine.startup.self_checks.trials import (
    MIN_SHARED_TOKENS,
    are_equal,
    build_trial_chats,
)
from cluster.types import Encoding

CACHE_TOKENS = 128


def run_trials(
    forward: PackedForward, sizes: Sequence[int], layout: Layout, max_tokens: int
) -> dict[int, list[Tensor]]:
    """Return the outputs of a trial batch of each of `sizes`.

    Args:
        layout: The layout of the model's prefix cache. It is empty if there is no cache.
    """
    chats = build_trial_chats(forward.model.module.config, max_tokens)
    shapes = (GraphShape.of(size, forward.plan.row_sizes) for size in sizes)
    return {shape.n_rows: _run_trial(forward, shape, chats, layout) for shape in shapes}


def check_graphs(
    forward: PackedForward, plain: Mapping[int, list[Tensor]], layout: Layout, max_tokens: int
) -> str | None:
    """Return which graph of `forward` differs from `plain`, its `run_trials` without graphs."""
    for size, outputs in run_trials(forward, list(plain), layout, max_tokens).items():
        if not are_equal(outputs, plain[size]):
            return f"the graph for {size} tokens differs from a plain forward pass"
    return None


@torch.inference_mode()
def _run_trial(
    forward: PackedForward, shape: GraphShape, chats: list[Encoding], layout: Layout
) -> list[Tensor]:
    """Store a prompt, and return the outputs of a batch of `shape` that reads it.

    The batch fills all outputs, so that a plain pass multiplies matrices of the same shapes.
    """
    cache = PrefixCache(CACHE_TOKENS * count_bytes_per_token(layout), layout)
    cache.allocate(fill=torch.nan)
    outputs = []
    for part in (chats[:1], chats[1:]) if layout else (chats,):
        cached = [cache.match(chat.input_ids[:-1]) for chat in part]
        batch = pack(part, min_shared_tokens=MIN_SHARED_TOKENS, cached=cached)
        n_own = min(batch.n_unique_tokens, shape.n_outputs // 2)
        own = np.linspace(0, batch.n_unique_tokens - 1, n_own)
        padding = np.arange(shape.n_rows - shape.n_outputs + n_own, shape.n_rows)
        rows = np.concatenate([own.astype(np.int64), padding])
        with cache.use(batch, part) as access:
            full = replace(pad_rows(batch, (shape.n_rows,)), last_token_N=rows)
            hidden_RD = forward.compute_pooled(full, access)
            outputs.append(hidden_RD.cpu())
            if forward.model.custom_head is not None:
                continue
            if forward.graphs:
                outputs.append(forward.compute_rewards(full, access).cpu())
            else:
                outputs.append(forward.apply_head(hidden_RD).cpu())
    return outputs
