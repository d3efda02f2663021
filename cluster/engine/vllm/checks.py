"""Checks that reject a checkpoint whose rewards vLLM would not compute as Transformers does."""

from __future__ import annotations

from typing import Any

import torch

from cluster.checkpoint import (
    find_base_model,
    is_encoder,
    is_headless,
    list_weight_files,
    load_config,
    read_shapes,
    resolve_custom_head,
    resolve_max_tokens,
)
from cluster.checkpoint.formats import get_quantization_method
from cluster.checkpoint.head_detection import is_plain_classifier
from cluster.checkpoint.model_files import has_bundled_adapter, require_weights
from cluster.checkpoint.quantized_checkpoints import require_dequantizable
from cluster.checkpoint.tensor_files import Shapes
from cluster.config import EngineConfig
from cluster.engine.weights.loading import load_module
from cluster.errors import ModelRefused

WEIGHT_LAYOUTS = (("weight",), ("qweight", "qzeros", "scales"), ("weight_packed", "weight_scale"))
"""The sets of tensors that can hold the weight of a linear layer in a quantized checkpoint."""
USE_ENGINE = "Set replica.backend to engine"
MERGE = "Merge the adapter into its base model (PEFT's merge_and_unload, then save_pretrained)"


def refuse(config: EngineConfig, reason: str, remedy: str = USE_ENGINE) -> ModelRefused:
    """Return the error for a model or an adapter that the backend cannot serve."""
    return ModelRefused(f"replica.backend: vllm cannot serve {config.model!r}: {reason}. {remedy}")


def require_supported_model(config: EngineConfig) -> None:
    """Raise ModelRefused unless the model is a decoder with one linear `score` layer.

    The weights need not be downloaded yet.
    """
    model_config = load_config(config)
    if is_encoder(config) or getattr(model_config, "is_encoder_decoder", False):
        raise refuse(config, "it is not a decoder-only model")
    if find_base_model(config) or has_bundled_adapter(config):
        raise refuse(config, "it is or contains an adapter", f"{MERGE}, or list it in `adapters`")
    if head := resolve_custom_head(config):
        raise refuse(config, f"vLLM does not compute its custom reward head ({head.description})")
    if is_headless(config):
        raise refuse(config, "only its adapters have a reward head, and vLLM needs one in the base")
    if getattr(model_config, "auto_map", None):
        raise refuse(config, "vLLM would not run the checkpoint's custom Python code")
    if not is_plain_classifier(config):
        raise refuse(config, "its config.json does not name a *ForSequenceClassification class")
    _require_same_positions(config, model_config.get_text_config())
    require_weights(config)


def _require_same_positions(config: EngineConfig, text_config: Any) -> None:
    """Reject RoPE scaling that Transformers selects by a chat's length, and vLLM once at load."""
    rope = getattr(text_config, "rope_parameters", None) or {}
    for parameters in (rope, *(each for each in rope.values() if isinstance(each, dict))):
        if parameters.get("rope_type") == "dynamic":
            raise refuse(config, "vLLM applies its dynamic RoPE scaling to short chats too")
        limit = parameters.get("original_max_position_embeddings", 0)
        is_longer = resolve_max_tokens(text_config, config.max_tokens) > limit
        if parameters.get("rope_type") == "longrope" and is_longer:
            reason = "vLLM would apply its LongRoPE factors for long chats to short chats too"
            raise refuse(config, reason, f"{USE_ENGINE}, or max_tokens to at most {limit}")


def read_saved_shapes(config: EngineConfig) -> Shapes:
    """Return the shape of each downloaded tensor by its saved name, which is what vLLM reads."""
    files = map(read_shapes, list_weight_files(config))
    return {name: shape for shapes in files for name, shape in shapes.items()}


def check_weights(config: EngineConfig) -> Shapes:
    """Check the downloaded tensors, and return the shapes that a weight update must have.

    The result is empty if the model cannot be updated, because it is quantized or sharded, or
    because its `state_dict` has other names than the checkpoint.

    Raises:
        ModelRefused: A tensor is missing, unused, misshapen or saved under an unusual name.
    """
    saved = read_saved_shapes(config)
    model_config = load_config(config)
    shapes = None
    if get_quantization_method(model_config):
        _require_complete_projections(config, model_config, saved)
    else:
        module = load_module(config, torch.float32, torch.device("meta"))
        shapes = {name: tuple(tensor.shape) for name, tensor in module.state_dict().items()}
    if saved.get("score.weight") != (1, model_config.get_text_config().hidden_size):
        raise refuse(config, "it has no unquantized tensor named score.weight with one output")
    return saved if shapes == saved and config.tensor_parallel == 1 else {}


def _require_complete_projections(config: EngineConfig, model_config: Any, saved: Shapes) -> None:
    """Reject a quantized checkpoint that lacks a part of a layer that vLLM fuses, such as k_proj.

    vLLM counts a fused layer as loaded after any of its parts, and leaves the rest uninitialized.
    """
    from transformers import AutoModel

    require_dequantizable(config)
    with torch.device("meta"):
        backbone = AutoModel.from_config(model_config.get_text_config())  # type: ignore[no-untyped-call]
    names = {name.partition("layers.")[2] for name in saved}
    for path, _ in backbone.named_modules():
        layer = path.partition("layers.")[2]
        if layer.endswith("_proj") and not any(
            all(f"{layer}.{leaf}" in names for leaf in leaves) for leaves in WEIGHT_LAYOUTS
        ):
            raise refuse(config, f"it lacks tensors of {path}", "Save the quantized model again")
