"""The GPU memory of a forward pass, estimated from a model's config."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch

from cluster.checkpoint import resolve_load_dtype
from cluster.checkpoint.formats import has_delta_layers, is_gemma4, list_layer_sizes
from cluster.checkpoint.model_files import find_base_model, has_bundled_adapter
from cluster.config import EngineConfig
from cluster.engine.device.selection import compute_dtype
from cluster.engine.invariance.probing import GPU_ANCHOR_ROWS
from cluster.engine.kernels.attention import GPU_KERNELS, blockwise, resolve_backend, varlen

FRAGMENTATION = 1.25
"""The memory that a forward pass needs to have free, relative to its peak."""
DEFAULT_GRAPH_ROWS = 2048
GRAPH_WORK = 280e9
"""By default, a graph's tokens times a layer's weights are at most this. By an estimate, that takes
an H200 as long as a slow host takes to launch a layer, so a larger graph would only add padding."""
GRAPH_BASE_BYTES = 96 * 2**20
"""The memory of CUDA graphs beside activations: their inputs, and cuBLAS's workspaces."""
PER_LAYER_COPIES = 6
"""The peak while Gemma 4 normalizes its per-layer inputs in float32, relative to their size."""
SCAN_COPIES = 16
"""The float32 tensors of its values' size that Transformers' scan needs room for."""


