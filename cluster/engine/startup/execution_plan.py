"""The execution plan: the fastest way to run a model that passes its self-checks on this device.

`select_execution_plan` is the one place that configures a `PackedRewardModel` for inference. Each
step tries its best option first. If that option fails a self-check, runs out of memory or cannot be
built, the step records the reason and tries the next one. The other steps keep their choices. A
lack of memory is reported as such. CUDA graphs are captured last, once the prefix cache exists.

| step | options, best first |
|---|---|
| scan of recurrent layers | native or fla, torch, Transformers without packing |
| attention | `tree` and `varlen`, or `tiled`; `eager`, Transformers without packing |
| layers | fused with Triton or native kernels, fused in plain torch, Transformers' layers |
| norms and MLPs in Transformers' layers | Triton or native kernels, Transformers' modules |
| batch invariance | little padding, `varlen`, no shared prefixes, plain kernels, one chat a pass |
| images | packed, Transformers without packing |
| compilation | on if configured, off |
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import torch
from torch import nn

from cluster import progress
from cluster.config import EngineConfig, Layers
from cluster.engine.batch.budget import largest_forward
from cluster.engine.batch.padding import round_up_to_bucket
from cluster.engine.device.memory_limit import MemoryLimit
from cluster.engine.device.out_of_memory import NO_MEMORY_TO_CHECK, is_out_of_memory, run_if_it_fits
from cluster.engine.forward.compiled import compile_layers, has_compiler, uncompile_layers
from cluster.engine.forward.llama_layers import (
    build_fused_layers,
    has_merged_weights,
    is_llama_like,
    list_kernel_choices,
)
from cluster.engine.forward.model import PackedRewardModel
from cluster.engine.forward.module_kernels import (
    Forward,
    ModuleKernels,
    build_forward,
    group_by_kind,
    list_supported_modules,
)
from cluster.engine.forward.rope_scaling import find_rope_switch_length
from cluster.engine.invariance import (
    GPU_ROW_STEP,
    candidate_sizes,
    find_invariant_sizes,
    find_invariant_sizes_lazily,
    has_experts,
    transpose_weights,
)
from cluster.engine.kernels import load_module_ops
from cluster.engine.kernels.recurrence.layers import list_scan_choices
from cluster.engine.startup import self_checks
from cluster.engine.startup.attention_choice import (
    describe_attention,
    report_slow_attention,
    select_attention,
    use_varlen_if_invariant,
)
from cluster.engine.weights import lora
from cluster.engine.weights.fp8 import disable_input_rounding, find_fp8_layers
from cluster.engine.weights.merged_linear import NativeLinear
from cluster.errors import install_hint

NATIVE_ROW_STEP = 8
"""With the native CPU matmul, batches are padded to a multiple of this many tokens."""


@dataclass(frozen=True, slots=True)
class ExecutionPlan:
    """The kernels and optimizations that were selected for a model when it was loaded.

    `fallbacks` lists each faster option that was rejected, with the reason.
    """

    layers: str
    attention: str
    shares_prefixes: bool
    fallbacks: tuple[str, ...]
    scan: str | None = None
    module_kernels: str | None = None
    cuda_graph_rows: int = 0

    def __str__(self) -> str:
        parts = [f"{self.layers} layers", f"{self.attention} attention"]
        if self.module_kernels:
            parts[0] += f" with {self.module_kernels}"
        if self.scan:
            parts.append(f"{self.scan} scan")
        parts.append("prefix sharing" if self.shares_prefixes else "no prefix sharing")
        if self.cuda_graph_rows:
            parts.append(f"CUDA graphs up to {self.cuda_graph_rows} tokens")
        return ", ".join(parts)


def select_execution_plan(
    model: PackedRewardModel,
    config: EngineConfig,
    max_tokens: int,
    check_images: Callable[[], str | None] | None = None,
) -> ExecutionPlan:
    """Select the fastest kernels and optimizations that pass their self-checks for `model`.

    `model` is configured in place, for conversations of up to `max_tokens`. The returned plan lists
    what was selected and what was rejected. `check_images` returns why they cannot be packed.

    Raises:
        ModelRefused: Even the Transformers forward pass of the model fails.
    """
    progress.log.info("Comparing the model's forward pass with plain Transformers.")
    is_sharded = model.n_devices > 1
    if not is_sharded:  # `load_sharded` has already run the packing self-check.
        _select_attention(model, max_tokens)
    progress.log.info("Selecting kernels and padded batch sizes for device %s.", model.device)
    max_rows = largest_forward(config, model.device, max_tokens)
    if MemoryLimit(config, model.device).n_bytes:  # Unpadded pieces may round differently.
        model.max_unpadded_rows = max_rows
    configure_layers(model, max_rows, "model" if is_sharded else config.layers)
    enforce_batch_invariance(model, max_tokens)
    if check_images and model.numerics != "reference" and (reason := check_images()):
        self_checks.stop_packing(model, max_tokens, reason)
    report_slow_attention(model, max_tokens)
    is_packed = model.numerics != "reference"
    is_compiled = config.layers == "compiled" and is_packed and _compile(model, max_tokens)
    layers = "compiled" if is_compiled else "Transformers"
    return ExecutionPlan(
        layers=f"fused {model.fused_layers.kernels}" if model.fused_layers else layers,
        attention=describe_attention(model),
        shares_prefixes=model.shares_prefixes,
        fallbacks=tuple(model.fallbacks),
        scan=model.scan,
        module_kernels=str(model.module_kernels) if model.module_kernels else None,
    )


def merge_headless_base(model: PackedRewardModel, config: EngineConfig, max_tokens: int) -> None:
    """Merge the projections of a base without a head, which has no plan, for its adapters."""
    switch = find_rope_switch_length(model.module.config)
    is_packed = model.numerics != "reference" and (switch is None or max_tokens <= switch)
    if is_packed and config.layers == "auto":
        build_fused_layers(model.module, "torch")


def _select_attention(model: PackedRewardModel, max_tokens: int) -> None:
    with disable_input_rounding(model.module):
        if model.numerics == "reference":
            self_checks.select_forward_mode(model, max_tokens)
            return
        if model.recurrent_layers and (reason := _select_scan(model)):
            self_checks.require_transformers_forward(model, max_tokens)
            self_checks.stop_packing(model, max_tokens, reason)
            return
        select_attention(model, max_tokens)


def _select_scan(model: PackedRewardModel) -> str | None:
    """Select the fastest scan that passes its self-check, or return why there is none."""
    if model.lacks_memory_to_scan:
        return "packing its recurrent layers needs a higher `max_memory_gib`"
    choices = list_scan_choices(model.recurrent_layers[0], model.device, model.dtype)
    for name in choices:
        try:
            if self_checks.is_scan_accurate(model, name):
                model.scan = name
                break
            reason = "its output differs from Transformers'"
        except Exception as error:  # Compilers and optional kernel packages raise many types.
            if is_out_of_memory(error):
                raise
            reason = self_checks.summarize_error(error)
        model.record_fallback(f"The {name} scan is not used: {reason}")
    else:
        return "no scan of its recurrent layers passes the self-check"
    if model.device.type == "cuda" and model.dtype.itemsize == 2 and "fla" not in choices:
        model.record_fallback(
            f"The recurrent layers are slow without fla; run: {install_hint('fla')}"
        )
    return None


def configure_layers(model: PackedRewardModel, max_rows: int, layers: Layers = "auto") -> None:
    """Select the layers' kernels, their weight layout and the token counts to pad batches to.

    The padded sizes go up to about `max_rows` tokens. A model with `numerics: reference` is not
    changed, so that it runs the same kernels as the Transformers pipeline.
    """
    if model.numerics == "reference":
        return
    if layers == "auto":
        _select_kernels(model)
    if model.device.type == "cpu" and model.fused_layers is None:
        transpose_weights(model.module.base_model)
    fused = model.fused_layers
    if fused and all(isinstance(layer, NativeLinear) for layer in fused.list_matmuls()):
        # The native matmul is batch-invariant at every row count, so no size needs a check.
        model.row_sizes = tuple(range(NATIVE_ROW_STEP, max_rows + NATIVE_ROW_STEP, NATIVE_ROW_STEP))
    elif model.numerics == "invariant":
        _select_row_sizes(model, max_rows)
    elif model.device.type == "cpu":  # Use few sizes: oneDNN builds a kernel for each row count.
        model.row_sizes = candidate_sizes("cpu", max_rows)


def _select_kernels(model: PackedRewardModel) -> None:
    """Select the fused layers, or else kernels for the norms and MLPs, if the model allows it."""
    module = model.module
    choices = list_kernel_choices(module)
    has_kernels = is_llama_like(module) or list_supported_modules(module, model.device, model.dtype)
    reason = lora.find_unsupported_feature(module) if has_kernels else None
    if choices and model.shares_base and not has_merged_weights(module):
        reason = "the adapter's base model does not use the fused layers"
    if reason is None:
        _fuse_layers(model, choices)
        _select_module_kernels(model)
    elif not find_fp8_layers(module):
        model.record_fallback(f"Using Transformers' layers, which are slower: {reason}")


def _fuse_layers(model: PackedRewardModel, choices: list[str]) -> None:
    model.fused_layers = None
    for kernels in choices:
        try:
            # The check runs up to the first adapted layer, and would copy unmerged weights.
            if model.device.type == "cuda" and lora.has_adapter(model.module):
                build_fused_layers(model.module, "torch")
            if self_checks.are_fused_layers_accurate(model, kernels):
                model.fused_layers = build_fused_layers(model.module, kernels)
                return
            reason = "their output differs from Transformers' layers"
        except Exception as error:  # Compilers and drivers raise many types.
            if is_out_of_memory(error):
                model.record_fallback(f"The fused layers are not used: {NO_MEMORY_TO_CHECK}")
                return
            reason = self_checks.summarize_error(error)
        model.record_fallback(f"The fused layers with {kernels} kernels are not used: {reason}")


def _select_module_kernels(model: PackedRewardModel) -> None:
    """Give our kernels each kind of norm and MLP for which they pass the self-check."""
    model.module_kernels = None
    device = model.device
    dtype = model.dtype
    kinds = group_by_kind(list_supported_modules(model.module, device, dtype))
    if not kinds:
        return
    forwards: dict[nn.Module, Forward] = {}
    try:
        name, ops = load_module_ops(device, dtype)
        for kind, parts, widths in kinds:
            check = partial(self_checks.is_module_kernel_accurate, parts[0])
            if all(check(width, device, dtype) for width in widths):
                forwards |= {part: build_forward(part, ops) for part in parts}
            else:
                reason = "its output differs from Transformers'"
                model.record_fallback(f"The {name} kernel of {kind} is not used: {reason}")
    except Exception as error:  # Compilers and drivers raise many types.
        reason = (
            NO_MEMORY_TO_CHECK if is_out_of_memory(error) else self_checks.summarize_error(error)
        )
        model.record_fallback(f"The kernels for norms and MLPs are not used: {reason}")
        return
    model.module_kernels = ModuleKernels(name, forwards) if forwards else None


def _select_row_sizes(model: PackedRewardModel, max_rows: int) -> None:
    rows = max_rows
    while run_if_it_fits(_probe_row_sizes, model, rows) is None:
        if rows <= GPU_ROW_STEP:
            _disable_batching(model, "the batch invariance check ran out of memory")
            return
        rows //= 2
    if rows < max_rows:
        model.record_fallback(
            f"Forward passes are limited to about {rows} tokens: larger ones ran out of memory"
        )
    if not model.row_sizes and not _unfuse_adapter(model, rows):
        _disable_batching(model, _explain_missing_sizes(model))
    elif model.row_sizes[0] > GPU_ROW_STEP:
        model.record_fallback(
            f"Small batches are padded to {model.row_sizes[0]} tokens for batch invariance; "
            "set `numerics: fast` to avoid this padding"
        )
    if model.row_sizes and model.device.type != "cpu":
        _report_dropped_sizes(model, candidate_sizes("cuda", rows))


def _unfuse_adapter(model: PackedRewardModel, max_rows: int) -> bool:
    """Give a fused adapter Transformers' layers if those have batch-invariant sizes."""
    fused = model.fused_layers
    if fused is None or not lora.has_adapter(model.module):
        return False
    model.fused_layers = None
    if not run_if_it_fits(_probe_row_sizes, model, max_rows):
        model.fused_layers = fused
        return False
    model.record_fallback(
        "Using Transformers' layers, which are slower: the adapter's fused layers are not "
        "batch-invariant on this device; set `numerics: fast` to use them"
    )
    return True


