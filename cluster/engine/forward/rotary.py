"""The rotary kernel of the fused layers, for Transformers' own attention modules on a GPU.

Transformers applies rotary embeddings with a function of the model's file, in about ten kernels.
Replacing that function would affect every such model in the process, such as a policy. So a pass
runs a copy of the module's `forward`, in which only that name is bound to the kernel.

Shape legend: T tokens, H heads, S head size, W the rotated part of a head.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from types import FunctionType
from typing import Any

from torch import Tensor

from cluster.checkpoint.formats import get_text_model
from cluster.engine.kernels import gpu

FUNCTION = "apply_rotary_pos_emb"
ROTATES_PAIRS = {
    "Gemma2Attention": True,
    "Gemma3Attention": True,
    "Gemma4TextAttention": False,
    "Gemma4UnifiedTextAttention": False,
    "MixtralAttention": True,
    "Qwen2MoeAttention": True,
    "Qwen3MoeAttention": True,
    "Qwen3NextAttention": True,
    "Qwen3_5Attention": True,
    "Qwen3_5MoeAttention": True,
}
"""By class, whether its function takes the queries and the keys together."""

Rotation = Callable[..., Any]


def list_rotating_modules(module: Any) -> list[Any]:
    """Return the attention modules of the text layers whose rotary embeddings the kernel knows."""
    return [
        part
        for part in get_text_model(module).modules()
        if type(part).__name__ in ROTATES_PAIRS
        and type(part).__module__.startswith("transformers.models.")
    ]


def build_rotary_forwards(
    module: Any, wrap: Callable[[Rotation, Rotation], Rotation] = lambda ours, _: ours
) -> dict[Any, Callable[..., Any]]:
    """Return a `forward` that uses the kernel for each of `list_rotating_modules`.

    Args:
        wrap: Gets our function and Transformers', and returns the one to call. It is for checks.
    """
    parts = list_rotating_modules(module)
    forwards = {kind: _rebind(kind, wrap) for kind in set(map(type, parts))}
    return {part: partial(forwards[type(part)], part) for part in parts}


def _rebind(kind: Any, wrap: Callable[[Rotation, Rotation], Rotation]) -> Callable[..., Any]:
    own = inspect.unwrap(kind.forward)
    ours = _rotate_pair if ROTATES_PAIRS[kind.__name__] else _rotate
    names = own.__globals__ | {FUNCTION: wrap(ours, own.__globals__[FUNCTION])}
    return FunctionType(own.__code__, names, own.__name__, own.__defaults__, own.__closure__)


def _rotate_pair(query: Tensor, key: Tensor, cos: Tensor, sin: Tensor) -> tuple[Tensor, Tensor]:
    return _rotate(query, cos, sin), _rotate(key, cos, sin)


def _rotate(x: Tensor, cos: Tensor, sin: Tensor, unsqueeze_dim: int = 1) -> Tensor:
    """Rotate `x`, in place if it lies in memory as [T, H, S]. Its heads are in `unsqueeze_dim`."""
    x_1THS = x.transpose(unsqueeze_dim, 2).contiguous()
    gpu.rotate_heads(x_1THS[0], cos[0].contiguous(), sin[0].contiguous())
    return x_1THS.transpose(unsqueeze_dim, 2)