@dataclass(frozen=True, slots=True)
class _Widths:
    """The values per token of the hidden states, an MLP, the queries and the keys."""

    hidden: int
    inner: int
    queries: int
    keys: int

    @classmethod
    def read(cls, text: Any) -> _Widths:
        hidden = text.hidden_size
        n_heads = getattr(text, "num_attention_heads", None) or 1
        head_size = max(list_layer_sizes(text, "head_dim"), default=hidden // n_heads)
        n_kv = max(list_layer_sizes(text, "num_key_value_heads"), default=n_heads)
        inner = max(list_layer_sizes(text, "intermediate_size"), default=4 * hidden)
        if getattr(text, "use_double_wide_mlp", False):
            inner *= 2
        return cls(hidden, inner, head_size * n_heads, head_size * n_kv)


def estimate_activation_bytes(config: EngineConfig, text_config: Any, n_tokens: int) -> int:
    """Return the peak of a forward pass whose steps each process all tokens at once."""
    widths = _Widths.read(text_config)
    itemsize = get_itemsize(config)
    mlp = (5 if has_adapters(config) else 3) * widths.inner
    if n_routes := _count_routes(text_config):
        inner = getattr(text_config, "moe_intermediate_size", None) or widths.inner
        mlp = max(mlp, n_routes * (4 * inner + 2 * widths.hidden))
    attention = 10 * widths.queries
    if getattr(text_config, "attn_logit_softcapping", None):  # Four float32 copies of the scores.
        attention += 16 * text_config.num_attention_heads * blockwise.GPU_BLOCK // itemsize
    n_values = max(mlp, attention) // config.tensor_parallel + 8 * widths.hidden
    n_values += _count_per_layer_inputs(text_config)
    if config.numerics == "reference" and getattr(text_config, "sliding_window", None):
        n_values += 2 * min(n_tokens, config.max_tokens or n_tokens)  # Transformers' mask
    return n_tokens * itemsize * n_values


def _count_routes(text: Any) -> int:
    """Return the number of experts that each token is sent to."""
    if getattr(text, "enable_moe_block", False):
        return int(text.top_k_experts)
    return getattr(text, "num_experts_per_tok", None) or 0


def _count_per_layer_inputs(text: Any) -> int:
    """Return the values per token of Gemma 4's per-layer inputs."""
    if not is_gemma4(text):
        return 0
    size = getattr(text, "hidden_size_per_layer_input", None) or 0
    return int(PER_LAYER_COPIES * text.num_hidden_layers * size)


def _count_scan_bytes(config: EngineConfig, text: Any) -> int:
    """Return the bytes per token of Transformers' scan. The packed scans work in small pieces."""
    if config.numerics != "reference" or not has_delta_layers(text):
        return 0
    head_size = max(text.linear_key_head_dim, text.linear_value_head_dim)
    return int(SCAN_COPIES * text.linear_num_value_heads * head_size * 4)


def estimate_chat_bytes(config: EngineConfig, text: Any, n_tokens: int, is_fused: bool) -> int:
    """Return the free memory that one chat needs. The fused layers run a long one in pieces."""
    widths = _Widths.read(text)
    scale = FRAGMENTATION * get_itemsize(config)
    if is_fused and n_tokens > config.token_budget:
        piece = estimate_activation_bytes(config, text, config.token_budget)
        mlp = scale * n_tokens * (2 * widths.hidden + widths.queries) + piece
    else:
        mlp = FRAGMENTATION * estimate_activation_bytes(config, text, n_tokens)
    attention = scale * _count_attention_values(config, widths, n_tokens) / config.tensor_parallel
    scan = n_tokens * _count_scan_bytes(config, text)
    return int(max(mlp, attention, scan))


def _count_attention_values(config: EngineConfig, widths: _Widths, n_tokens: int) -> int:
    """Return the most values that are alive while a layer attends to one chat."""
    qkv = widths.queries + 2 * widths.keys
    whole = n_tokens * (widths.hidden + qkv + max(widths.queries, widths.hidden))
    if not _uses_gpu_kernel(config):  # Copies of the inputs and the output, and the mask's indices.
        return whole + n_tokens * (qkv + 2 * widths.queries + 8 * blockwise.GPU_BLOCK)
    # `tree` copies nothing, but its fallback must fit too.
    repeated = widths.queries if varlen.is_torch_outdated() else 0
    return whole + 2 * n_tokens * (widths.keys + repeated)


def estimate_probe_bytes(config: EngineConfig, text: Any, is_fused: bool) -> int:
    """Return the peak of the search for batch-invariant matmul sizes."""
    if config.numerics != "invariant":
        return 0
    widths = _Widths.read(text)
    itemsize = get_itemsize(config)
    widest = (2 if is_fused else 1) * widths.inner // config.tensor_parallel
    n_repeated = (config.token_budget // GPU_ANCHOR_ROWS + 1) * GPU_ANCHOR_ROWS
    n_rows = n_repeated + max(GPU_ANCHOR_ROWS, 3 * config.token_budget // 2)
    return n_rows * (widest + widths.hidden) * itemsize


def resolve_graph_rows(config: EngineConfig, text: Any) -> int:
    """Return the most tokens of a batch that runs as a CUDA graph."""
    rows = config.cuda_graph_rows
    if rows is None:
        widths = _Widths.read(text)
        n_weights = widths.hidden * (3 * widths.inner + 2 * (widths.queries + widths.keys))
        rows = min(int(GRAPH_WORK / n_weights), DEFAULT_GRAPH_ROWS)
    return min(rows, config.token_budget)


def estimate_graph_bytes(config: EngineConfig, text: Any) -> int:
    """Return the memory of the CUDA graphs, which share the activations of the largest one."""
    rows = resolve_graph_rows(config, text)
    is_batch_shaped = _count_routes(text) or has_delta_layers(text)
    is_packed = config.numerics != "reference" and _uses_gpu_kernel(config)
    if not rows or not is_packed or is_batch_shaped or config.tensor_parallel > 1:
        return 0
    return GRAPH_BASE_BYTES + int(FRAGMENTATION * estimate_activation_bytes(config, text, rows))


def has_adapters(config: EngineConfig) -> bool:
    return bool(config.adapters or find_base_model(config) or has_bundled_adapter(config))


def get_itemsize(config: EngineConfig) -> int:
    """Return the bytes of one activation on a GPU."""
    return _get_dtype(config).itemsize


def _get_dtype(config: EngineConfig) -> torch.dtype:
    return compute_dtype(resolve_load_dtype(config), torch.device("cuda"))


def _uses_gpu_kernel(config: EngineConfig) -> bool:
    if config.attention == "auto" and not torch.cuda.is_available():  # Assume a recent GPU.
        return get_itemsize(config) == 2
    name = resolve_backend(config.attention, torch.device("cuda"), _get_dtype(config))
    return name in GPU_KERNELS
