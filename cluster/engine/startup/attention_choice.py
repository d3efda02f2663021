"""The choice of an attention backend at load: the fastest one that passes its self-checks."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from cluster.engine.forward.packed import PackedForward
from cluster.engine.kernels.attention import list_gpu_kernels, resolve_backend, tiled, varlen
from cluster.engine.startup import self_checks
from cluster.engine.startup.record import Startup
from cluster.engine.startup.self_checks.attention_kernel import AttentionCall


def name_attention(setting: str, device: torch.device, dtype: torch.dtype) -> str:
    """Return the backend that runs for `setting`, unless a self-check selects another."""
    name = resolve_backend(setting, device, dtype)
    return "eager" if name == "tiled" and not tiled.is_available(dtype) else name


def select_attention(forward: PackedForward, startup: Startup, setting: str) -> PackedForward | str:
    """Return `forward` with the best backend for `setting`, or why the model cannot be packed."""
    kernels = list_gpu_kernels(setting, forward.model.device, forward.model.dtype)
    rejected: dict[str, str] = {}
    # `tiled` checks its kernels and falls back by itself.
    for name in (*kernels, "eager") if kernels else (forward.plan.attention,):
        candidate = forward.vary(attention=name)
        reason = startup.check(self_checks.check_packing, candidate, startup.max_tokens)
        if not reason and name in kernels:
            reason = _check_kernel(candidate, startup)
        if not reason:
            _record_rejections(rejected, startup)
            return candidate
        rejected[name] = reason
    return rejected[name]


def select_for_ranks(
    setting: str,
    calls: Sequence[AttentionCall],
    device: torch.device,
    dtype: torch.dtype,
    startup: Startup,
) -> str:
    """Return the backend for all ranks of a sharded model, whose layers make `calls`."""
    kernels = list_gpu_kernels(setting, device, dtype)
    for name in kernels:
        reason = startup.check(self_checks.check_attention_kernel, name, calls, device, dtype)
        if not reason:
            return name
        _record_rejections({name: reason}, startup)
    return "eager" if kernels else name_attention(setting, device, dtype)


def _record_rejections(rejected: dict[str, str], startup: Startup) -> None:
    for name, reason in rejected.items():
        startup.record_fallback(f"The attention backend {name} failed its self-check: {reason}")


def _check_kernel(forward: PackedForward, startup: Startup) -> str | None:
    model = forward.model
    name = forward.plan.attention
    calls = self_checks.trace_attention(forward, startup.max_tokens)
    return startup.check(self_checks.check_attention_kernel, name, calls, model.device, model.dtype)


def try_varlen_for_invariance(forward: PackedForward, startup: Startup) -> PackedForward | None:
    """Return `forward` with `varlen` in place of `tree`, if that makes it batch-invariant."""
    if forward.plan.attention != "tree" or forward.model.n_devices > 1:
        return None
    candidate = forward.vary(attention="varlen")
    if _check_kernel(candidate, startup):
        return None
    if startup.check(self_checks.check_batch_invariance, candidate, startup.max_tokens):
        return None
    _record_rejections({"tree": "it is not batch-invariant on this device"}, startup)
    return candidate


def report_slow_attention(forward: PackedForward, startup: Startup) -> PackedForward:
    """Record the layers that `varlen` passes on to `eager`. If those are all, select `eager`."""
    if forward.plan.attention != "varlen":
        return forward
    calls = self_checks.trace_attention(forward, startup.max_tokens)
    with torch.inference_mode():
        found = [varlen.explain_unsupported(call.layer, call.head_size) for call in calls]
    if reasons := list(filter(None, found)):
        startup.record_fallback(
            f"{len(reasons)} of {len(calls)} layers use eager attention, which is much slower: "
            f"{reasons[0]}"
        )
    return forward.vary(attention="eager") if len(reasons) == len(calls) else forward
