"""Fused layers self-check: the fused layers must be as accurate as the Transformers layers.

A float32 copy of the model gives the reference for a few short conversations. The fused layers must
match it in float32, where rounding is too small to hide a fault. For a 16-bit model, the copy is
then rounded to that dtype and run through both kinds of layers. In the Transformers layers, PEFT
runs an adapter.

Shape legend: N conversations, D hidden size.
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn

from cluster.engine.batch.packing import pack
from cluster.engine.device.tolerances import MAX_RELATIVE_ERROR
from cluster.engine.forward.llama_layers import list_kernel_choices
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.plan import Plan
from cluster.engine.kernels import Kernels, eager, gpu, load_kernels
from cluster.engine.kernels.transformers_attention import select_exact_attention, set_attention
from cluster.engine.startup.self_checks.reduced_model import (
    copy_to_float32,
    is_half_only,
    limit_layers,
    remove_towers,
)
from cluster.engine.startup.self_checks.trials import (
    MIN_SHARED_TOKENS,
    build_trial_chats,
    disable_tf32,
    explain_error,
    measure_relative_error,
    run_transformers_forward,
)
from cluster.engine.weights.fp8 import disable_input_rounding, find_fp8_layers
from cluster.engine.weights.loaded_model import LoadedModel

FP8_MARGIN = 1.02
"""The fused kernels' error in quantizing hidden states to FP8 may be this many times torch's."""
SCALE_TOLERANCE = 2.0**-7
"""A row's largest value may round to its neighbour in a kernel that also quantizes it."""
NORM_EPSILON = 1e-6
CHAT_TOKENS = 128
"""The maximum number of tokens in each of the self-check's random test conversations."""
LAYERS_NOISE = 2.0**-8
"""A margin for bfloat16 rounding. The fused layers' relative error may be twice that of the
Transformers layers, plus at most this much."""


def check_fused_layers(unfused: PackedForward, kernels: str) -> str | None:
    """Return why the fused layers with `kernels` must not replace those of `unfused`, or None.

    They run on a copy, because building them for the model itself would merge its weights.
    """
    try:
        if _are_accurate(unfused, kernels):
            return None
    except Exception as error:  # Compilers and drivers raise many types.
        return explain_error(error)
    return "their output differs from Transformers' layers"


@disable_tf32()
@torch.inference_mode()
def _are_accurate(unfused: PackedForward, kernels: str) -> bool:
    model = unfused.model
    reduced = copy_to_float32(model.module)
    if not list_kernel_choices(reduced):
        return True
    with limit_layers(model.module), remove_towers(model.module):
        originals = list(model.module.parameters())
    chats = build_trial_chats(reduced.config, CHAT_TOKENS)
    batch = pack(chats, min_shared_tokens=MIN_SHARED_TOKENS)

    def measure_error(attention: str, fused_kernels: str | None) -> float:
        plan = Plan(attention, unfused.plan.numerics, fused_kernels)
        trial = PackedForward(LoadedModel.of(reduced), plan)
        return measure_relative_error(trial.compute_pooled(batch), truth_ND)

    exact = select_exact_attention(reduced.config, model.transformers_attention)
    set_attention(reduced, exact)
    attention = unfused.plan.attention
    with disable_input_rounding(reduced):  # FP8's rounding of the inputs would hide a fault.
        truth_ND = run_transformers_forward(reduced, chats).hidden_ND
        error = measure_error("eager" if is_half_only(unfused) else attention, kernels)
        if error > MAX_RELATIVE_ERROR[torch.float32]:
            return False
        if model.dtype is not torch.float32:
            _share_embeddings(reduced, model.module)
            for (name, copied), original in zip(reduced.named_parameters(), originals, strict=True):
                # A copied LoRA matrix is an inference tensor, so it cannot multiply shared data.
                is_shared = original.is_cuda and ".lora_" not in name
                if copied is not original:
                    copied.data = original.data if is_shared else original.data.clone()
            baseline = measure_error(attention, None)
            if not measure_error(attention, kernels) <= 2 * baseline + LAYERS_NOISE < math.inf:
                return False
    if not find_fp8_layers(reduced):
        return True
    ops = load_kernels(kernels, model.device, model.dtype)
    mlp_width = reduced.config.get_text_config().intermediate_size
    return _quantizes_like_torch(ops, truth_ND.to(model.dtype), mlp_width)


def _share_embeddings(reduced: Any, module: Any) -> None:
    """Give `reduced` the token embeddings of `module`. An adapter may have added a second table."""
    copies, originals = (each.get_input_embeddings().modules() for each in (reduced, module))
    for copied, original in zip(copies, originals, strict=True):
        if isinstance(copied, nn.Embedding):
            copied.weight = original.weight


def _quantizes_like_torch(kernels: Kernels, inputs_ND: Tensor, mlp_width: int) -> bool:
    """Return whether `kernels` find torch's FP8 scales, and round the inputs as closely."""
    cases = [(kernels.quantize_rows(inputs_ND), inputs_ND)]
    if kernels is gpu:
        norm = inputs_ND, None, inputs_ND[0], NORM_EPSILON
        cases.append((gpu.add_norm_to_fp8(*norm), gpu.add_norm(*norm)))
        generator = torch.Generator().manual_seed(0)
        gate_up = torch.randn(len(inputs_ND), 2 * mlp_width, generator=generator)
        gate_up = gate_up.to(inputs_ND.device, inputs_ND.dtype)
        cases.append((gpu.silu_mul_to_fp8(gate_up), gpu.silu_mul(gate_up)))
    return all(_is_quantized_closely(*case) for case in cases)


def _is_quantized_closely(quantized: tuple[Tensor, Tensor], inputs_ND: Tensor) -> bool:
    results = quantized, eager.quantize_rows(inputs_ND)
    error, baseline = (
        measure_relative_error(values_ND.float() * scales_N1, inputs_ND.float())
        for values_ND, scales_N1 in results
    )
    (_, scales_N1), (_, expected_N1) = results
    is_scaled = torch.allclose(scales_N1, expected_N1, rtol=SCALE_TOLERANCE, atol=0)
    return is_scaled and error <= FP8_MARGIN * baseline
