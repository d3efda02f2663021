"""Checks that reject a checkpoint before or after Transformers loads it.

Transformers initializes missing tensors randomly, so each replica would return different rewards
under the same revision. It also drops unknown tensors, so the rewards would not be those of the
trained model. Both cases are errors here.
"""

from __future__ import annotations

import re
from importlib.util import find_spec
from typing import Any

from cluster.checkpoint import load_config
from cluster.checkpoint.adapter_embeddings import find_saved_embeddings
from cluster.checkpoint.checkpoint import NO_HEAD_MESSAGE
from cluster.checkpoint.formats import (
    IMAGE_TYPES,
    get_quantization_method,
    require_supported,
)
from cluster.checkpoint.head_detection import has_own_head, is_headless
from cluster.checkpoint.heads.heads import (
    HEAD_DESCRIPTION_FILE,
    LANGUAGE_HEADS,
    Head,
    is_tensor_of_head,
)
from cluster.checkpoint.model_files import (
    ADAPTER_CONFIG,
    find_base_model,
    format_names,
    has_bundled_adapter,
    read_json_file,
    require_weights,
)
from cluster.checkpoint.quantized_checkpoints import require_dequantizable
from cluster.checkpoint.revisions import reject_other_base
from cluster.checkpoint.tensor_names import is_head, read_tensor_shapes
from cluster.config import EngineConfig
from cluster.errors import ModelRefused, install_hint

LEGACY_TENSORS = re.compile(
    r"(rotary_emb\.inv_freq|masked_bias|attn\.bias|position_ids)$|^roberta\.pooler\."
)
"""Tensors that older versions of Transformers saved and that no forward pass reads."""
BASE_CHANGING_INITS = ("pissa", "olora", "corda", "astra", "loftq")
"""Prefixes of the values of `init_lora_weights` for which PEFT rewrites the base model at load."""
UNREPEATABLE_INITS = ("pissa_niter", "lora_ga")
"""Those that changed the base model in training, by a random SVD or by gradients."""
CHANGES_BASE_MESSAGE = (
    "the adapter {!r} changes the weights of its base model ({}), so it cannot share them. Serve "
    "it as a model of its own, or convert it to a plain LoRA adapter "
    "(path_initial_model_for_weight_conversion in PEFT's save_pretrained)"
)


def require_compatible_adapter(config: EngineConfig, base: EngineConfig) -> None:
    """Check that the adapter `config.model` can be loaded on the model `base`, without loading.

    Raises:
        ModelRefused: The adapter was trained on another model, `base` is itself an adapter, neither
            has a reward head, the adapter would change `base`, or PEFT is not installed.
    """
    reject_other_base(config, base)
    require_adapter_support(config)
    if find_base_model(base) is not None:
        raise ModelRefused(
            f"the model {base.model!r} is itself an adapter, so other adapters cannot be added to "
            "it; set its base model as engine.model, and list all adapters in engine.adapters"
        )
    require_unchanged_base(config)
    saved = find_saved_embeddings(config)
    if saved and saved.n_tokens != load_config(base).get_text_config().vocab_size:
        raise ModelRefused(
            f"the adapter {config.model!r} has resized the embeddings to {saved.n_tokens} tokens, "
            "so it cannot share its base model; serve it in a separate service, as its engine.model"
        )
    if is_headless(base) and not has_own_head(config):
        raise ModelRefused(NO_HEAD_MESSAGE.format(config.model))


def require_loadable(config: EngineConfig) -> None:
    """Check that the checkpoint `config.model` can be loaded, without loading its weights.

    Raises:
        ModelRefused: The checkpoint has untrusted code, an unsupported format or a truncated file,
            or it is an adapter and PEFT is not installed.
    """
    reject_untrusted_code(config)
    model_config = load_config(config)
    register_classifier(model_config)
    base = find_base_model(config)
    require_supported(config.model, model_config, base.model if base else None)
    require_adapter_support(config)
    require_weights(config)
    read_tensor_shapes(config)
    if get_quantization_method(model_config):
        require_dequantizable(config)


def reject_untrusted_code(config: EngineConfig) -> None:
    """Raise ModelRefused if the checkpoint has custom code and `trust_remote_code` is off.

    Loading the model without that code could give different rewards.
    """
    if getattr(load_config(config), "auto_map", None) and not config.trust_remote_code:
        raise ModelRefused(
            f"{config.model!r} requires custom Python code from the checkpoint; review that code, "
            "then allow it with trust_remote_code (--trust-remote-code)"
        )


def require_adapter_support(config: EngineConfig) -> None:
    """Raise ModelRefused for an adapter if PEFT is missing or its base model is unsuitable."""
    _reject_unrepeatable_init(config)
    base = find_base_model(config)
    if base is not None and has_bundled_adapter(base):
        raise ModelRefused(
            f"cannot load the adapter {config.model!r}: the folder of its base model "
            f"{base.model!r} already contains an adapter; merge that one into the base model first "
            "(PEFT's merge_and_unload, then save_pretrained)"
        )
    if (base is not None or has_bundled_adapter(config)) and find_spec("peft") is None:
        verb = "is" if base else "contains"
        raise ModelRefused(
            f"{config.model!r} {verb} an adapter, which requires the peft package; run: "
            f"{install_hint('train')}"
        )


def require_unchanged_base(config: EngineConfig) -> None:
    """Raise ModelRefused if the adapter `config.model` needs other weights than its base's."""
    _reject_unrepeatable_init(config)
    if changes_base(config):
        cause = f"init_lora_weights: {_read_lora_init(config)}"
        raise ModelRefused(CHANGES_BASE_MESSAGE.format(config.model, cause))


