"""The choice of an attention backend at load: the fastest one that passes its self-checks."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from cluster.engine.device.out_of_memory import run_if_it_fits
from cluster.engine.forward.model import PackedRewardModel
from cluster.engine.kernels.attention import list_gpu_kernels, resolve_backend, tiled, varlen
from cluster.engine.startup import self_checks
from cluster.engine.startup.self_checks.attention_kernel import AttentionCall


def select_attention(model: PackedRewardModel, max_tokens: int) -> None:
    """Give `model` a backend, or Transformers' forward pass if it cannot be packed."""
    kernels = list_gpu_kernels(model.attention, model.device, model.dtype)
    rejected: dict[str, str] = {}
    # `tiled` checks its kernels and falls back by itself.
    for name in (*kernels, "eager") if kernels else (model.attention,):
        model.attention = name
        reason = self_checks.check_packing(model, max_tokens)
        if not reason and name in kernels:
            reason = _check_kernel(model, max_tokens)
        if not reason:
            record_rejections(model, rejected)
            return
        rejected[name] = reason
    self_checks.stop_packing(model, max_tokens, rejected[model.attention])


def select_for_ranks(
    setting: str, calls: Sequence[AttentionCall], device: torch.device, dtype: torch.dtype
) -> tuple[str, dict[str, str]]:
    """Return the backend for all ranks of a sharded model, and why each faster one is not used."""
    rejected: dict[str, str] = {}
    for name in list_gpu_kernels(setting, device, dtype):
        reason = self_checks.check_attention_kernel(name, calls, device, dtype)
        if not reason:
            return name, rejected
        rejected[name] = reason
    return "eager" if rejected else setting, rejected


def record_rejections(model: PackedRewardModel, rejected: dict[str, str]) -> None:
    for name, reason in rejected.items():
        model.record_fallback(f"The attention backend {name} failed its self-check: {reason}")


def _check_kernel(model: PackedRewardModel, max_tokens: int) -> str | None:
    calls = self_checks.trace_attention(model, max_tokens)
    return self_checks.check_attention_kernel(model.attention, calls, model.device, model.dtype)


def use_varlen_if_invariant(model: PackedRewardModel, max_tokens: int) -> bool:
    """Switch from `tree` to `varlen` if that makes the model batch-invariant. Return whether."""
    if model.attention != "tree" or model.n_devices > 1:
        return False
    model.attention = "varlen"
    is_accurate = not _check_kernel(model, max_tokens)
    if is_accurate and run_if_it_fits(self_checks.is_batch_invariant, model, max_tokens):
        record_rejections(model, {"tree": "it is not batch-invariant on this device"})
        return True
    model.attention = "tree"
    return False


def report_slow_attention(model: PackedRewardModel, max_tokens: int) -> None:
    """Record the layers that `varlen` passes on to `eager`. If those are all, select `eager`."""
    if describe_attention(model) != "varlen":
        return
    calls = self_checks.trace_attention(model, max_tokens)
    with torch.inference_mode():
        found = [varlen.explain_unsupported(call.layer, call.head_size) for call in calls]
    if reasons := list(filter(None, found)):
        model.record_fallback(
            f"{len(reasons)} of {len(calls)} layers use eager attention, which is much slower: "
            f"{reasons[0]}"
        )
    if len(reasons) == len(calls):
        model.attention = "eager"


def describe_attention(model: PackedRewardModel) -> str:
    """Return the name of the attention that `model` runs."""
    if model.numerics == "reference":
        return model.transformers_attention
    name = resolve_backend(model.attention, model.device, model.dtype)
    return "eager" if name == "tiled" and not tiled.is_available(model.dtype) else name
