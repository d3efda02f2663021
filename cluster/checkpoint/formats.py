"""Checks that a checkpoint's architecture and quantization method are supported."""

from __future__ import annotations

import inspect
from importlib.util import find_spec
from typing import Any

from cluster.config import EngineConfig
from cluster.errors import ModelRefused, install_hint

ENCODER_TYPES = (
    "albert",
    "bert",
    "deberta",
    "deberta-v2",
    "distilbert",
    "electra",
    "modernbert",
    "roberta",
    "xlm-roberta",
)
"""Values of `model_type` that are scored as bidirectional encoders."""
IMAGE_TYPES = ("idefics3", "qwen2_vl", "qwen2_5_vl", "qwen3_vl", "qwen3_5")
"""Values of `model_type` whose models can see images. SmolVLM's is the first."""
TOWERS = ("visual", "vision_tower", "audio_tower", "vision_model", "connector")
"""The parts of a backbone that encode images or audio."""
DEQUANTIZED_METHODS = ("fp8", "compressed-tensors", "mxfp4")
"""Quantization methods that Transformers can convert back to ordinary weights while it loads."""
VLLM_METHODS = ("gptq", "awq")
"""Quantization methods that only `replica.backend: vllm` serves."""
RECURRENT_LAYERS = frozenset({"linear_attention", "mamba", "conv", "hybrid"})
"""The layer types of hybrid models that keep a state instead of attending."""
GLOBAL_LAYER_SIZES = {
    "head_dim": "global_head_dim",
    "num_key_value_heads": "num_global_key_value_heads",
}
"""Where older versions of Transformers keep the sizes of Gemma 4's global attention layers."""
VLLM_BATCHES = "`replica.backend: vllm` batches most hybrid models (see 'vLLM backend' in the docs)"


def require_supported(model: str, model_config: Any, base: str | None = None) -> None:
    """Raise ModelRefused for an architecture or a quantization method that is not supported.

    If `model` is an adapter, `base` names the model that `model_config` belongs to.
    """
    from transformers import MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING

    model_type = model_config.model_type
    has_classifier = type(model_config) in MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING
    if getattr(model_config, "is_encoder_decoder", False):
        raise ModelRefused(
            f"cannot load {model!r} ({model_type}): encoder-decoder models are not supported. Use "
            "a decoder-only or encoder-only model, or call this model from a reward function"
        )
    if not has_classifier and not getattr(model_config, "auto_map", None):
        category = "vision model" if hasattr(model_config, "vision_config") else "architecture"
        raise ModelRefused(
            f"cannot load {model!r} ({model_type}): Transformers has no text classifier for this "
            f"{category}. Use a text reward model, or call this model from a reward function"
        )
    method = get_quantization_method(model_config)
    if method and method not in DEQUANTIZED_METHODS:
        if base:
            raise ModelRefused(
                f"cannot load the adapter {model!r}: its base model {base!r} is quantized with "
                f"{method}, which is not supported. Set base_model_name_or_path in its "
                "adapter_config.json to the unquantized model. The rewards then differ from "
                "those of training by the quantization error"
            )
        vllm = ", or serve it with `replica.backend: vllm`" if method in VLLM_METHODS else ""
        raise ModelRefused(
            f"cannot load {model!r} ({method}): this quantization method is not supported. Use an "
            f"unquantized, FP8 or compressed-tensors checkpoint{vllm}"
        )
    if method == "compressed-tensors" and not _can_dequantize_compressed_tensors():
        raise ModelRefused(
            f"{model!r} is quantized with compressed-tensors, which this version of Transformers "
            "cannot dequantize; run: pip install --upgrade transformers"
        )
    if method == "compressed-tensors" and find_spec("compressed_tensors") is None:
        raise ModelRefused(
            f"{model!r} is quantized with compressed-tensors, but that package is not installed; "
            f"run: {install_hint('quantized')}"
        )


def get_text_model(module: Any) -> Any:
    """Return the part of a Transformers model that reads text, without its head and its towers."""
    body = getattr(module, "base_model", module)
    is_smolvlm = type(body).__name__ == "Idefics3Model"
    return getattr(body, "text_model" if is_smolvlm else "language_model", body)


def in_tower(name: str) -> bool:
    """Return whether the module or tensor `name` belongs to one of the `TOWERS`."""
    return any(part in TOWERS for part in name.split(".")[:2])


def list_layer_sizes(text_config: Any, name: str) -> set[int]:
    """Return the values of a size such as `head_dim` in a model's layers, which may differ."""
    is_uneven = getattr(text_config, "is_heterogeneous", False)
    layers = text_config.per_layer_config if is_uneven else [text_config]
    sizes = [getattr(layer, name, None) for layer in layers]
    if not is_uneven and name in GLOBAL_LAYER_SIZES:
        sizes.append(getattr(text_config, GLOBAL_LAYER_SIZES[name], None))
    return {size for size in sizes if isinstance(size, int) and size}


def is_gemma4(model_config: Any) -> bool:
    return str(model_config.model_type).startswith("gemma4")


def is_hybrid(model_config: Any) -> bool:
    """Return whether some layers keep a recurrent or convolutional state instead of a KV cache."""
    text = model_config.get_text_config()
    types = getattr(text, "layer_types", None) or getattr(text, "layers_block_type", None) or ()
    return not RECURRENT_LAYERS.isdisjoint(types)


def has_delta_layers(text_config: Any) -> bool:
    """Return whether a model has the Gated DeltaNet layers that the engine can pack."""
    is_known = text_config.model_type.startswith(("qwen3_5", "qwen3_next"))
    return is_known and is_hybrid(text_config)


def needs_vllm_to_batch(model_config: Any) -> bool:
    """Return whether a model is a hybrid whose recurrent layers the engine cannot pack."""
    return is_hybrid(model_config) and not has_delta_layers(model_config.get_text_config())


def require_encoder_settings(config: EngineConfig, is_adapter: bool) -> None:
    """Raise ModelRefused if `config` enables a decoder-only feature for an encoder model."""
    if is_adapter or config.adapters:
        raise ModelRefused(
            f"cannot load {config.model!r}: adapters are not supported for encoder models. Merge "
            "the adapter into its base model (PEFT's merge_and_unload, then save_pretrained)"
        )
    settings = {
        "head": config.head,
        "quantization": config.quantization,
        "tensor_parallel": config.tensor_parallel > 1,
        f"bos: {config.bos}": config.bos not in ("tokenizer", "template"),
    }
    if unsupported := [name for name, is_set in settings.items() if is_set]:
        raise ModelRefused(
            f"{config.model!r} is an encoder model, which does not support the setting "
            f"`{unsupported[0]}`; remove that setting"
        )


def _can_dequantize_compressed_tensors() -> bool:
    from transformers import CompressedTensorsConfig

    return "dequantize" in inspect.signature(CompressedTensorsConfig).parameters


def get_quantization_method(model_config: Any) -> str:
    """Return the checkpoint's quantization method, or "" if it is not quantized."""
    settings = getattr(model_config, "quantization_config", None)
    return str(settings.get("quant_method", "bitsandbytes")) if settings else ""


def request_dequantization(model_config: Any) -> None:
    """Make Transformers load a quantized checkpoint as ordinary linear layers on every device.

    Transformers' quantized kernels differ between devices, and their batch invariance is unknown.
    """
    if get_quantization_method(model_config):
        model_config.quantization_config = {**model_config.quantization_config, "dequantize": True}
