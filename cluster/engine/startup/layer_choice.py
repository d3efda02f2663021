"""The choice of the code that runs a decoder's layers: the fastest that passes its self-check."""

from __future__ import annotations

from cluster.engine.device.out_of_memory import NO_MEMORY_TO_CHECK
from cluster.engine.forward.llama_layers import (
    has_merged_weights,
    is_llama_like,
    list_kernel_choices,
    merge_weights,
)
from cluster.engine.forward.module_kernels import (
    ModuleKernels,
    group_by_kind,
    list_supported_modules,
)
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.rotary import list_rotating_modules
from cluster.engine.kernels import load_module_ops
from cluster.engine.startup import self_checks
from cluster.engine.startup.record import Startup
from cluster.engine.weights import lora
from cluster.engine.weights.fp8 import find_fp8_layers


def select_layers(forward: PackedForward, startup: Startup) -> PackedForward:
    """Add the fused layers, or else kernels for the norms and MLPs, if the model allows it."""
    model = forward.model
    module = model.module
    choices = list_kernel_choices(module)
    has_modules = list_supported_modules(module, model.device, model.dtype)
    reason = lora.find_unsupported_feature(module) if is_llama_like(module) or has_modules else None
    if choices and model.shares_base and not has_merged_weights(module):
        reason = "the adapter's base model does not use the fused layers"
    if reason is None and choices:
        return fuse_layers(forward, startup, choices)
    if reason is None:
        return _add_rotary_kernel(_add_kernels(forward, startup), startup)
    if not find_fp8_layers(module):
        startup.record_fallback(f"Using Transformers' layers, which are slower: {reason}")
    return forward


def fuse_layers(forward: PackedForward, startup: Startup, choices: list[str]) -> PackedForward:
    """Return `forward` with the first of the kernels `choices` that passes, or without fusing."""
    module = forward.model.module
    forward = forward.vary(fused_kernels=None)
    for kernels in choices:
        try:
            # The check runs up to the first adapted layer, and would copy unmerged weights.
            if forward.model.device.type == "cuda" and lora.has_adapter(module):
                merge_weights(module)
            reason = startup.check(self_checks.check_fused_layers, forward, kernels)
            if not reason:
                return forward.vary(fused_kernels=kernels)
        except Exception as error:  # Compilers and drivers raise many types.
            reason = self_checks.explain_error(error)
        if reason == NO_MEMORY_TO_CHECK:
            startup.record_fallback(f"The fused layers are not used: {reason}")
            break
        startup.record_fallback(f"The fused layers with {kernels} kernels are not used: {reason}")
    return forward


def _add_kernels(forward: PackedForward, startup: Startup) -> PackedForward:
    """Give our kernels each kind of norm and MLP for which they pass the self-check."""
    device = forward.model.device
    dtype = forward.model.dtype
    kinds = group_by_kind(list_supported_modules(forward.model.module, device, dtype))
    if not kinds:
        return forward
    passed = set()
    try:
        name, _ = load_module_ops(device, dtype)
        for kind, part, widths in kinds:
            reason = startup.check(self_checks.check_module_kernel, part, widths, device, dtype)
            if reason:
                startup.record_fallback(f"The {name} kernel of {kind[0]} is not used: {reason}")
            else:
                passed.add(kind)
    except Exception as error:  # Compilers and drivers raise many types.
        reason = self_checks.explain_error(error)
        startup.record_fallback(f"The kernels for norms and MLPs are not used: {reason}")
        return forward
    if not passed:
        return forward
    return forward.vary(module_kernels=ModuleKernels(name, frozenset(passed)))


def _add_rotary_kernel(forward: PackedForward, startup: Startup) -> PackedForward:
    kernels = forward.plan.module_kernels
    if not kernels or kernels.name != "triton" or not list_rotating_modules(forward.model.module):
        return forward
    if reason := startup.check(self_checks.check_rotary_kernel, forward, startup.max_tokens):
        startup.record_fallback(f"The rotary kernel is not used: {reason}")
        return forward
    return forward.vary(has_rotary_kernel=True)
