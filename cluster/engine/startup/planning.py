"""Selects the fastest way to run a decoder that passes its self-checks on this device.

Each step takes the pass so far, and returns one with a better plan. It tries its best option first.
If that fails a self-check, runs out of memory or cannot be built, the step records the reason and
tries the next one. CUDA graphs are added last, once the prefix cache exists (`graph_setup.py`).

| step | options, best first |
|---|---|
| scan of recurrent layers | native or fla, torch, Transformers without packing |
| `attention_choice.py` | `tree` and `varlen`, or `tiled`; `eager`, Transformers without packing |
| `layer_choice.py` | fused with kernels or in plain torch; Transformers' with kernels or without |
| `expert_choice.py` | grouped on a GPU or padded on a CPU, Transformers' experts |
| `batching_choice.py` | little padding, `varlen`, no sharing, plain kernels, one chat a pass |
| images | packed, Transformers without packing |
| compilation | on if configured, off |

Two steps change the weights' layout, and so come before the checks that depend on it: merging the
projections, and transposing them on a CPU.
"""

from __future__ import annotations

from dataclasses import replace

from cluster import progress
from cluster.checkpoint.formats import VLLM_BATCHES, needs_vllm_to_batch
from cluster.config import EngineConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.batch.budget import largest_forward
from cluster.engine.device.memory_limit import MemoryLimit
from cluster.engine.forward.compiled import has_compiler
from cluster.engine.forward.llama_layers import merge_weights
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.plan import Plan
from cluster.engine.forward.rope_scaling import find_rope_switch_length
from cluster.engine.forward.tower import find_tower
from cluster.engine.forward.transformers_forward import TransformersForward
from cluster.engine.kernels.recurrence.chunked import FLA_CALL_TOKENS
from cluster.engine.kernels.recurrence.layers import list_scan_choices
from cluster.engine.startup import self_checks
from cluster.engine.startup.attention_choice import (
    name_attention,
    report_slow_attention,
    select_attention,
)
from cluster.engine.startup.batching_choice import enforce_batch_invariance, select_row_sizes
from cluster.engine.startup.expert_choice import select_experts
from cluster.engine.startup.layer_choice import select_layers
from cluster.engine.startup.record import Startup
from cluster.engine.weights.fp8 import disable_input_rounding
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.errors import install_hint

NO_MEMORY_TO_SCAN = "packing its recurrent layers needs a higher `max_memory_gib`"


def select_forward(
    model: LoadedModel,
    config: EngineConfig,
    encoder: ChatEncoder,
    startup: Startup,
    may_scan: bool = True,
) -> PackedForward | TransformersForward:
    """Return the fastest pass of `model` that gives Transformers' results.

    Args:
        may_scan: Whether the memory limit has room to pack recurrent layers.

    Raises:
        ModelRefused: Even the Transformers forward pass of the model fails.
    """
    progress.log.info("Comparing the model's forward pass with plain Transformers.")
    if config.numerics == "reference":
        with disable_input_rounding(model.module):
            self_checks.require_transformers_forward(model, startup.max_tokens)
        return _stop_packing(model, encoder, startup)
    forward = _select_packing(build_plain_forward(model, config), config, startup, may_scan)
    if isinstance(forward, str):
        return _stop_packing(model, encoder, startup, forward)
    forward = optimize(forward, config, startup)
    if tower := find_tower(model, encoder):
        own = TransformersForward(model, model.transformers_attention, "", encoder.trailing_pad_ids)
        chat = encoder.encode_test_image()
        if reason := startup.check(self_checks.check_images, forward, own, tower, chat):
            return _stop_packing(model, encoder, startup, reason)
    return _compile(forward, startup) if config.layers == "compiled" else forward


def build_plain_forward(model: LoadedModel, config: EngineConfig) -> PackedForward:
    """Return the packed pass from which start-up begins: Transformers' layers, without padding."""
    assert config.numerics != "reference"
    attention = name_attention(config.attention, model.device, model.dtype)
    return PackedForward(model, Plan(attention, config.numerics))


