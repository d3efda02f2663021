"""CUDA graph capture and its self-check: a replay must be bitwise equal to a plain forward pass.

A trial batch that reads the prefix cache runs through the graph of each size. If a result differs,
or the model cannot be captured, the engine runs without graphs and logs one warning.
"""

from __future__ import annotations

import gc
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import torch
from torch import Tensor

from cluster.engine.batch.packing import pack
from cluster.engine.batch.padding import pad_rows
from cluster.engine.device.out_of_memory import is_out_of_memory
from cluster.engine.forward.capture import Recorder
from cluster.engine.forward.graphs import GraphShape
from cluster.engine.forward.model import PackedRewardModel
from cluster.engine.forward.prefix_cache import Layout, PrefixCache, count_bytes_per_token
from cluster.engine.invariance import has_experts
from cluster.engine.startup.self_checks.trials import (
    MIN_SHARED_TOKENS,
    are_equal,
    build_trial_chats,
    summarize_error,
)
from cluster.errors import ModelRefused
from cluster.types import Encoding

SMALLEST_SIZE = 128
SIZE_STEP = 256
"""Sizes grow by this many rows, or by at most a quarter if that is more."""
CACHE_TOKENS = 128


def list_graph_sizes(model: PackedRewardModel, max_rows: int) -> tuple[int, ...]:
    """Return the padded batch sizes, up to `max_rows` tokens, to capture CUDA graphs for.

    The launches of a scan and of a mixture of experts depend on the batch, so they get none. Nor
    does a tensor-parallel model, whose ranks would have to capture together.
    """
    is_packed = model.forward_path == "packed" and model.attention == "tree"
    if not is_packed or model.scan or model.n_devices > 1 or has_experts(model.module):
        return ()
    sizes = [SMALLEST_SIZE, SIZE_STEP]
    while sizes[-1] < max_rows:
        sizes.append(sizes[-1] + max(SIZE_STEP, 1 << (sizes[-1].bit_length() - 3)))
    allowed = model.row_sizes or sizes
    return tuple(size for size in sizes if size <= max_rows and size in allowed)


@torch.inference_mode()
def capture_graphs(
    model: PackedRewardModel,
    sizes: Sequence[int],
    recorder: Recorder,
    layout: Layout,
    max_tokens: int,
    is_proven: bool = False,
) -> None:
    """Give `model` a CUDA graph for each token count in `sizes`, or none if one fails.

    Args:
        layout: The layout of the model's prefix cache. It is empty if there is no cache.
        is_proven: Whether these sizes have passed before. Only the smallest is then compared.
    """
    shapes = [GraphShape.of(size, model.row_sizes) for size in sizes]
    chats = build_trial_chats(model.module.config, max_tokens)
    checked = shapes[:1] if is_proven else shapes
    model.graphs = None
    try:
        # This also compiles and loads the kernels, which must not happen during a capture.
        expected = [_run_trial(model, shape, chats, layout) for shape in checked]
        if model.device.type == "cuda":
            gc.collect()  # Freeing a dead graph would end a capture.
            torch.cuda.empty_cache()  # During a capture, torch cannot release its cached memory.
        model.capture_graphs(shapes, recorder)
        for shape, outputs in zip(checked, expected, strict=True):
            if not are_equal(_run_trial(model, shape, chats, layout), outputs):
                raise ModelRefused(
                    f"the graph for {shape.n_rows} tokens differs from a plain forward pass"
                )
    except Exception as error:
        model.graphs = None
        cause = "too little memory was free" if is_out_of_memory(error) else summarize_error(error)
        model.record_fallback(f"Running without CUDA graphs: {cause}")


def _run_trial(
    model: PackedRewardModel, shape: GraphShape, chats: list[Encoding], layout: Layout
) -> list[Tensor]:
    """Store a prompt, and return the outputs of a batch of `shape` that reads it.

    The batch fills all outputs, so that a plain pass multiplies matrices of the same shapes.
    """
    cache = PrefixCache(CACHE_TOKENS * count_bytes_per_token(layout), layout)
    cache.allocate(fill=torch.nan)
    outputs = []
    for part in (chats[:1], chats[1:]) if layout else (chats,):
        cached = [cache.match(chat.input_ids[:-1]) for chat in part]
        batch = pack(part, model.numerics, MIN_SHARED_TOKENS, cached)
        n_own = min(batch.n_unique_tokens, shape.n_outputs // 2)
        own = np.linspace(0, batch.n_unique_tokens - 1, n_own)
        padding = np.arange(shape.n_rows - shape.n_outputs + n_own, shape.n_rows)
        rows = np.concatenate([own.astype(np.int64), padding])
        with cache.use(batch, part) as forward:
            full = replace(pad_rows(batch, (shape.n_rows,)), last_token_N=rows)
            hidden_RD = model.compute_pooled(full, forward)
            outputs.append(hidden_RD.cpu())
            if model.custom_head is None:
                rewards_R = model(full, forward) if model.graphs else model.apply_head(hidden_RD)
                outputs.append(rewards_R.cpu())
    return outputs