def _report_dropped_sizes(model: PackedRewardModel, tried: tuple[int, ...]) -> None:
    kept = model.row_sizes
    if not (dropped := [size for size in tried if size not in kept]):
        return
    effects = []
    if padded := [size for size in dropped if size < kept[-1]]:
        worst = max(padded, key=lambda size: round_up_to_bucket(size, kept) / size)
        effects.append(f"at worst, {worst} tokens are padded to {round_up_to_bucket(worst, kept)}")
    if kept[-1] < tried[-1]:
        effects.append(f"forward passes are limited to {kept[-1]} tokens")
    model.record_fallback(
        f"{len(dropped)} of {len(tried)} matmul sizes are not batch-invariant on this device: "
        f"{', and '.join(effects)}; set `numerics: fast` to use all sizes"
    )


def _probe_row_sizes(model: PackedRewardModel, max_rows: int) -> tuple[int, ...]:
    fused = model.fused_layers
    matmuls = fused.list_matmuls() if fused else None
    if model.device.type == "cpu" and not has_experts(model.module):
        is_rowwise = fused is not None and fused.kernels == "native"
        sizes, model.row_probe = find_invariant_sizes_lazily(
            model.module, max_rows, matmuls, is_rowwise
        )
        model.row_sizes = model.row_probe.confirm(sizes, 1) if sizes else ()
    else:
        model.row_sizes = find_invariant_sizes(model.module, max_rows, matmuls)
    return model.row_sizes


