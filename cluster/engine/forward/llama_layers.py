"""The fused forward pass of Llama, Mistral, Qwen2 and Qwen3 models, for any device.

The query, key and value projections share one matmul, and so do the MLP's gate and up projections.
Each step between the matmuls is one call of a `Kernels` method. After the last layer's attention,
only the tokens that the reward head reads (the pooled tokens) are computed. The weights are shared
with the Transformers model, not copied. `lora.py` adds a plain LoRA adapter to the matmuls.

All steps but attention are row-wise, so a long chat runs them in pieces, as in PrefillOnly (arXiv
2505.07203). Only its hidden states, queries, keys and values are then whole.

A model's config may enable a feature that this forward pass ignores, so a self-check at load
compares it with the Transformers layers.

Shape legend: T tokens, N pooled tokens, D hidden size.
"""

from __future__ import annotations

from functools import partial
from typing import Any, TypeGuard

import torch
from torch import Tensor

from cluster.checkpoint.formats import IMAGE_TYPES, get_text_model
from cluster.engine.batch.padding import map_rows
from cluster.engine.kernels import Kernels, gpu, list_supported_kernels, load_kernels
from cluster.engine.kernels.attention import AttentionFn, LayerAttention
from cluster.engine.weights import lora
from cluster.engine.weights.fp8 import Fp8Linear, find_fp8_layers
from cluster.engine.weights.merged_linear import Matmul, NativeLinear, can_merge, is_merged, merge

THREE_AXIS_FAMILIES = ("Qwen2VLText", "Qwen2_5_VLText")
"""Their positions have a time, a height and a width, which are equal for text."""
FAMILIES = ("Llama", "Mistral", "Qwen2", "Qwen3", *THREE_AXIS_FAMILIES)


class LlamaLayers:
    """The fused decoder of a Llama-like model, from the embedding to the final norm.

    The module's weights become views of the merged matrices. Its Transformers forward and in-place
    weight updates keep working, and later instances reuse the merged matrices.

    Args:
        module: A Transformers model with a head.
        kernels: One of `list_kernel_choices(module)`.

    Raises:
        RuntimeError: The kernels cannot be built.
    """

    def __init__(self, module: Any, kernels: str) -> None:
        body = _get_decoder(module)
        self._body = body
        self._ops = load_kernels(kernels, body.norm.weight.device, body.norm.weight.dtype)
        self._layers = [_Layer(layer, self._ops) for layer in body.layers]

    def list_matmuls(self) -> list[Matmul]:
        """Return every linear layer that a forward pass calls."""
        return [
            matmul
            for layer in self._layers
            for linear in (layer.qkv, layer.output, layer.gate_up, layer.down)
            for matmul in (linear.matmuls if isinstance(linear, lora.LoraLinear) else [linear])
        ]

    @property
    def has_native_matmuls(self) -> bool:
        return all(isinstance(layer, NativeLinear) for layer in self.list_matmuls())

    @torch.inference_mode()
    def compute_pooled(
        self,
        ids_T: Tensor,
        positions_T: Tensor,
        attend: AttentionFn,
        rows_N: Tensor,
        max_rows: int = 0,
    ) -> Tensor:
        """Run the decoder, and return the final hidden states [N, D] at token indices `rows_N`.

        Args:
            max_rows: The most tokens that a row-wise step processes at once, or 0 for all.
        """
        body = self._body
        layers = self._layers[: len(body.layers)]  # A self-check may run only the first layers.
        x_TD = body.embed_tokens(ids_T)
        rotary = _compute_rotary(body, x_TD, positions_T)
        delta_TD = None
        for layer in layers:  # Each whole tensor is freed before the next but one is allocated.
            qkv = map_rows(partial(self._project, layer), max_rows, x_TD, delta_TD, *rotary)
            del delta_TD
            attended = _attend(layer, qkv, attend)
            del qkv
            if layer is layers[-1]:
                attended, x_TD = (x.index_select(0, rows_N) for x in (attended, x_TD))
            finish = partial(self._finish_layer, layer)
            delta_TD = map_rows(finish, max_rows, x_TD, attended, spare=attended)
            del attended
        return self._ops.add_norm(x_TD, delta_TD, body.norm.weight, body.norm.variance_epsilon)

    def _project(
        self, layer: _Layer, x_TD: Tensor, delta_TD: Tensor | None, *rotary: Tensor
    ) -> Tensor:
        """Add `delta_TD` to `x_TD`, and return the layer's rotated queries, keys and values."""
        cosine, sine = rotary
        qkv = self._multiply_normed(layer.qkv, x_TD, delta_TD, layer.norm)
        qkv = qkv.view(len(x_TD), -1, layer.head_size)
        self._ops.rotate(
            qkv, layer.n_kv, cosine, sine, layer.head_norm_weights, layer.head_norm_eps
        )
        return qkv

    def _finish_layer(self, layer: _Layer, x_TD: Tensor, attended: Tensor) -> Tensor:
        """Add the attention's output to `x_TD`, and return the MLP's output."""
        gate_up = self._multiply_normed(layer.gate_up, x_TD, layer.output(attended), layer.mlp_norm)
        return self._run_mlp(layer, gate_up)

    def _multiply_normed(
        self, linear: Matmul | lora.LoraLinear, x_TD: Tensor, delta_TD: Tensor | None, norm: Any
    ) -> Tensor:
        """Add `delta_TD` to `x_TD`, and return `linear` of the normalized sum."""
        arguments = x_TD, delta_TD, norm.weight, norm.variance_epsilon
        if self._takes_fp8(linear):
            return linear.multiply(*gpu.add_norm_to_fp8(*arguments), x_TD.dtype)
        out: Tensor = linear(self._ops.add_norm(*arguments))
        return out

    def _run_mlp(self, layer: _Layer, gate_up: Tensor) -> Tensor:
        down = layer.down
        if self._takes_fp8(down):
            return down.multiply(*gpu.silu_mul_to_fp8(gate_up), gate_up.dtype)
        out_TD: Tensor = down(self._ops.silu_mul(gate_up))
        return out_TD

    def _takes_fp8(self, linear: Matmul | lora.LoraLinear) -> TypeGuard[Fp8Linear]:
        """Return whether the kernel before `linear` should quantize its input."""
        return self._ops is gpu and isinstance(linear, Fp8Linear) and linear.rounding.enabled


