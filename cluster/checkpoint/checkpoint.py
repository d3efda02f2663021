"""The Transformers config of a checkpoint, and the settings that follow from it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from cluster.checkpoint.formats import require_encoder_settings
from cluster.checkpoint.head_detection import (
    has_adapter_score,
    is_headless,
    is_plain_classifier,
    resolve_custom_head,
)
from cluster.checkpoint.heads.heads import HEAD_DESCRIPTION_FILE
from cluster.checkpoint.labels import list_label_names, select_label
from cluster.checkpoint.model_files import (
    find_base_model,
    find_file,
    format_names,
    has_bundled_adapter,
    is_encoder,
    list_weight_files,
    read_config_json,
    reject_run_folder,
    reject_unreachable,
    require_base,
    resolve_model_folder,
)
from cluster.checkpoint.tensor_files import read_shapes
from cluster.checkpoint.tensor_names import (
    is_head,
    is_internlm2,
    read_tensor_shapes,
)
from cluster.config import BUILT_IN_MODELS, EngineConfig
from cluster.errors import ModelRefused

NO_HEAD_MESSAGE = (
    "neither the adapter {!r} nor its base model has a `score` head. Train the adapter with PEFT's "
    "task_type='SEQ_CLS' or modules_to_save=['score'], so that the head is saved with it"
)


def resolve_load_dtype(config: EngineConfig) -> EngineConfig:
    """Return `config` with `dtype` set to the dtype in which the weights are loaded.

    Encoder models such as BERT are small and published in float32, so they are loaded in float32 if
    the compute dtype (`config.compute`) is left at `auto`. Other models keep `config.dtype`.
    """
    in_float32 = config.compute == "auto" and is_encoder(config)
    return replace(config, dtype="float32") if in_float32 else config


def load_config(config: EngineConfig) -> Any:
    """Return the checkpoint's Transformers config.

    Raises:
        ModelRefused: The checkpoint cannot be found, or its head does not produce a single reward.
            An unreachable Hub is reported within seconds.
    """
    from transformers import AutoConfig, LlamaConfig

    reject_unreachable(config)
    reject_run_folder(config)
    base = find_base_model(config)
    full_model = base or config
    if base is not None:
        require_base(config, base)
    head = resolve_custom_head(config)
    try:
        options: dict[str, Any] = {"trust_remote_code": config.trust_remote_code and head is None}
        if is_internlm2(full_model):
            fields, _ = LlamaConfig.get_config_dict(resolve_model_folder(full_model), **options)
            model_config: Any = LlamaConfig.from_dict(fields | {"model_type": "llama"})
        else:
            model_config = AutoConfig.from_pretrained(resolve_model_folder(full_model), **options)
    except (OSError, ValueError) as error:
        role = f" (the base model of the adapter {config.model!r})" if base else ""
        raise ModelRefused(
            f"cannot load the config of model {full_model.model!r}{role}: {error}. Specify a local "
            "folder, a Hub model that you can access, or a built-in model "
            f"({', '.join(BUILT_IN_MODELS)})"
        ) from error
    if is_encoder(config):
        require_encoder_settings(config, is_adapter=bool(base) or has_bundled_adapter(config))
        _check_encoder_head(config)
        return model_config
    if head is not None or (base is not None and has_adapter_score(config)):
        model_config.num_labels = 1
        if head is not None and hasattr(model_config, "auto_map"):
            del model_config.auto_map  # A custom `Head` replaces the checkpoint's Python code.
        return model_config
    if base is not None and "score.weight" not in (read_tensor_shapes(base) or ["score.weight"]):
        raise ModelRefused(NO_HEAD_MESSAGE.format(config.model))
    if is_headless(config):
        model_config.num_labels = 1
    if getattr(model_config, "num_labels", None) != 1:
        _resolve_num_labels(full_model, model_config)
    return model_config


def _check_encoder_head(config: EngineConfig) -> None:
    """Raise ModelRefused unless an encoder model has a classification head with a usable label."""
    fields = read_config_json(config)
    if fields.get("architectures") and not is_plain_classifier(config):
        raise ModelRefused(
            f"{config.model!r} is an encoder model without a sequence classification head (its "
            f"class is {fields['architectures'][0]}); use a fine-tuned *ForSequenceClassification "
            "model"
        )
    if find_file(config, HEAD_DESCRIPTION_FILE):
        raise ModelRefused(
            f"{config.model!r} is an encoder model, which does not support "
            f"{HEAD_DESCRIPTION_FILE} (a custom reward head); remove that file from the model, and "
            "use --label and --activation to turn a classifier output into the reward"
        )
    try:
        select_label(config, list_label_names(fields))
    except ModelRefused as error:
        raise ModelRefused(f"encoder {error.message}") from None


def _resolve_num_labels(config: EngineConfig, model_config: Any) -> None:
    """Set `model_config.num_labels` to 1 if the saved head has one output.

    Transformers assumes two labels when config.json lists none.

    Raises:
        ModelRefused: The head does not have exactly one output.
    """
    saved_shapes = read_tensor_shapes(config)
    has_default_labels = set(model_config.id2label.values()) <= {"LABEL_0", "LABEL_1"}
    n_outputs = saved_shapes.get("score.weight", (0,))[0]
    # If the shapes are not known yet, the head is checked after the weights are downloaded.
    if has_default_labels and (n_outputs == 1 or not saved_shapes):
        model_config.num_labels = 1
        return
    if n_outputs > 1:
        select_label(config, list_label_names(read_config_json(config), n_outputs))
    n_labels = getattr(model_config, "num_labels", None)
    reason = f"has {n_labels} labels in its config.json instead of one reward output"
    if saved_shapes and not n_outputs:
        heads = sorted(_list_head_tensors(config), key=lambda name: name.startswith("lm_head"))
        reason = (
            f"has no `score` head, only {format_names(heads)}" if heads else "has no reward head"
        )
    raise ModelRefused(
        f"model {config.model!r} {reason}. If its reward is computed from several outputs or from "
        f"language model logits, specify how with --head or in {HEAD_DESCRIPTION_FILE} (see "
        "'Reward heads' in the docs). Otherwise, train a head with `reward-cluster train`"
    )


def _list_head_tensors(config: EngineConfig) -> list[str]:
    """Return the names of the reward head's tensors, including any in separate weight files."""
    files = sorted(
        {*resolve_model_folder(config).glob("*.safetensors"), *list_weight_files(config)}
    )
    return [name for file in files for name in read_shapes(file) if is_head(name, "model")]


