"""Private functions of torch that have no public equivalent in torch 2.11.

The engine also uses private attributes of torch's objects, which the tests cover: a module's hooks
and `_compiled_call_impl`, the `_timeout` and `_devices` of process groups, and an operator's
`_schema` under `TorchDispatchMode`.
"""

from __future__ import annotations

import shlex
import sys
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
            f"reward-cluster, or run `{shlex.quote(sys.executable)} -m pip install torch==2.14.1`"
        ) from None
    return function


def onednn_supports(kind: str) -> bool:
    """Return whether oneDNN multiplies matrices of `bf16` or `fp16` on this CPU."""
    return bool(require_private(f"ops.mkldnn._is_mkldnn_{kind}_supported", "select a matmul")())


def has_cpp_compiler() -> bool:
    """Return whether Inductor finds a C++ compiler. If torch cannot tell, compiling will."""
    try:
        from torch._inductor.cpp_builder import get_cpp_compiler
        from torch._inductor.exc import InvalidCxxCompiler
    except ImportError:
        return True
    try:
        get_cpp_compiler()
    except InvalidCxxCompiler:
        return False
    return True