def _reject_unrepeatable_init(config: EngineConfig) -> None:
    if (init := _read_lora_init(config)).startswith(UNREPEATABLE_INITS):
        raise ModelRefused(
            f"the adapter {config.model!r} was trained on base weights that were changed in a way "
            f"that loading cannot repeat (init_lora_weights: {init}), so the rewards would be "
            "wrong. Save it as a plain LoRA adapter (path_initial_model_for_weight_conversion in "
            "PEFT's save_pretrained). If its base model already has the changed weights, set "
            f"init_lora_weights to true in its {ADAPTER_CONFIG}"
        )


def changes_base(config: EngineConfig) -> bool:
    """Return whether `config.model` is an adapter that is known to rewrite its base at load."""
    return _read_lora_init(config).startswith(BASE_CHANGING_INITS)


def _read_lora_init(config: EngineConfig) -> str:
    return str(read_json_file(config, ADAPTER_CONFIG).get("init_lora_weights")).lower()


def reject_missing_tensors(model: str, report: Any, new: str | None = None) -> None:
    """Raise ModelRefused for a tensor that is missing or has the wrong shape.

    Args:
        model: The model's name, for the message.
        report: Transformers' loading info.
        new: The name of a top-level layer, such as `score`, whose tensors may be missing from the
            checkpoint.
    """
    missing = sorted(name for name in report["missing_keys"] if name.split(".")[0] != new)
    if missing:
        raise ModelRefused(
            f"the checkpoint {model!r} lacks {format_names(missing)}, which would be initialized "
            "randomly; save the full model again"
        )
    mismatched = (entry[0] for entry in report["mismatched_keys"])
    if misshapen := sorted(name for name in mismatched if name.split(".")[0] != new):
        raise ModelRefused(
            f"the checkpoint {model!r} has tensors whose shapes do not match its config.json "
            f"({format_names(misshapen)}); save the model again with save_pretrained"
        )


def require_exact_tensors(model: str, report: Any, module: Any, head: Head | None) -> None:
    """Raise ModelRefused unless the checkpoint has exactly the tensors that the model uses.

    It may also have the head of the language model that it was trained from.

    Args:
        model: The model's name, for the message.
        report: Transformers' loading info for `module`.
        module: The loaded model, without `head`.
        head: The custom head, whose tensors are loaded separately.
    """
    backbone = module.base_model_prefix
    architecture = type(module).__name__
    unused = sorted(name for name in report["unexpected_keys"] if not LEGACY_TENSORS.search(name))
    if head is not None:
        unused = [name for name in unused if not is_tensor_of_head(head, name)]
    heads = [name for name in unused if is_head(name, backbone)]
    if head is None and heads and any(name.startswith("score.") for name in report["missing_keys"]):
        if all(name.partition(".")[0] in LANGUAGE_HEADS for name in heads):
            raise ModelRefused(
                f"{model!r} is a language model without a reward head. If its token logits are the "
                "reward, select a head that reads them with --head, such as `nemotron`. Otherwise, "
                "train a head with `reward-cluster train`"
            )
        raise ModelRefused(
            f"{model!r} has {format_names(heads)} instead of a linear `score` layer, and these "
            f"tensors match no known reward head; describe the head in {HEAD_DESCRIPTION_FILE} "
            "(see 'Reward heads' in the docs)"
        )
    reject_missing_tensors(model, report, new=None if head is None else "score")
    unused = [name for name in unused if name.partition(".")[0] not in LANGUAGE_HEADS]
    if heads := [name for name in heads if name in unused]:
        raise ModelRefused(
            f"the checkpoint {model!r} has {format_names(heads)}, which its architecture does not "
            "use, so the rewards would be wrong. If these tensors belong to the reward head, "
            f"describe it in {HEAD_DESCRIPTION_FILE}"
        )
    if unused:
        raise ModelRefused(
            f"the checkpoint {model!r} has {format_names(unused)}, which {architecture} does not "
            "use, so the rewards would be wrong. The checkpoint's config.json probably lacks a "
            "quantization_config or names another architecture; save the model again with the "
            "model class used in training"
        )


def register_classifier(config: Any) -> None:
    """Register an `AutoModelForSequenceClassification` class for a causal LM without one.

    Like Transformers' own classifiers, the class has the language model's backbone and a linear
    `score` layer that reads the last token. Other architectures are left unchanged.
    """
    from transformers import (
        MODEL_FOR_CAUSAL_LM_MAPPING,
        MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING,
        MODEL_MAPPING,
        AutoModelForSequenceClassification,
        PreTrainedModel,
    )
    from transformers.modeling_layers import GenericForSequenceClassification

    config_class = type(config)
    generates = config_class in MODEL_FOR_CAUSAL_LM_MAPPING or config.model_type in IMAGE_TYPES
    if config_class in MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING or not generates:
        return
    backbone: Any = MODEL_MAPPING[config_class]
    pretrained_base = next(
        base for base in backbone.__mro__[1:] if issubclass(base, PreTrainedModel)
    )
    name = f"{backbone.__name__.removesuffix('Model')}ForSequenceClassification"
    classifier = type(
        name, (GenericForSequenceClassification, pretrained_base), {"config_class": config_class}
    )
    # Transformers needs `exist_ok` to register a class for one of its built-in configs.
    AutoModelForSequenceClassification.register(config_class, classifier, exist_ok=True)
    if config_class not in MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING:  # Version 5.18 ignores it.
        vars(MODEL_FOR_SEQUENCE_CLASSIFICATION_MAPPING)["_extra_content"][config_class] = classifier