def optimize(forward: PackedForward, config: EngineConfig, startup: Startup) -> PackedForward:
    """Add the layers' kernels and the padding to a pass whose attention has been checked."""
    model = forward.model
    progress.log.info("Selecting kernels and padded batch sizes for device %s.", model.device)
    max_rows = largest_forward(config, model.device, startup.max_tokens)
    if MemoryLimit(config, model.device).n_bytes:  # Unpadded pieces may round differently.
        forward = forward.vary(max_unpadded_rows=max_rows)
    else:
        forward = forward.vary(scan_call_tokens=FLA_CALL_TOKENS)
    if config.layers == "auto" and model.n_devices == 1:
        forward = select_layers(forward, startup)
    forward = select_experts(forward, startup, max_rows)
    forward = select_row_sizes(forward, startup, max_rows)
    forward = enforce_batch_invariance(forward, startup)
    return report_slow_attention(forward, startup)


def prepare_headless_base(
    model: LoadedModel, config: EngineConfig, max_tokens: int
) -> PackedForward | TransformersForward:
    """Merge the projections of a base for its adapters. It has no head, so its pass never runs."""
    if config.numerics == "reference":
        return TransformersForward(model, model.transformers_attention)
    switch = find_rope_switch_length(model.module.config)
    if config.layers == "auto" and (switch is None or max_tokens <= switch):
        merge_weights(model.module)
    return build_plain_forward(model, config)


def _select_packing(
    forward: PackedForward, config: EngineConfig, startup: Startup, may_scan: bool
) -> PackedForward | str:
    """Return `forward` with a scan and an attention backend, or why the model cannot be packed."""
    model = forward.model
    with disable_input_rounding(model.module):
        if model.recurrent_layers:
            scanning = _select_scan(forward, startup) if may_scan else NO_MEMORY_TO_SCAN
            if isinstance(scanning, str):
                self_checks.require_transformers_forward(model, startup.max_tokens)
                return scanning
            forward = scanning
        return select_attention(forward, startup, config.attention)


def _select_scan(forward: PackedForward, startup: Startup) -> PackedForward | str:
    """Return `forward` with the fastest scan that passes its self-check, or why there is none."""
    model = forward.model
    choices = list_scan_choices(model.recurrent_layers[0], model.device, model.dtype)
    for name in choices:
        candidate = forward.vary(scan=name)
        reason = startup.check(self_checks.check_scan, candidate)
        if not reason:
            break
        startup.record_fallback(f"The {name} scan is not used: {reason}")
    else:
        return "no scan of its recurrent layers passes the self-check"
    if model.device.type == "cuda" and model.dtype.itemsize == 2 and "fla" not in choices:
        startup.record_fallback(
            f"The recurrent layers are slow without fla; run: {install_hint('fla')}"
        )
    return candidate


def _stop_packing(
    model: LoadedModel, encoder: ChatEncoder, startup: Startup, reason: str = ""
) -> TransformersForward:
    return replace(
        use_transformers_forward(model, startup, reason), trailing_pad_ids=encoder.trailing_pad_ids
    )


def use_transformers_forward(
    model: LoadedModel, startup: Startup, reason: str = ""
) -> TransformersForward:
    """Return the model's own pass, with attention that agrees with `eager`.

    A non-empty `reason` says why the model is not packed, and is recorded as a fallback.
    """
    attention = self_checks.select_transformers_attention(
        model.module, model.transformers_attention, startup.max_tokens
    )
    if reason:
        suits_vllm = needs_vllm_to_batch(model.module.config) and model.custom_head is None
        hint = f". {VLLM_BATCHES}" if suits_vllm else ""
        startup.record_fallback(
            f"Using the Transformers forward pass, one conversation at a time: {reason}{hint}"
        )
    return TransformersForward(model, attention, reason)


def _compile(forward: PackedForward, startup: Startup) -> PackedForward:
    """Return `forward` with compiled layers, unless they fail or break batch invariance."""
    device = forward.model.device
    reason: str | None
    if forward.plan.scan:
        reason = "recurrent layers do not support it"
    elif not has_compiler(device):
        reason = f"no {'C++' if device.type == 'cpu' else 'Triton or C'} compiler was found"
    else:
        reason = startup.check(self_checks.check_compiled_layers, forward, startup.max_tokens)
    if not reason:
        return forward.vary(is_compiled=True)
    startup.record_fallback(f"The layers are not compiled: {reason}")
    return forward
