"""Checks for FP8 and compressed-tensors checkpoints that Transformers would load incorrectly.

The checks need no weights in memory, so `reward-cluster doctor` runs them too.
"""

from __future__ import annotations

import re

from cluster.checkpoint.head_detection import resolve_custom_head
from cluster.checkpoint.heads.heads import LANGUAGE_HEADS, is_tensor_of_head
from cluster.checkpoint.model_files import find_base_model, format_names, list_weight_files
from cluster.checkpoint.tensor_files import list_eight_bit_tensors, read_shapes
from cluster.checkpoint.tensor_names import is_internlm2, read_unwrapped_shapes
from cluster.config import EngineConfig
from cluster.errors import ModelRefused

ACTIVATION_SCALES = re.compile(r"\.((input|output)(_global)?|[qkv]|kv)_(scale|zero_point)$")
"""Matches the scales of activations and of the KV cache. The engine ignores these tensors."""


def require_dequantizable(config: EngineConfig) -> None:
    """Reject a quantized checkpoint in which some weights would be used without their scales.

    Raises:
        ModelRefused: A quantized weight has no scale, or is one that the engine reads directly
            from the files (a custom head, InternLM2's attention) and so cannot dequantize.
    """
    full_model = find_base_model(config) or config
    if is_internlm2(full_model):
        raise ModelRefused(
            f"cannot load {full_model.model!r}: quantized InternLM2 checkpoints are not supported. "
            "Use the unquantized checkpoint"
        )
    if quantized := _find_quantized_head_tensors(config, full_model):
        raise ModelRefused(
            f"{full_model.model!r} has a quantized head ({format_names(quantized)}). That is "
            "supported only if the head is a single linear `score` layer and neither --label nor "
            "--activation is set. Exclude the head from quantization, or use the unquantized "
            "checkpoint"
        )
    paths = list_weight_files(full_model)
    parts = (name.rpartition(".") for path in paths for name in read_shapes(path))
    scaled = {layer for layer, _, leaf in parts if leaf.startswith(("weight_scale", "scale"))}
    weights = (
        name for path in paths for name in list_eight_bit_tensors(path) if name.endswith(".weight")
    )
    if unscaled := [name for name in weights if name.removesuffix(".weight") not in scaled]:
        raise ModelRefused(
            f"the checkpoint {full_model.model!r} lacks the quantization scale of "
            f"{format_names(unscaled)}; save the full quantized model again"
        )


def _find_quantized_head_tensors(config: EngineConfig, full_model: EngineConfig) -> list[str]:
    """Return the names of a custom head's quantization tensors, such as `weight_scale`."""
    head = resolve_custom_head(config)
    if head is None:
        return []
    return [
        name
        for name in read_unwrapped_shapes(full_model)
        if ".weight_" in name
        and (
            name.partition(".")[0] in LANGUAGE_HEADS
            if head.tokens
            else is_tensor_of_head(head, name)
        )
    ]
