"""Attention backends for packed batches, in which sequences share their common prefixes.

This package runs in the process that holds the model. It belongs to the engine's layer `kernels`,
and may import the layers below that; see `cluster.engine`.

A backend turns a `Batch` into an `AttentionFn`, which every attention layer of the model calls.
Transformers passes that function down as the keyword argument `segments`, so any decoder that uses
`AttentionInterface` works. A layer's options become a `LayerAttention`; an option that has no field
there is rejected, never ignored.

The inference backends are split-invariant: a token's output depends, bitwise, only on the tokens
before it, and not on where the batch or the prefix cache splits those tokens into segments (the
nodes of the batch's prefix tree). They achieve this by walking through the keys in blocks at fixed
positions.

Shape legend: T tokens of the batch, H query heads, K key/value heads (H = K·G), D head size.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from typing import Any

import torch
from torch import Tensor
from transformers import AttentionInterface

from cluster.config import STORED_ATTENTION
from cluster.engine.batch.packing import Batch
from cluster.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Recurrence:
    """The parameters of a Gated DeltaNet layer between its input and output projections.

    C is the number of channels of its convolution, W that convolution's width, H the number of
    value heads and V their size.
    """

    n_key_heads: int
    key_size: int
    conv_weight_CW: Tensor
    log_rate_H: Tensor
    step_bias_H: Tensor
    norm_weight_V: Tensor
    norm_epsilon: float

    @property
    def n_value_heads(self) -> int:
        return len(self.log_rate_H)

    @property
    def value_size(self) -> int:
        return len(self.norm_weight_V)

    @property
    def n_earlier_tokens(self) -> int:
        """How many tokens before a token the convolution reads."""
        return self.conv_weight_CW.shape[1] - 1


@dataclass(frozen=True, slots=True)
class LayerAttention:
    """The options of one layer's causal attention.

    Attributes:
        scale: The factor applied to the scores q·k.
        window: A token attends to itself and the `window - 1` tokens before it. None means all.
        softcap: If set, scores become softcap * tanh(scores / softcap).
        sinks_H: Attention sinks: one extra score per head in the softmax's denominator.
        layer: The index of the layer.
        recurrence: If set, the call is the scan of a recurrent layer. Its queries are then the
            output gate, its keys the convolution's input, and its values the scan's gates.
    """

    scale: float
    window: int | None = None
    softcap: float | None = None
    sinks_H: Tensor | None = None
    layer: int = 0
    recurrence: Recurrence | None = None

    @property
    def alters_scores(self) -> bool:
        """Whether the layer uses soft-capping or attention sinks."""
        return self.softcap is not None or self.sinks_H is not None


AttentionFn = Callable[[Tensor, Tensor, Tensor, LayerAttention], Tensor]
"""(query_HTD, key_KTD, value_KTD, layer) -> out_THD."""

Backend = Callable[[Batch, torch.device], AttentionFn]
"""A function that takes a batch and its device, and returns the attention for all its layers."""

IMPLEMENTATION = "segments"
"""The name under which the packed attention function is registered with Transformers."""

HALF_DTYPES = (torch.float16, torch.bfloat16)

GPU_KERNELS = ("tree", "varlen")
"""The backends that need a GPU and a 16-bit dtype, fastest first."""

_MODULES = {
    "eager": "blockwise",
    "padded": "padded",
    "tiled": "tiled",
    "tree": "tree",
    "varlen": "varlen",
}


def resolve_backend(name: str, device: torch.device, dtype: torch.dtype) -> str:
    """Return the backend `name`, or for `auto` the fastest one that needs no self-check."""
    if name != "auto":
        return STORED_ATTENTION.get(name, name)
    if device.type != "cuda":
        return "tiled"
    is_supported = dtype in HALF_DTYPES and torch.cuda.get_device_capability(device)[0] >= 8
    return "varlen" if is_supported else "eager"


def list_gpu_kernels(name: str, device: torch.device, dtype: torch.dtype) -> tuple[str, ...]:
    """Return the GPU kernels that start-up tries for the setting `name`, before `eager`."""
    if name in GPU_KERNELS:
        return GPU_KERNELS[GPU_KERNELS.index(name) :]
    return GPU_KERNELS if resolve_backend(name, device, dtype) in GPU_KERNELS else ()


def require_supported_dtype(name: str, dtype: torch.dtype) -> None:
    """Raise ConfigError if the backend `name` cannot compute in `dtype`."""
    if name in GPU_KERNELS and dtype is torch.float32:
        raise ConfigError(
            f"attention {name!r} requires a GPU and half precision, but the compute dtype is "
            "float32; set attention to auto"
        )


def load_backend(name: str, device: torch.device, dtype: torch.dtype = torch.bfloat16) -> Backend:
    """Return the backend called `name`."""
    module = _MODULES[resolve_backend(name, device, dtype)]
    backend: Backend = import_module(f"{__name__}.{module}").prepare
    return backend


def load_training_backend(name: str, device: torch.device, dtype: torch.dtype) -> Backend:
    """Return a backend with gradients: `varlen` if it is requested or supported, else `padded`."""
    has_varlen = "varlen" in (name, resolve_backend("auto", device, dtype))
    return load_backend("varlen" if has_varlen else "padded", device)


_IGNORED_ARGUMENTS = frozenset(
    {"position_ids", "cache_position", "position_embeddings", "use_cache"}
)
"""Keyword arguments that models pass to attention and that do not affect its result."""


def _run_packed_attention(
    module: torch.nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    scaling: float | None = None,
    dropout: float = 0.0,
    *,
    segments: AttentionFn | None = None,
    sliding_window: int | None = None,
    softcap: float | None = None,
    s_aux: Tensor | None = None,
    is_causal: bool | None = None,
    **kwargs: Any,
) -> tuple[Tensor, None]:
    """Run packed attention for a Transformers layer: query [1, H, T, D] -> output [1, T, H, D].

    Raises ConfigError for arguments that a `LayerAttention` cannot express.
    """
    name = type(module).__name__
    if segments is None:
        raise ConfigError(
            f"the model does not pass extra keyword arguments to {name}, which packing requires"
        )
    unsupported = ["a custom attention mask"] if attention_mask is not None else []
    unsupported += ["attention dropout"] if dropout else []
    unsupported += [
        f"the attention argument `{keyword}`"
        for keyword, value in kwargs.items()
        if value is not None
        and keyword not in _IGNORED_ARGUMENTS
        and not keyword.startswith("output_")
    ]
    if unsupported:
        raise ConfigError(
            f"{name} uses {' and '.join(unsupported)}, which packing does not support"
        )
    if not getattr(module, "is_causal", True) or is_causal is False:
        raise ConfigError(f"{name} uses bidirectional attention, which packing does not support")
    layer = LayerAttention(
        scale=query.shape[-1] ** -0.5 if scaling is None else scaling,
        window=sliding_window,
        softcap=softcap,
        sinks_H=s_aux,
        layer=getattr(module, "layer_idx", None) or 0,
    )
    # Under autocast, rotary embeddings leave queries and keys in float32 while values are bf16.
    query = query.to(value.dtype)
    key = key.to(value.dtype)
    size = value.shape[-1]
    # Kernels need one head size, but latent attention (DeepSeek) has smaller values than keys.
    if size < key.shape[-1]:  # Padding by zero would still copy.
        value = torch.nn.functional.pad(value, (0, key.shape[-1] - size))
    out = segments(query[0], key[0], value[0], layer)
    return out[..., :size].unsqueeze(0), None


AttentionInterface.register(IMPLEMENTATION, _run_packed_attention)
