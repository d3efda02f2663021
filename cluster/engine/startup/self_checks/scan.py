"""Scan self-check: in the model's dtype, a scan must match Transformers' torch code in float32.

The packing self-check runs in float32, and a model's own heads may forget within a few tokens. This
check uses random inputs and heads that remember, so that a lost state changes the output. Its chats
cross two chunk boundaries, and branch beyond the second, where a new piece starts.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import pad, rms_norm, silu, softplus

from cluster.engine.batch.packing import pack
from cluster.engine.device.out_of_memory import is_out_of_memory
from cluster.engine.forward.packed import PackedForward
from cluster.engine.kernels.attention import Recurrence
from cluster.engine.kernels.recurrence import ScanName
from cluster.engine.kernels.recurrence.delta_rules import run_torch_rule
from cluster.engine.kernels.recurrence.layers import prepare_scan, read_recurrence
from cluster.engine.startup.self_checks.trials import (
    MIN_SHARED_TOKENS,
    SCAN_PROMPT_TOKENS,
    build_trial_chats,
    disable_tf32,
    measure_relative_error,
    summarize_error,
)
from cluster.engine.weights.loaded_model import LoadedModel

TOLERANCE = {torch.float32: 2.0**-14, torch.float16: 2.0**-6, torch.bfloat16: 2.0**-5}
"""By dtype, the largest relative error of a token's output."""
STEP_BIAS = -6.0
"""With this bias and a rate of 1, a head remembers for a few hundred tokens."""


def check_scan(forward: PackedForward) -> str | None:
    """Return why the plan's scan is wrong for the model's recurrent layers, or None."""
    assert forward.plan.scan is not None
    try:
        if _is_accurate(forward.model, forward.plan.scan):
            return None
    except Exception as error:  # Compilers and optional kernel packages raise many types.
        if is_out_of_memory(error):
            raise
        return summarize_error(error)
    return "its output differs from Transformers'"


@disable_tf32()
@torch.inference_mode()
def _is_accurate(model: LoadedModel, name: ScanName) -> bool:
    chats = build_trial_chats(model.module.config, 2 * SCAN_PROMPT_TOKENS, SCAN_PROMPT_TOKENS)
    batch = pack(chats, "fast", MIN_SHARED_TOKENS)
    generator = torch.Generator().manual_seed(0)

    def draw(*shape: int) -> Tensor:
        return torch.randn(shape, generator=generator).to(model.device, model.dtype)

    layer = read_recurrence(model.recurrent_layers[0])
    layer = replace(
        layer,
        conv_weight_CW=draw(*layer.conv_weight_CW.shape),
        log_rate_H=draw(layer.n_value_heads) / 4,
        step_bias_H=draw(layer.n_value_heads) + STEP_BIAS,
        norm_weight_V=draw(layer.value_size),
    )
    n_rows = batch.n_unique_tokens
    inputs = (
        draw(n_rows, len(layer.conv_weight_CW)),
        draw(n_rows, 2 * layer.n_value_heads),
        draw(n_rows, layer.n_value_heads, layer.value_size),
    )
    actual = prepare_scan(name, batch, model.device)(*inputs, layer)
    for index, chat in enumerate(chats):
        rows = torch.from_numpy(batch.find_rows(index, np.arange(chat.n_tokens))).to(model.device)
        mixed, gates, output_gate = (x[rows].float() for x in inputs)
        expected = _scan_whole_chat(mixed, gates, output_gate, layer)
        error = measure_relative_error(actual[rows].flatten(1), expected.flatten(1))
        if error > TOLERANCE[model.dtype]:
            return False
    return True


def _scan_whole_chat(mixed: Tensor, gates: Tensor, gate: Tensor, layer: Recurrence) -> Tensor:
    n_earlier = layer.n_earlier_tokens
    windows = pad(mixed, (0, 0, n_earlier, 0)).unfold(0, n_earlier + 1, 1)
    activated = silu((windows * layer.conv_weight_CW).sum(-1))
    key_width = layer.n_key_heads * layer.key_size
    query, key, value = activated.tensor_split([key_width, 2 * key_width], 1)
    strength, step = gates.chunk(2, 1)
    scanned, _ = run_torch_rule(
        torch.unflatten(query, 1, (-1, layer.key_size)),
        torch.unflatten(key, 1, (-1, layer.key_size)),
        torch.unflatten(value, 1, (-1, layer.value_size)),
        -layer.log_rate_H.float().exp() * softplus(step + layer.step_bias_H),
        strength.sigmoid(),
        mixed.new_zeros(1, layer.n_value_heads, layer.key_size, layer.value_size),
        np.array([0, len(mixed)]),
    )
    weight = layer.norm_weight_V.float()
    return rms_norm(scanned, weight.shape, weight, layer.norm_epsilon) * silu(gate)
