"""Detection of the reward head of a checkpoint or an adapter, from its config and tensor names."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from cluster.checkpoint.heads.heads import HEAD_DESCRIPTION_FILE, Head
from cluster.checkpoint.heads.known_heads import (
    KNOWN_HEADS,
    POLAR_REFERENCE_END,
    apply_openrlhf_normalisation,
    apply_polar_format,
    detect_head_by_class,
    detect_head_by_tensors,
    get_known_head,
)
from cluster.checkpoint.internlm2 import REWARD_MODEL_CLASS
from cluster.checkpoint.labels import build_label_head, list_label_names
from cluster.checkpoint.model_files import (
    build_adapter_configs,
    find_adapter_weights,
    find_base_model,
    find_file,
    is_encoder,
    list_weight_files,
    read_config_json,
    read_json_file,
)
from cluster.checkpoint.tensor_files import read_shapes
from cluster.checkpoint.tensor_names import (
    get_head_layer_name,
    merge_unwrapped,
    normalize_adapter_tensor_name,
    read_shapes_by_file,
    read_tensor_shapes,
)
from cluster.config import EngineConfig
from cluster.config.loader import parse_config, read_yaml
from cluster.data.results import JUDGE_AS_REWARD_MESSAGE
from cluster.errors import ConfigError, ModelRefused, UnknownAdapter

VALUE_HEAD = "value_head.safetensors"
PICKLED_VALUE_HEAD = "value_head.bin"
"""The file name of a separately saved value head in the older, pickled format."""


def is_headless(config: EngineConfig) -> bool:
    """Return whether the base model has no reward head, and relies on its LoRA adapters for one."""
    if not config.adapters or config.head:
        return False
    if saved := read_tensor_shapes(config):
        return "score.weight" not in saved and resolve_custom_head(config) is None
    classes = read_config_json(config).get("architectures") or []
    return any(name.endswith("ForCausalLM") for name in classes)


def resolve_custom_head(config: EngineConfig) -> Head | None:
    """Return the model's custom head, or None if it has one linear `score` layer.

    In order of precedence, the head comes from `config`, from the checkpoint's reward_head.json, or
    from its class and tensor names.

    Raises:
        ModelRefused: The head's description is invalid.
    """
    if is_encoder(config):
        return None
    if is_token_classifier(config) and not (
        config.head or find_file(config, HEAD_DESCRIPTION_FILE)
    ):
        return _describe_token_classifier(config)
    if config.label is not None or config.activation != "none":
        return _resolve_label_head(config)
    if config.head and config.head in KNOWN_HEADS:
        return get_known_head(config.head, read_config_json(find_base_model(config) or config))
    if config.head:
        return _read_head(Path(config.head))
    if description := find_file(config, HEAD_DESCRIPTION_FILE):
        return _read_head(description)
    base = find_base_model(config)
    if base is not None:
        if has_adapter_score(config):
            return None
        value_head = find_value_head_file(config)
        head = (
            detect_head_by_tensors(merge_unwrapped([read_shapes(value_head)]))
            if value_head
            else resolve_custom_head(base)
        )
        if value_head and head is None:
            raise ModelRefused(
                f"{value_head} matches no known reward head; describe its layers in a "
                f"{HEAD_DESCRIPTION_FILE} in the same folder"
            )
        return head
    fields = read_config_json(config)
    remote_shapes = (
        []
        if is_plain_classifier(config) or list_weight_files(config)
        else read_shapes_by_file(config)
    )
    saved_shapes = merge_unwrapped([*remote_shapes, *map(read_shapes, find_head_files(config))])
    head = detect_head_by_class(fields, saved_shapes)
    if head is not None and _is_polar(config, fields):
        return apply_polar_format(head)
    has_score = not saved_shapes or f"{get_head_layer_name(config)}.weight" in saved_shapes
    if head is None and not has_score and "auto_map" not in fields:
        # Custom code may read the head at another token, so only checkpoints without it qualify.
        head = detect_head_by_tensors(saved_shapes)
    if fields.get("normalize_reward"):
        return apply_openrlhf_normalisation(
            head or Head(layers=(get_head_layer_name(config),)), fields
        )
    return head


def _is_polar(config: EngineConfig, fields: Mapping[str, Any]) -> bool:
    """Tell POLAR from InternLM2-Reward, whose class it shares, by its name or its tokenizer.

    InternLM2-Reward reads its reward at the token that ends the reference in POLAR.
    """
    if REWARD_MODEL_CLASS not in (fields.get("architectures") or ()):
        return False
    if re.search(r"(?i)(?<![a-z])polar(?![a-z])", Path(config.model).name):
        return True
    added = read_json_file(config, "tokenizer.json").get("added_tokens") or ()
    ids = {token["id"] for token in added if token["content"] == POLAR_REFERENCE_END}
    return bool(ids - {fields.get("reward_token_id")})


def _resolve_label_head(config: EngineConfig) -> Head:
    """Return a head whose reward is one output of a decoder's classification layer `score`.

    `config.label` selects the output, and `config.activation` may make it a probability.
    """
    if not is_plain_classifier(config) or resolve_custom_head(
        replace(config, label=None, activation="none")
    ):
        raise ModelRefused(
            "--label and --activation require a *ForSequenceClassification model without a custom "
            f"head, and {config.model!r} is not one; remove these options, or describe the model's "
            f"reward head in a {HEAD_DESCRIPTION_FILE} file in its folder"
        )
    if "AutoModelForSequenceClassification" in (read_config_json(config).get("auto_map") or {}):
        raise ModelRefused(
            f"--label and --activation would bypass the custom Python code of {config.model!r}; "
            "remove these options, or describe the model's reward head in a "
            f"{HEAD_DESCRIPTION_FILE} file in its folder"
        )
    n_outputs, *_ = read_tensor_shapes(config).get("score.weight", (2,))
    return build_label_head(config, list_label_names(read_config_json(config), n_outputs))


def _describe_token_classifier(config: EngineConfig) -> Head | None:
    """Return the head of a `*ForTokenClassification` decoder, to be read at the last token.

    The result is None if the model has several labels and none is selected.
    """
    shapes = read_tensor_shapes(config)
    layer = "classifier" if "classifier.weight" in shapes else "score"
    n_outputs, *_ = shapes.get(f"{layer}.weight", (1,))
    names = list_label_names(read_config_json(config), n_outputs)
    if config.label is None and config.activation == "none":
        return Head(layers=(layer,)) if len(names) == 1 else None
    return replace(build_label_head(config, names), layers=(layer,))


def _read_head(path: Path) -> Head:
    """Read a head description from a JSON or YAML file. Raises ModelRefused if it is invalid."""
    known_names = f"Known head names: {', '.join(KNOWN_HEADS)}"
    if not path.exists():
        raise ModelRefused(
            f"reward head {str(path)!r} not found: it is neither a known head name nor a file. "
            f"{known_names}"
        )
    try:
        head = parse_config(Head, read_yaml(path))
        if bool(head.layers) == bool(head.tokens):
            raise ConfigError(
                "a reward head must set exactly one of `layers` and `tokens`: either the names of "
                "its linear layers, or the vocabulary tokens whose logits give the reward"
            )
        if head.normalise != "no" and not head.normaliser:
            raise ConfigError(
                "`normalise` requires the mean and variance of the rewards; set `normaliser` to "
                "NAME, where NAME.mean and NAME.var are tensors in the checkpoint"
            )
    except (OSError, ConfigError) as error:
        raise ModelRefused(
            f"invalid reward head description in {path}: {error}. {known_names}"
        ) from None
    return head


def find_head_files(config: EngineConfig) -> list[Path]:
    """Return the weight files that may contain the reward head's tensors.

    These are the weight files of the model, or of an adapter's base model, and any separate value
    head file that LLaMA-Factory or TRL saved.
    """
    base = find_base_model(config)
    value_head = None if is_plain_classifier(config) else find_value_head_file(config)
    weights = list_weight_files(config) if base is None or value_head else find_head_files(base)
    return [*weights, *([value_head] if value_head else [])]


def find_value_head_file(config: EngineConfig) -> Path | None:
    """Return the separate file in which LLaMA-Factory or TRL saved a value head, if any."""
    if path := find_file(config, VALUE_HEAD) or find_file(config, PICKLED_VALUE_HEAD):
        return path
    # In an adapter's folder, this file is either TRL's value head or an unrelated state dict.
    path = find_file(config, "pytorch_model.bin") if find_base_model(config) else None
    if path is None or has_adapter_score(config):
        return None
    return (
        path
        if any(name.startswith("v_head.") for name in merge_unwrapped([read_shapes(path)]))
        else None
    )


def is_plain_classifier(config: EngineConfig) -> bool:
    """Return whether config.json names a `*ForSequenceClassification` class."""
    classes = read_config_json(config).get("architectures") or []
    return any(name.endswith("ForSequenceClassification") for name in classes)


def is_token_classifier(config: EngineConfig) -> bool:
    """Return whether config.json names a `*ForTokenClassification` class without custom code."""
    fields = read_config_json(config)
    return "AutoModelForTokenClassification" not in (fields.get("auto_map") or {}) and any(
        name.endswith("ForTokenClassification") for name in fields.get("architectures") or []
    )


def has_adapter_score(config: EngineConfig) -> bool:
    """Return whether a LoRA adapter includes `score`, the linear layer that outputs the reward.

    If it does, that layer replaces the one of the base model.
    """
    return "score.weight" in map(
        normalize_adapter_tensor_name, read_shapes(find_adapter_weights(config))
    )


def has_own_head(config: EngineConfig) -> bool:
    """Return whether a LoRA adapter has a reward head, in its weights or in a separate file."""
    return has_adapter_score(config) or bool(
        find_file(config, HEAD_DESCRIPTION_FILE) or find_value_head_file(config)
    )


def require_reward_head(config: EngineConfig, name: str) -> None:
    """Check that the model gives rewards with the adapter `name`.

    The empty name selects the base model without an adapter. It is accepted only if the base model
    has a reward head of its own.

    Raises:
        ConfigError: The head is a judge's, and the adapter does not replace it.
        UnknownAdapter: `name` is not one of `config.adapters`.
    """
    if name not in config.adapters and (name or is_headless(config)):
        raise UnknownAdapter.among(name, config.adapters)
    if config.head == "judge" and not (name and has_own_head(build_adapter_configs(config)[name])):
        raise ConfigError(JUDGE_AS_REWARD_MESSAGE, kind="judge_as_reward")