def resolve_max_tokens(text_config: Any, max_tokens: int | None) -> int:
    """Return the maximum sequence length: the model's limit, or `max_tokens` if it is lower.

    With YaRN, `max_tokens` can also raise the limit, up to the length that the scaling covers.

    Raises:
        ModelRefused: The model's config has no limit, and `max_tokens` is None.
    """
    names = ("max_position_embeddings", "n_positions", "max_seq_len", "seq_length")
    limits = [getattr(text_config, name, None) for name in names]
    known = [limit for limit in [*limits, max_tokens] if isinstance(limit, int)]
    if not known:
        raise ModelRefused(
            f"the config.json of this {text_config.model_type} model specifies no maximum sequence "
            "length; set max_tokens (--max-tokens)"
        )
    return max(min(known), min(max_tokens or 0, _compute_yarn_length(text_config)))


def _compute_yarn_length(text_config: Any) -> int:
    """Return the length that YaRN extends a model to, or 0. Model cards leave its limit as is."""
    rope = getattr(text_config, "rope_parameters", None) or {}
    by_layer_type = [each for each in rope.values() if isinstance(each, dict)]
    lengths = [0]
    for parameters in by_layer_type or [rope]:
        if parameters.get("rope_type") == "yarn":
            original = parameters.get("original_max_position_embeddings")
            original = original or text_config.max_position_embeddings
            lengths.append(int(original * (parameters.get("factor") or 1)))
    return max(lengths)
