"""The choice of the row counts to which batches are padded, and of what batch invariance allows."""

from __future__ import annotations

import time
from dataclasses import replace

import torch

from cluster.engine.batch.padding import round_up_to_bucket
from cluster.engine.device.out_of_memory import NO_MEMORY_TO_CHECK, run_if_it_fits
from cluster.engine.forward.llama_layers import LlamaLayers
from cluster.engine.forward.packed import PackedForward
from cluster.engine.invariance import (
    GPU_ROW_STEP,
    candidate_sizes,
    find_invariant_sizes,
    find_invariant_sizes_lazily,
    has_experts,
    transpose_weights,
)
from cluster.engine.startup import self_checks
from cluster.engine.startup.attention_choice import try_varlen_for_invariance
from cluster.engine.startup.layer_choice import fuse_layers
from cluster.engine.startup.record import Startup
from cluster.engine.weights import lora
from cluster.engine.weights.loaded_model import LoadedModel

NATIVE_ROW_STEP = 8
"""With the native CPU matmul, batches are padded to a multiple of this many tokens."""


def select_row_sizes(forward: PackedForward, startup: Startup, max_rows: int) -> PackedForward:
    """Return `forward` with bucket sizes of up to about `max_rows` tokens, if it needs any."""
    is_on_cpu = forward.model.device.type == "cpu"
    if is_on_cpu and not forward.plan.fused_kernels:
        transpose_weights(forward.model.module.base_model)
    if isinstance(forward.layers, LlamaLayers) and forward.layers.has_native_matmuls:
        # The native matmul is batch-invariant at every row count, so no size needs a check.
        sizes = range(NATIVE_ROW_STEP, max_rows + NATIVE_ROW_STEP, NATIVE_ROW_STEP)
        return forward.vary(row_sizes=tuple(sizes))
    if forward.plan.is_invariant:
        return _select_invariant_sizes(forward, startup, max_rows)
    if is_on_cpu:  # Use few sizes: oneDNN builds a kernel for each row count.
        return forward.vary(row_sizes=candidate_sizes("cpu", max_rows))
    return forward


def _select_invariant_sizes(
    forward: PackedForward, startup: Startup, max_rows: int
) -> PackedForward:
    rows = max_rows
    while (padded := run_if_it_fits(_probe_row_sizes, forward, startup, rows)) is None:
        if rows <= GPU_ROW_STEP:
            return _stop_batching(forward, startup, "the batch invariance check ran out of memory")
        rows //= 2
    if rows < max_rows:
        startup.record_fallback(
            f"Forward passes are limited to about {rows} tokens: larger ones ran out of memory"
        )
    forward = padded if padded.plan.row_sizes else _unfuse_adapter(padded, startup, rows) or padded
    sizes = forward.plan.row_sizes
    if not sizes:
        return _stop_batching(forward, startup, _explain_missing_sizes(forward.model))
    if sizes[0] > GPU_ROW_STEP:
        startup.record_fallback(
            f"Small batches are padded to {sizes[0]} tokens for batch invariance; "
            "set `numerics: fast` to avoid this padding"
        )
    if forward.model.device.type != "cpu":
        _report_dropped_sizes(sizes, candidate_sizes("cuda", rows), startup)
    return forward


def _probe_row_sizes(forward: PackedForward, startup: Startup, max_rows: int) -> PackedForward:
    """Return `forward` with the row counts at which its matmuls agree, which may be none."""
    started = time.monotonic()
    model = forward.model
    layers = forward.layers
    matmuls = layers.list_matmuls() if isinstance(layers, LlamaLayers) else None
    probe = None
    if model.device.type == "cpu" and not has_experts(model.module):
        is_rowwise = forward.plan.fused_kernels == "native"
        sizes, probe = find_invariant_sizes_lazily(model.module, max_rows, matmuls, is_rowwise)
        sizes = probe.confirm(sizes, 1) if sizes else ()
    elif has_experts(model.module) and not forward.plan.experts:
        sizes = ()
    else:
        sizes = find_invariant_sizes(model.module, max_rows, matmuls)
    startup.add_seconds("matmul sizes", started)
    return PackedForward(model, replace(forward.plan, row_sizes=sizes), probe, layers)


def _unfuse_adapter(
    forward: PackedForward, startup: Startup, max_rows: int
) -> PackedForward | None:
    """Give a fused adapter Transformers' layers if those have batch-invariant sizes."""
    if not forward.plan.fused_kernels or not lora.has_adapter(forward.model.module):
        return None
    unfused = run_if_it_fits(_probe_row_sizes, forward.vary(fused_kernels=None), startup, max_rows)
    if unfused is None or not unfused.plan.row_sizes:
        return None
    startup.record_fallback(
        "Using Transformers' layers, which are slower: the adapter's fused layers are not "
        "batch-invariant on this device; set `numerics: fast` to use them"
    )
    return unfused


