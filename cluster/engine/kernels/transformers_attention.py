"""Selection of a Transformers attention implementation that computes a model as it was published.

A model's published arithmetic is its `eager` attention. The default, `sdpa`, is faster but may
ignore a part of the config: before Transformers 5.21, it drops Gemma 2's soft-capping. Where it
does, `eager_blocks` replaces it, which runs the model's own `eager` function on a block of queries
at a time and so never holds a whole score matrix.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint
from transformers import AttentionInterface, AttentionMaskInterface

EAGER_BLOCKS = "eager_blocks"
BLOCK_QUERIES = 512
SOFT_CAPPED_TYPES = ("gemma2", "vaultgemma", "t5gemma")
"""The models with soft-capped attention for which a Transformers version defaults to `sdpa`."""


@contextmanager
def disable_cudnn_attention() -> Iterator[None]:
    """Keep SDPA from selecting cuDNN within the block, as it would on Hopper and Blackwell GPUs.

    FlashAttention does not need cuDNN, so a broken installation of it must not fail a check.
    """
    backend: Any = torch.backends.cuda
    before = backend.cudnn_sdp_enabled()
    backend.enable_cudnn_sdp(False)
    try:
        yield
    finally:
        backend.enable_cudnn_sdp(before)


def set_attention(module: Any, name: str) -> None:
    """Select the attention implementation for text. An audio or vision tower may not support it."""
    text_config = getattr(module.config, "text_config", None)
    configs = [module.config] if text_config is None else [module.config, text_config]
    if any(config._attn_implementation != name for config in configs):  # Each pass calls this.
        names = name if text_config is None else {"": name, "text_config": name}
        module.set_attn_implementation(names)


def has_softcap(config: Any) -> bool:
    """Return whether the model soft-caps its attention scores, which `sdpa` cannot do."""
    cap = getattr(config.get_text_config(), "attn_logit_softcapping", None)
    return config.model_type in SOFT_CAPPED_TYPES and cap is not None


def replace_sdpa_if_capped(config: Any, name: str) -> str:
    """Return the implementation `name`, or `eager_blocks` if it would drop the model's cap."""
    return EAGER_BLOCKS if name == "sdpa" and has_softcap(config) else name


def keep_softcap(module: Any) -> None:
    """Make a loaded Transformers model apply its soft-capping, if it would otherwise drop it."""
    if replace_sdpa_if_capped(module.config, module.config._attn_implementation) == EAGER_BLOCKS:
        set_attention(module, EAGER_BLOCKS)


def select_exact_attention(config: Any, default: str) -> str:
    """Return the implementation that short float32 test inputs are compared with.

    It is `eager`, except where that is the one that misreads the config: older versions add
    Falcon's ALiBi twice, and Gemma's mask ignores `use_bidirectional_attention`.
    """
    text = config.get_text_config()
    is_misread = any(getattr(text, key, None) for key in ("alibi", "use_bidirectional_attention"))
    return default if is_misread else "eager"


def _run_eager_in_blocks(
    module: torch.nn.Module,
    query: Tensor,
    key: Tensor,
    value: Tensor,
    attention_mask: Tensor | None,
    **kwargs: Any,
) -> tuple[Tensor, None]:
    """Run attention for a Transformers layer: query [B, H, T, D] -> output [B, T, H, D]."""
    eager = sys.modules[type(module).__module__].eager_attention_forward

    def attend(rows: slice) -> Tensor:
        mask = attention_mask
        if mask is not None and mask.shape[-2] > 1:
            mask = mask[..., rows, :]
        output: Tensor = eager(module, query[:, :, rows], key, value, mask, **kwargs)[0]
        return output

    # Without a checkpoint, autograd would keep the scores of every block.
    run = partial(checkpoint, attend, use_reentrant=False) if torch.is_grad_enabled() else attend
    starts = range(0, query.shape[2], BLOCK_QUERIES)
    return torch.cat([run(slice(at, at + BLOCK_QUERIES)) for at in starts], 1), None


AttentionInterface.register(EAGER_BLOCKS, _run_eager_in_blocks)
AttentionMaskInterface.register(EAGER_BLOCKS, AttentionMaskInterface()["eager"])  # type: ignore[no-untyped-call]
