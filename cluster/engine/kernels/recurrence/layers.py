"""Runs Transformers' Gated DeltaNet layers on packed batches."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from cluster.engine.batch.packing import Batch
from cluster.engine.batch.padding import replace_forwards
from cluster.engine.kernels.attention import AttentionFn, LayerAttention, Recurrence
from cluster.engine.kernels.recurrence import ScanFn, ScanName, chunked, native
from cluster.engine.kernels.recurrence.delta_rules import is_fla_installed, use_torch_rule

LAYER_CLASSES = ("Qwen3_5GatedDeltaNet", "Qwen3_5MoeGatedDeltaNet", "Qwen3NextGatedDeltaNet")


def prepare_scan(
    name: ScanName, batch: Batch, device: torch.device, call_tokens: int = chunked.FLA_CALL_TOKENS
) -> ScanFn:
    """Return the scan `name` of `batch`. `call_tokens` limits each call to fla."""
    if name == "fla":
        return chunked.prepare_fla(batch, device, call_tokens)
    return (native.prepare if name == "native" else chunked.prepare_torch)(batch, device)


def list_recurrent_layers(module: nn.Module) -> tuple[Any, ...]:
    """Return the Gated DeltaNet layers of `module`."""
    return tuple(part for part in module.modules() if type(part).__name__ in LAYER_CLASSES)


def avoid_fla_in_float32(module: nn.Module) -> AbstractContextManager[None]:
    """Within the block, keep Transformers' forward pass of a float32 `module` from using fla.

    fla multiplies float32 inputs in TF32, whatever torch's setting.
    """
    layers = list_recurrent_layers(module)
    return use_torch_rule([each for each in layers if each.conv1d.weight.dtype is torch.float32])


def list_scan_choices(layer: Any, device: torch.device, dtype: torch.dtype) -> list[ScanName]:
    """Return the scans that may run `layer`, fastest first."""
    if device.type == "cpu" and native.is_supported(read_recurrence(layer), dtype):
        return ["native", "torch"]
    if device.type == "cuda" and dtype.itemsize == 2 and is_fla_installed():
        return ["fla", "torch"]
    return ["torch"]


def read_recurrence(layer: Any) -> Recurrence:
    """Return the parameters of a Transformers layer. They are views, and follow weight updates."""
    return Recurrence(
        layer.num_k_heads,
        layer.head_k_dim,
        layer.conv1d.weight[:, 0],
        layer.A_log,
        layer.dt_bias,
        layer.norm.weight,
        layer.layer_norm_epsilon,
    )


def add_scan(attend: AttentionFn, scan: ScanFn) -> AttentionFn:
    """Return an attention function that sends the calls of recurrent layers to `scan`."""

    def run(query: Tensor, key: Tensor, value: Tensor, layer: LayerAttention) -> Tensor:
        if layer.recurrence is None:
            return attend(query, key, value, layer)
        return scan(key[0], value[0], query.transpose(0, 1), layer.recurrence)

    return run


@contextmanager
def route_to_attention(layers: Sequence[Any], attend: AttentionFn) -> Iterator[None]:
    """Within the `with` block, make the recurrent `layers` call `attend` for their scan."""
    with replace_forwards({layer: partial(_run_packed, layer, attend) for layer in layers}):
        yield


def _run_packed(layer: Any, attend: AttentionFn, hidden_states: Tensor, **_: Any) -> Tensor:
    mixed, gates, output_gate = _project(layer, hidden_states)
    output_gate_THV = output_gate.reshape(-1, layer.num_v_heads, layer.head_v_dim)
    options = LayerAttention(1.0, layer=layer.layer_idx, recurrence=read_recurrence(layer))
    out_THV = attend(output_gate_THV.transpose(0, 1), mixed, gates, options)
    del mixed, output_gate, output_gate_THV
    output: Tensor = layer.out_proj(out_THV.flatten(1)[None])
    return output


def _project(layer: Any, hidden: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return the convolution's input, the scan's gates and the output gate, each [1, T, ...]."""
    if hasattr(layer, "in_proj_qkv"):
        gates = torch.cat([layer.in_proj_b(hidden), layer.in_proj_a(hidden)], 2)
        return layer.in_proj_qkv(hidden), gates, layer.in_proj_z(hidden)
    # Qwen3-Next interleaves its projections by head.
    projections = layer.in_proj_qkvz(hidden), layer.in_proj_ba(hidden)
    *inputs, output_gate, strength, step = layer.fix_query_key_value_ordering(*projections)
    mixed = torch.cat([part.flatten(2) for part in inputs], 2)
    return mixed, torch.cat([strength, step], 2), output_gate.contiguous()
