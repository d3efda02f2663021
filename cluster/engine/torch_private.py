"""Private functions of torch that have no public equivalent in torch 2.11."""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any

import torch

from cluster.errors import ModelRefused


def require_private(name: str, purpose: str) -> Callable[..., Any]:
    """Return `torch.<name>`, or raise ModelRefused if this version of torch lacks it."""
    try:
        function: Callable[..., Any] = attrgetter(name)(torch)
    except AttributeError:
        raise ModelRefused(
            f"cannot {purpose}, because torch {torch.__version__} has no torch.{name}; upgrade "
            "reward-cluster, or run `pip install torch==2.13.0`"
        ) from None
    return function


def onednn_supports(kind: str) -> bool:
    """Return whether oneDNN multiplies matrices of `bf16` or `fp16` on this CPU."""
    return bool(require_private(f"ops.mkldnn._is_mkldnn_{kind}_supported", "select a matmul")())