def _explain_missing_sizes(model: PackedRewardModel) -> str:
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


def enforce_batch_invariance(model: PackedRewardModel, max_tokens: int) -> None:
    """Disable optimizations one by one until the batch invariance self-check passes."""
    if model.numerics != "invariant":
        return
    kernels = model.module_kernels
    _disable_until_invariant(model, max_tokens)
    if not model.row_sizes:  # A conversation that runs alone needs no invariant kernels.
        model.module_kernels = kernels
    elif model.module_kernels is not kernels:
        model.record_fallback(f"The {kernels} are not used: they are not batch-invariant here")


def _disable_until_invariant(model: PackedRewardModel, max_tokens: int) -> None:
    while model.row_sizes:
        passed = run_if_it_fits(self_checks.is_batch_invariant, model, max_tokens)
        if passed:
            return
        if passed is None:
            _halve_row_sizes(model)
            continue
        if _pad_more(model):
            continue
        if use_varlen_if_invariant(model, max_tokens):
            return
        fused = model.fused_layers
        if run_if_it_fits(self_checks.is_batch_invariant, model, max_tokens, False):
            model.shares_prefixes = False
            model.record_fallback(
                "Prefix sharing is disabled: on this device, it changes the rounding of attention "
                "and breaks batch invariance; set `numerics: fast` to enable it"
            )
            return
        if fused is not None and fused.kernels != "torch":
            model.record_fallback(
                f"The fused layers with {fused.kernels} kernels are not batch-invariant on this "
                "device; trying plain torch kernels"
            )
            _fuse_layers(model, ["torch"])
            _select_row_sizes(model, model.row_sizes[-1])
        elif model.module_kernels is not None:
            model.module_kernels = None
        elif not _unfuse_adapter(model, model.row_sizes[-1]):
            _disable_batching(model, "the batch invariance self-check failed on this device")


