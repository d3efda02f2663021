"""Packing self-check: compares packed rewards with the model's Transformers forward pass.

Transformers passes the packed attention to any model, and does not report a layer that ignores it.
An unknown recurrent layer, or custom attention, would read a whole batch as one conversation. So a
few short conversations of random ids run both packed, two of them with a shared prompt, and alone
through Transformers' `eager` attention. The model is packed only if the hidden states and rewards
agree and every layer called the packed attention. Otherwise Transformers scores one conversation at
a time.

The comparison runs on a float32 copy of the model, whose rounding error is far smaller than any
real fault. GPU attention kernels do not support float32, so on a GPU the model itself is also
compared, within the tolerance of its dtype.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from cluster.engine.batch.packing import pack
from cluster.engine.device.out_of_memory import is_out_of_memory, run_if_it_fits
from cluster.engine.device.tolerances import MAX_RELATIVE_ERROR
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.plan import Plan
from cluster.engine.forward.rope_scaling import find_rope_switch_length
from cluster.engine.kernels.attention import AttentionFn, LayerAttention
from cluster.engine.kernels.recurrence.delta_rules import use_torch_rule
from cluster.engine.kernels.recurrence.layers import list_recurrent_layers
from cluster.engine.kernels.transformers_attention import select_exact_attention, set_attention
from cluster.engine.startup.self_checks.reduced_model import (
    copy_to_float32,
    count_running_layers,
    is_half_only,
)
from cluster.engine.startup.self_checks.trials import (
    MIN_SHARED_TOKENS,
    PROMPT_TOKENS,
    SCAN_PROMPT_TOKENS,
    ReferenceOutputs,
    build_trial_chats,
    disable_tf32,
    rewards_differ,
    run_transformers_forward,
    summarize_error,
)
from cluster.engine.weights.fp8 import find_fp8_layers
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.errors import ModelRefused, RewardError
from cluster.types import Encoding

log = logging.getLogger(__name__)

TRIAL_BUCKET_SIZES = (128,)
"""The self-check's batch is padded to this many tokens, so that padding is checked too."""


@disable_tf32()
def require_transformers_forward(model: LoadedModel, max_tokens: int) -> None:
    """Raise ModelRefused if the model's Transformers forward pass fails."""
    chats = build_trial_chats(model.module.config, max_tokens)
    if _copy_with_truth(model, chats) is None:
        set_attention(model.module, model.transformers_attention)
        _require_outputs(model.module, chats)


@disable_tf32()
def check_packing(forward: PackedForward, max_tokens: int) -> str | None:
    """Return why `forward` cannot score conversations packed into one batch, or None if it can.

    Raises:
        ModelRefused: The Transformers forward pass fails, or its reward is not the linear head
            applied to the last hidden state.
    """
    model = forward.model
    module = model.module
    switch = find_rope_switch_length(module.config)
    if switch is not None and max_tokens > switch:
        return (
            f"the model's RoPE scaling depends on the longest chat of a batch beyond {switch} "
            f"tokens; set max_tokens to at most {switch} to allow packing"
        )
    n_prompt = SCAN_PROMPT_TOKENS if forward.plan.scan else PROMPT_TOKENS
    chats = build_trial_chats(module.config, max_tokens, n_prompt)
    reason = run_if_it_fits(_compare_in_float32, forward, chats)
    if reason or (reason is not None and not is_half_only(forward)):
        return reason or None
    set_attention(module, model.transformers_attention)
    with use_torch_rule(model.recurrent_layers if forward.plan.scan else ()):
        truth = _require_outputs(module, chats)
    return describe_difference(forward, truth, chats)


