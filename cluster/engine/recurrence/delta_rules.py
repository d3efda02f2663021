"""The chunked gated delta rule, from Transformers' torch code or from fla's Triton kernels."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import cache
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor

from cluster.engine.attention import upload
from cluster.engine.packing import IntArray

DeltaRule = Callable[
    [Tensor, Tensor, Tensor, Tensor, Tensor, Tensor, IntArray], tuple[Tensor, Tensor]
]
"""(query, key, value, log_decay, strength, initial_states, bounds) -> (output, final_states).

The first five have one row for each token. `bounds` divides those rows into pieces, each of which
has an initial and a final state.
"""
TORCH_RULE = "torch_chunk_gated_delta_rule"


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
    with _pin_configurations():
        output, final = rule(
            *(x[None] for x in (query, key, value, log_decay, strength)),
            initial_state=initial,
            output_final_state=True,
            use_qk_l2norm_in_kernel=True,
            cu_seqlens=upload(bounds, query.device),
            cu_seqlens_cpu=torch.from_numpy(bounds),
        )
    return output[0], final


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