def _report_dropped_sizes(kept: tuple[int, ...], tried: tuple[int, ...], startup: Startup) -> None:
    if not (dropped := [size for size in tried if size not in kept]):
        return
    effects = []
    if padded := [size for size in dropped if size < kept[-1]]:
        worst = max(padded, key=lambda size: round_up_to_bucket(size, kept) / size)
        effects.append(f"at worst, {worst} tokens are padded to {round_up_to_bucket(worst, kept)}")
    if kept[-1] < tried[-1]:
        effects.append(f"forward passes are limited to {kept[-1]} tokens")
    startup.record_fallback(
        f"{len(dropped)} of {len(tried)} matmul sizes are not batch-invariant on this device: "
        f"{', and '.join(effects)}; set `numerics: fast` to use all sizes"
    )


def _explain_missing_sizes(model: LoadedModel) -> str:
    if has_experts(model.module):
        return (
            "in this mixture of experts, rounding depends on how many tokens of the batch each "
            "expert receives; set `numerics: fast` to keep batching, with this engine or with "
            "`replica.backend: vllm`"
        )
    cause = "no matmul size is batch-invariant on this device"
    threads = torch.get_num_threads()
    if model.device.type != "cpu" or threads.bit_count() == 1:
        return f"{cause}; set `numerics: fast` to keep batching"
    return f"{cause} with {threads} threads; try setting OMP_NUM_THREADS to a power of two"


def enforce_batch_invariance(forward: PackedForward, startup: Startup) -> PackedForward:
    """Give up optimizations one by one until the batch invariance self-check passes."""
    if not forward.plan.is_invariant:
        return forward
    kernels = forward.plan.module_kernels
    forward = _give_up_until_invariant(forward, startup)
    if not forward.plan.row_sizes:  # A conversation that runs alone needs no invariant kernels.
        return forward.vary(module_kernels=kernels)
    if forward.plan.module_kernels != kernels:
        startup.record_fallback(f"The {kernels} are not used: they are not batch-invariant here")
    return forward


def _give_up_until_invariant(forward: PackedForward, startup: Startup) -> PackedForward:
    def check(candidate: PackedForward) -> str | None:
        return startup.check(self_checks.check_batch_invariance, candidate, startup.max_tokens)

    while forward.plan.row_sizes and (reason := check(forward)):
        if reason == NO_MEMORY_TO_CHECK:
            forward = _halve_row_sizes(forward, startup)
        elif coarse := _pad_more(forward):
            forward = coarse
        elif varlen := try_varlen_for_invariance(forward, startup):
            return varlen
        elif not check(unshared := forward.vary(shares_prefixes=False)):
            startup.record_fallback(
                "Prefix sharing is disabled: on this device, it changes the rounding of attention "
                "and breaks batch invariance; set `numerics: fast` to enable it"
            )
            return unshared
        else:
            forward = _use_plainer_layers(forward, startup)
    return forward


def _use_plainer_layers(forward: PackedForward, startup: Startup) -> PackedForward:
    plan = forward.plan
    largest = plan.row_sizes[-1]
    if plan.fused_kernels not in (None, "torch"):
        startup.record_fallback(
            f"The fused layers with {plan.fused_kernels} kernels are not batch-invariant on this "
            "device; trying plain torch kernels"
        )
        return _select_invariant_sizes(fuse_layers(forward, startup, ["torch"]), startup, largest)
    if plan.module_kernels:
        return forward.vary(module_kernels=None)
    if unfused := _unfuse_adapter(forward, startup, largest):
        return unfused
    return _stop_batching(forward, startup, "the batch invariance self-check failed on this device")


def _pad_more(forward: PackedForward) -> PackedForward | None:
    """On a GPU, keep only the multiples of `GPU_ROW_STEP`. Return None if that is no change."""
    sizes = forward.plan.row_sizes
    coarse = tuple(size for size in sizes if not size % GPU_ROW_STEP)
    if forward.model.device.type == "cpu" or coarse in ((), sizes):
        return None
    return forward.vary(row_sizes=coarse)


def _halve_row_sizes(forward: PackedForward, startup: Startup) -> PackedForward:
    largest = forward.plan.row_sizes[-1]
    halved = limit_row_sizes(forward, largest // 2)
    if not halved.plan.row_sizes:
        return _stop_batching(forward, startup, "the batch invariance check ran out of memory")
    startup.record_fallback(
        f"Forward passes are limited to about {halved.plan.row_sizes[-1]} tokens: the batch "
        f"invariance check ran out of memory with a limit of {largest}"
    )
    return halved


def limit_row_sizes(forward: PackedForward, max_rows: int) -> PackedForward:
    """Return `forward` without the bucket sizes above `max_rows`."""
    sizes = tuple(size for size in forward.plan.row_sizes if size <= max_rows)
    probe = forward.row_probe
    while sizes and probe and not probe.matches_anchor(sizes[-1]):
        sizes = sizes[:-1]
    return forward.vary(row_sizes=sizes)


def _stop_batching(forward: PackedForward, startup: Startup, reason: str) -> PackedForward:
    startup.record_fallback(f"Running one conversation per forward pass: {reason}")
    return forward.vary(row_sizes=(), shares_prefixes=False)