def _compare_in_float32(forward: PackedForward, chats: Sequence[Encoding]) -> str | None:
    """Return how a float32 copy differs when packed, "" if it does not, or None without a copy."""
    found = _copy_with_truth(forward.model, chats)
    if found is None:
        return None
    float32_copy, truth = found
    plan = forward.plan
    trial_plan = Plan(
        "eager" if is_half_only(forward) else plan.attention,
        plan.numerics,
        scan="torch" if plan.scan == "fla" else plan.scan,
        row_sizes=TRIAL_BUCKET_SIZES,
    )
    trial = PackedForward(LoadedModel.of(float32_copy), trial_plan)
    return describe_difference(trial, truth, chats) or ""


def _require_outputs(module: Any, chats: Sequence[Encoding]) -> ReferenceOutputs:
    """Run each chat through plain Transformers, and raise ModelRefused if the model fails."""
    try:
        return run_transformers_forward(module, chats)
    except ModelRefused:
        raise
    except Exception as error:
        if is_out_of_memory(error):
            raise
        remedy = "; try removing the quantization setting" if find_fp8_layers(module) else ""
        raise ModelRefused(
            f"the Transformers forward pass of {type(module).__name__} fails: "
            f"{summarize_error(error)}{remedy}"
        ) from error


@torch.inference_mode()
def describe_difference(
    forward: PackedForward, truth: ReferenceOutputs, chats: Sequence[Encoding]
) -> str | None:
    """Run `chats` as one packed batch, and compare the outputs with Transformers' `truth`.

    Returns:
        A description of the difference or failure, or None if the outputs agree.
    """
    calls: list[int] = []

    def count_calls(attend: AttentionFn) -> AttentionFn:
        def run(query: Tensor, key: Tensor, value: Tensor, layer: LayerAttention) -> Tensor:
            calls.append(layer.layer)
            return attend(query, key, value, layer)

        return run

    model = forward.model
    batch = pack(chats, min_shared_tokens=MIN_SHARED_TOKENS)
    try:
        hidden_ND = run_if_it_fits(forward.compute_pooled, batch, None, count_calls)
        if hidden_ND is None:  # Another process may have held the memory for a moment.
            calls.clear()
            hidden_ND = forward.compute_pooled(batch, None, count_calls)
        rewards_N = forward.apply_head(hidden_ND)
    except RewardError as error:
        return str(error)
    except Exception as error:  # Whatever the cause, the model cannot be packed.
        if is_out_of_memory(error):
            raise
        return f"the packed forward pass fails: {summarize_error(error)}"
    n_expected = count_running_layers(model.module)
    if len(calls) < n_expected:
        return (
            f"packed attention runs in {len(calls)} of the model's {n_expected} layers, not in all"
        )
    norm_N = truth.hidden_ND.norm(dim=-1)
    deviation = float(((hidden_ND.float() - truth.hidden_ND).norm(dim=-1) / norm_N).max())
    bound = MAX_RELATIVE_ERROR[model.dtype]
    if not deviation <= bound:
        return (
            f"the packed hidden states differ from Transformers' by {deviation:.2g} of their norm "
            f"(limit {bound:.2g})"
        )
    if rewards_differ(rewards_N - truth.rewards_N, truth, model.module):
        return "the packed rewards differ from Transformers', although the hidden states agree"
    return None


def _copy_with_truth(
    model: LoadedModel, chats: Sequence[Encoding]
) -> tuple[Any, ReferenceOutputs] | None:
    """Return a float32 copy of the module, and that copy's plain Transformers outputs for `chats`.

    The result is None if the copy cannot be built or run.
    """
    try:
        float32_copy = copy_to_float32(model.module)
        exact = select_exact_attention(float32_copy.config, model.transformers_attention)
        set_attention(float32_copy, exact)
        with use_torch_rule(list_recurrent_layers(float32_copy)):
            return float32_copy, run_transformers_forward(float32_copy, chats)
    except ModelRefused:
        raise
    except Exception as error:  # The model itself is checked instead.
        log.debug(
            "Cannot run a float32 copy of %s, so the startup check against Transformers uses the "
            "model's own dtype: %s",
            type(model.module).__name__,
            error,
        )
        return None