def _pad_more(model: PackedRewardModel) -> bool:
    """On a GPU, keep only the multiples of `GPU_ROW_STEP`, and return whether that is a change."""
    coarse = tuple(size for size in model.row_sizes if not size % GPU_ROW_STEP)
    if model.device.type == "cpu" or coarse in ((), model.row_sizes):
        return False
    model.row_sizes = coarse
    return True


def _halve_row_sizes(model: PackedRewardModel) -> None:
    largest = model.row_sizes[-1]
    model.row_sizes = tuple(size for size in model.row_sizes if size <= largest // 2)
    probe = model.row_probe
    while model.row_sizes and probe and not probe.matches_anchor(model.row_sizes[-1]):
        model.row_sizes = model.row_sizes[:-1]
    if model.row_sizes:
        model.record_fallback(
            f"Forward passes are limited to about {model.row_sizes[-1]} tokens: the batch "
            f"invariance check ran out of memory with a limit of {largest}"
        )
    else:
        _disable_batching(model, "the batch invariance check ran out of memory")


def _disable_batching(model: PackedRewardModel, reason: str) -> None:
    model.row_sizes = ()
    model.shares_prefixes = False
    model.record_fallback(f"Running one conversation per forward pass: {reason}")


def _compile(model: PackedRewardModel, max_tokens: int) -> bool:
    """Compile the layers with `torch.compile`, and return whether they are now compiled.

    The layers stay uncompiled if there is no compiler, if a trial batch fails or changes, or if
    compiling would break the model's batch invariance.
    """
    if model.scan:
        model.record_fallback("The layers are not compiled: recurrent layers do not support it")
        return False
    if not has_compiler(model.device):
        language = "C++" if model.device.type == "cpu" else "Triton or C"
        model.record_fallback(f"The layers are not compiled: no {language} compiler was found")
        return False
    try:
        uncompiled = self_checks.compute_trial_states(model, max_tokens)
        compile_layers(model.module)
        # The first forward pass does the compiling.
        if not self_checks.are_compiled_layers_accurate(model, max_tokens, uncompiled):
            reason = "their output differs from the uncompiled layers'"
        elif model.numerics != "invariant" or not model.row_sizes:
            self_checks.run_trial(model, max_tokens)
            return True
        elif self_checks.is_batch_invariant(model, max_tokens, model.shares_prefixes):
            return True
        else:
            reason = "compiled layers would not be batch-invariant on this device"
    except Exception as error:
        reason = self_checks.summarize_error(error)
    uncompile_layers(model.module)
    model.record_fallback(f"The layers are not compiled: {reason}")
    return False
