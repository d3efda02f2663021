"""The chunked gated delta rule, from Transformers' torch code or from fla's Triton kernels."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import numpy as np
import torch
from torch import Tensor

from cluster.engine.batch.packing import IntArray
from cluster.engine.device.environment import set_variable
from cluster.engine.device.kernel_cache import ensure_triton_cache
from cluster.engine.device.transfers import upload
from cluster.errors import install_hint

DeltaRule = Callable[
    [Tensor, Tensor, Tensor, Tensor, Tensor, Tensor, IntArray], tuple[Tensor, Tensor]
]
"""(query, key, value, log_decay, strength, initial_states, bounds) -> (output, final_states).

The first five have one row for each token. `bounds` divides those rows into pieces, each of which
has an initial and a final state.
"""
TORCH_RULE = "torch_chunk_gated_delta_rule"
CHUNK_TOKENS = 64
MIN_FLA_VERSION = (0, 6, 2)
"""In older versions, a kernel's first configuration has a race on Blackwell GPUs."""
FLA_BACKEND_VARIABLES = ("FLA_FLASH_QLA", "FLA_INTRACARD_CP")
"""The switches of backends that split a sequence depending on what else is in the call."""


def run_torch_rule(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    log_decay: Tensor,
    strength: Tensor,
    initial: Tensor,
    bounds: IntArray,
) -> tuple[Tensor, Tensor]:
    """Scan one piece with Transformers' torch code, in float32."""
    assert len(bounds) == 2, "Transformers' code cannot keep pieces apart"
    group = value.shape[1] // key.shape[1]
    query, key = (x.float().repeat_interleave(group, 1) for x in (query, key))
    rule = _get_torch_rule(import_module("transformers.models.qwen3_next.modeling_qwen3_next"))
    output, final = rule(
        *(x[None] for x in (query, key, value, log_decay, strength)),
        initial_state=initial,
        output_final_state=True,
        use_qk_l2norm_in_kernel=True,
    )
    return output[0], final


@cache
def _get_torch_rule(modeling: Any) -> Any:
    """Return Transformers' torch function, without the wrappers that prefer other kernels."""
    rule = getattr(modeling, TORCH_RULE)
    if isinstance(rule, torch.nn.Module):  # The package `kernels` has wrapped it once more.
        rule = inspect.getclosurevars(type(rule).forward).nonlocals["func"]
    return inspect.unwrap(rule)


@contextmanager
def use_torch_rule(layers: Sequence[Any]) -> Iterator[None]:
    """Within the block, keep Transformers' own forward pass of `layers` from using fla."""
    with ExitStack() as stack:
        for layer in layers if is_fla_installed() else ():
            modeling = sys.modules[type(layer).__module__]
            rule = _get_torch_rule(modeling)
            stack.enter_context(_replace_attribute(modeling, TORCH_RULE, rule))
            if hasattr(layer, "chunk_gated_delta_rule"):  # Older versions choose for each layer.
                stack.enter_context(_replace_attribute(layer, "chunk_gated_delta_rule", rule))
        yield


def is_fla_installed() -> bool:
    return find_spec("fla") is not None


if is_fla_installed():
    # Transformers imports fla with a model's code. Without a cache, fla then finds no GPU for good.
    ensure_triton_cache()


def require_recent_fla() -> None:
    """Raise ImportError if the installed fla is too old for batch-invariant rewards."""
    version = getattr(import_module("fla"), "__version__", "of an unknown version")
    if tuple(map(int, re.findall(r"\d+", version)[:3])) < MIN_FLA_VERSION:
        raise ImportError(
            f"fla {version} is installed, but reproducible rewards need "
            f"{'.'.join(map(str, MIN_FLA_VERSION))} or newer. Run the service in a separate "
            f"environment, because verl pins an older fla, and there run: {install_hint('fla')}"
        )


def run_fla_rule(
    query: Tensor,
    key: Tensor,
    value: Tensor,
    log_decay: Tensor,
    strength: Tensor,
    initial: Tensor,
    bounds: IntArray,
) -> tuple[Tensor, Tensor]:
    """Scan pieces with fla. It always gets states and bounds, which select its kernels."""
    rule = import_module("fla.ops.gated_delta_rule").chunk_gated_delta_rule
    with _pin_configurations(), _disable_other_backends():
        output, final = rule(
            *(x[None] for x in (query, key, value, log_decay, strength)),
            initial_state=initial,
            output_final_state=True,
            use_qk_l2norm_in_kernel=True,
            cu_seqlens=upload(bounds, query.device),
            cu_seqlens_cpu=torch.from_numpy(bounds),
            # fla's own upload of these would wait for the GPU.
            chunk_indices=upload(_list_chunks(bounds), query.device),
        )
    return output[0], final


def _list_chunks(bounds: IntArray) -> IntArray:
    """Return a row for each chunk: the index of its piece, and its index within that piece."""
    counts = -(-np.diff(bounds) // CHUNK_TOKENS)
    rows = [(piece, chunk) for piece, count in enumerate(counts) for chunk in range(count)]
    return np.array(rows, bounds.dtype)


@contextmanager
def _disable_other_backends() -> Iterator[None]:
    """Keep fla from handing the call to another backend. It reads the variables on each call."""
    with ExitStack() as stack:
        for name in FLA_BACKEND_VARIABLES:
            stack.enter_context(set_variable(name, "0"))
        yield


@contextmanager
def _pin_configurations() -> Iterator[None]:
    """Give each of fla's kernels only its first configuration within the block.

    fla chooses by timing, and configurations round differently, so replicas could disagree.
    """
    with ExitStack() as stack:
        for tuner in _list_autotuners():
            stack.enter_context(_replace_attribute(tuner, "configs", tuner.configs[:1]))
        yield


@cache
def _list_autotuners() -> list[Any]:
    runtime = import_module("triton.runtime")
    names = [name for name in sys.modules if name.startswith(("fla.ops.", "fla.modules."))]
    tuners = {}
    for name in names:
        for kernel in vars(sys.modules[name]).values():
            while isinstance(kernel, runtime.Heuristics):
                kernel = kernel.fn
            is_tuned = isinstance(kernel, runtime.Autotuner)
            if is_tuned and "bwd" not in kernel.base_fn.__name__:
                tuners[id(kernel)] = kernel
    return list(tuners.values())


@contextmanager
def _replace_attribute(owner: Any, name: str, value: Any) -> Iterator[None]:
    before = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, before)