def _compute_rotary(body: Any, x_TD: Tensor, positions_T: Tensor) -> tuple[Tensor, Tensor]:
    """Return the cosines and the sines of the rotary embedding, with one row for each token."""
    positions = positions_T[None]
    if type(body).__name__.removesuffix("Model") in THREE_AXIS_FAMILIES:
        positions = positions.expand(3, -1, -1)  # Transformers 5.17 does not broadcast them.
    cosine, sine = body.rotary_emb(x_TD[None], position_ids=positions)
    if len(cosine) != 1:
        raise RuntimeError("this Transformers version keeps the rotary axes apart; upgrade it")
    return cosine[0].contiguous(), sine[0].contiguous()


def _attend(layer: _Layer, qkv: Tensor, attend: AttentionFn) -> Tensor:
    query, key, value = torch.split(qkv.transpose(0, 1), [layer.n_heads, layer.n_kv, layer.n_kv])
    return attend(query, key, value, layer.attention).flatten(1)


class _Layer:
    """The merged weights and the attention settings of one decoder layer."""

    def __init__(self, layer: Any, ops: Kernels) -> None:
        attention = layer.self_attn
        self.head_size: int = attention.head_dim
        self.n_heads: int = attention.q_proj.out_features // self.head_size
        self.n_kv: int = attention.k_proj.out_features // self.head_size
        groups = _group_base_layers(layer)
        # Moving all of a layer's matrices leaves one gap in GPU memory, which the next layer fills.
        move = layer.input_layernorm.weight.is_cuda and not is_merged(groups[0])
        self.qkv, self.output, self.gate_up, self.down = (
            lora.add_lora(merge(group, ops, move), projections)
            for group, projections in zip(groups, _group_projections(layer), strict=True)
        )
        if move:
            torch.cuda.empty_cache()
        self.norm = layer.input_layernorm
        self.mlp_norm = layer.post_attention_layernorm
        self.head_norm_weights: tuple[Tensor, Tensor] | None = None
        self.head_norm_eps = 0.0
        if hasattr(attention, "q_norm"):
            self.head_norm_weights = attention.q_norm.weight, attention.k_norm.weight
            self.head_norm_eps = attention.q_norm.variance_epsilon
        owner = attention.config if "Mistral" in type(layer).__name__ else attention
        window = getattr(owner, "sliding_window", None)
        self.attention = LayerAttention(attention.scaling, window, layer=attention.layer_idx)


def is_llama_like(module: Any) -> bool:
    """Return whether the fused layers implement the architecture of `module`."""
    body = _get_decoder(module)
    is_known = type(body).__name__ in {f"{family}Model" for family in FAMILIES}
    return is_known and body.config.hidden_act == "silu"


def has_merged_weights(module: Any) -> bool:
    """Return whether the fused layers of a Llama-like `module` would move no weight of its base."""
    layers = _get_decoder(module).layers
    return all(is_merged(group) for layer in layers for group in _group_base_layers(layer))


def list_kernel_choices(module: Any) -> list[str]:
    """Return the names of the kernels that suit the device and dtype of `module`, fastest first.

    The list is empty if the fused forward does not support the model.
    """
    body = _get_decoder(module)
    if not is_llama_like(module) or lora.find_unsupported_feature(module):
        return []
    if lora.has_adapter(module) and find_fp8_layers(module):
        return []
    if not all(can_merge(group) for layer in body.layers for group in _group_base_layers(layer)):
        return []
    weight = body.norm.weight
    first = body.layers[0]
    widths = len(weight), first.mlp.down_proj.in_features, first.self_attn.head_dim
    return list_supported_kernels(weight.device, weight.dtype, widths)


def merge_weights(module: Any) -> None:
    """Lay out the weights of `module` as the fused layers need them, if those support it."""
    if list_kernel_choices(module):
        LlamaLayers(module, "torch")


def _get_decoder(module: Any) -> Any:
    """Return the module with the layers. Other models with towers may change their inputs."""
    can_see = module.config.model_type in IMAGE_TYPES
    return get_text_model(module) if can_see else module.base_model


def _group_base_layers(layer: Any) -> list[list[Matmul]]:
    """Return `_group_projections` without their adapter."""
    return [list(map(lora.get_base_layer, group)) for group in _group_projections(layer)]


def _group_projections(layer: Any) -> list[list[Any]]:
    """Return the projections of a decoder layer, grouped by their input."""
    attention = layer.self_attn
    mlp = layer.mlp
    return [
        [attention.q_proj, attention.k_proj, attention.v_proj],
        [attention.o_proj],
        [mlp.gate_proj, mlp.up_proj],
        [mlp.down_proj],
    ]
