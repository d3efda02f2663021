"""The files of a checkpoint: its folder, its download, and the base model of an adapter.

A model is a local folder, a built-in model or a Hub snapshot. Nothing here loads weights.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from importlib.resources import files
from pathlib import Path
from typing import Any

from cluster.checkpoint import hub
from cluster.checkpoint.formats import ENCODER_TYPES
from cluster.checkpoint.tensor_files import list_weight_names, read_shapes
from cluster.config import BUILT_IN_MODELS, EngineConfig, split_revision
from cluster.config.model_choice import require_model
from cluster.errors import ConfigError, ModelRefused
from cluster.installation import INSTALL_SERVICE_HINT, is_client_only

ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
OPENRLHF_KEYS = frozenset({"value_head_prefix", "normalize_reward"})
"""The keys that OpenRLHF adds to config.json."""
VOCABULARY_FILES = ("tokenizer.json", "tekken.json", "*vocab*", "*.model*", "*.tiktoken", "*.spm")
_DOWNLOAD_RECORD = ".cache/huggingface/download/config.json.metadata"
"""A file that `hf download --local-dir` writes."""
_CHECKPOINT_FOLDERS = ("*", "*/checkpoint-*", "checkpoints*/*", "checkpoints/*/model")
"""Where trainers save checkpoints inside their output folder."""


def locate(model: str) -> str:
    """Return the folder of a built-in model, or else `model` itself: a folder or a Hub name.

    Raises:
        ModelRefused: `model` is empty, or it is built in and only the client is installed.
    """
    require_model(model)
    if model not in BUILT_IN_MODELS:
        return model
    if is_client_only():
        raise ModelRefused(
            f"the model {model!r} needs the whole reward-cluster package; {INSTALL_SERVICE_HINT}"
        )
    return str(files("cluster") / "assets" / model)


def reject_unreachable(config: EngineConfig) -> None:
    """Raise ModelRefused unless the model is a folder, on the Hub or in the Hub's local cache."""
    resolve_model_folder(config)


def fetch(config: EngineConfig) -> EngineConfig:
    """Pin the Hub revisions in `config`, and download the weights that are not local yet.

    This covers the model, its adapters, and its base model if the model is itself an adapter.

    Returns:
        `config` with every Hub revision replaced by its commit.

    Raises:
        ModelRefused: A model cannot be found or downloaded.
    """
    config = pin(config)
    download(config)
    return config


def download(config: EngineConfig) -> None:
    """Download the model's weights from the Hub, unless they are already on this machine.

    If `config.model` is a LoRA adapter, the weights of its base model are downloaded.
    """
    if snapshot := resolve_snapshot(find_base_model(config) or config):
        hub.download_weights(snapshot)


def pin(config: EngineConfig) -> EngineConfig:
    """Replace every Hub revision in `config` by its current commit. No weights are downloaded.

    The path of a chat template file is replaced by the file's content, because clients on other
    machines cannot read the path.
    """
    if config.chat_template:
        config = replace(config, chat_template=read_chat_template(config.chat_template))
    if snapshot := resolve_snapshot(config, refresh=True):
        config = replace(config, revision=snapshot.commit)
    if base := find_base_model(config):
        require_base(config, base, refresh=True)
    adapters = dict(config.adapters)
    for name, adapter in build_adapter_configs(config).items():
        # A missing adapter is reported when it is loaded. One that is already loaded keeps working.
        with suppress(ModelRefused):
            if snapshot := resolve_snapshot(adapter, refresh=True):
                adapters[name] = f"{adapter.model}@{snapshot.commit}"
    return replace(config, adapters=adapters)


def list_weight_files(config: EngineConfig) -> list[Path]:
    """Return the weight files of `config.model`, or [] if they are not fully downloaded.

    For an adapter, the result includes the weight files of its base model.

    Raises:
        ModelRefused: A local folder lacks a shard that its index lists.
    """
    if base := find_base_model(config):
        base_files = list_weight_files(base)
        return [*base_files, find_adapter_weights(config)] if base_files else []
    snapshot = resolve_snapshot(config)
    folder = resolve_model_folder(config)
    if snapshot and snapshot.list_missing_weights():
        return []
    paths = [folder / name for name in list_weight_names(folder)]
    if absent := [path.name for path in paths if not path.exists()]:
        raise ModelRefused(
            f"the checkpoint {config.model!r} lacks {format_names(absent)}; copy or download all "
            "of its weight files"
        )
    return paths


def require_weights(config: EngineConfig) -> None:
    """Raise ModelRefused unless weights in a supported format are local or can be downloaded."""
    config = find_base_model(config) or config
    snapshot = resolve_snapshot(config)
    if list_weight_names(resolve_model_folder(config), snapshot.sizes if snapshot else None):
        return
    if has_bundled_adapter(config) and _lacks_openrlhf_head(config):
        raise ModelRefused(
            f"{config.model!r} is a LoRA run of OpenRLHF, which does not save the random weights "
            "of the reward head, so its files cannot give its rewards; train without LoRA "
            "(--ds.lora.rank 0)"
        )
    if has_bundled_adapter(config):
        raise ModelRefused(
            f"{config.model!r} has a config.json and an adapter, but no full model weights. To "
            "load it as an adapter of its base model, remove config.json from a copy of the folder"
        )
    if snapshot and not snapshot.sizes:
        raise ModelRefused(
            f"the cached copy of {config.model!r} has no weights, and the Hub is unavailable; load "
            "the model once with access to the Hub"
        )
    raise ModelRefused(
        f"{config.model!r} has no weights: expected model.safetensors, pytorch_model.bin, or an "
        "index of their shards; save the model with save_pretrained"
    )


def _lacks_openrlhf_head(config: EngineConfig) -> bool:
    fields = read_config_json(config)
    if not OPENRLHF_KEYS & fields.keys():
        return False
    head = f".{fields.get('value_head_prefix', 'score')}."
    saved = read_shapes(find_adapter_weights(config))
    return not any(head in name and ".lora_" not in name for name in saved)


def reject_run_folder(config: EngineConfig) -> None:
    """Raise ModelRefused if `config.model` is no checkpoint itself, but contains some."""
    configs = ("config.json", ADAPTER_CONFIG)
    if any(find_file(config, name) for name in configs):
        return
    folder = resolve_model_folder(config)
    patterns = (f"{inside}/{name}" for inside in _CHECKPOINT_FOLDERS for name in configs)
    paths = [path for pattern in patterns for path in folder.glob(pattern) if path.exists()]
    paths.sort(key=lambda path: path.stat().st_mtime_ns, reverse=True)
    if names := list(dict.fromkeys(str(path.parent) for path in paths)):
        raise ModelRefused(
            f"{config.model!r} has no config.json or {ADAPTER_CONFIG}, but contains checkpoints; "
            f"specify one of them (newest first): {format_names(names)}"
        )


def is_encoder(config: EngineConfig) -> bool:
    """Return whether the model is a bidirectional encoder, such as BERT."""
    return read_config_json(find_base_model(config) or config).get("model_type") in ENCODER_TYPES


def read_chat_template(setting: str) -> str:
    """Return the Jinja source of a `chat_template` setting, which is source text or a file path.

    Raises:
        ConfigError: The file cannot be read or is not a Jinja template.
    """
    if "{{" in setting:
        return setting
    try:
        source = Path(setting).read_text("utf-8-sig")
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"chat_template {setting!r:.200} is neither a Jinja template nor a readable UTF-8 file "
            f"({error}); correct the path or the file's encoding"
        ) from None
    if "{{" not in source or setting.endswith(".json"):
        raise ConfigError(
            f"the chat_template file {setting} is not a Jinja template; the file must contain only "
            "the template's source, not JSON"
        )
    return source


def read_config_json(config: EngineConfig) -> dict[str, Any]:
    """Return the parsed config.json of `config.model`, or {} if it has none, as adapters do."""
    return read_json_file(config, "config.json")


def read_json_file(config: EngineConfig, name: str) -> dict[str, Any]:
    """Return the JSON object in the file `name` of `config.model`, or {} if there is no file."""
    path = find_file(config, name)
    return _read_json_object(path) if path else {}


def _read_json_object(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_text("utf-8")))
    except (ValueError, TypeError) as error:
        raise ModelRefused(f"{path} is not a JSON object ({error}); correct the file") from None


def format_names(names: Sequence[str]) -> str:
    """Join the first three of `names` and count the others, for an error message."""
    more = f" and {len(names) - 3} more" if len(names) > 3 else ""
    return ", ".join(names[:3]) + more


def resolve_model_folder(config: EngineConfig) -> Path:
    """Return the local folder of `config.model`, which for a Hub model is in the Hub's cache.

    The folder of a Hub model may lack the weights until `fetch` has been called.

    Raises:
        ModelRefused: The model cannot be found.
    """
    snapshot = resolve_snapshot(config)
    return snapshot.folder if snapshot else Path(locate(config.model))


def resolve_snapshot(config: EngineConfig, refresh: bool = False) -> hub.Snapshot | None:
    """Return the Hub snapshot of `config.model`, or None for a local folder."""
    if Path(locate(config.model)).is_dir():
        return None
    if config.model.startswith(("/", ".", "~")) or config.model.count("/") > 1:
        raise ModelRefused(
            f"model {config.model!r} is not on this machine: the folder does not exist. Specify a "
            "local folder or a Hub model (owner/name)"
        )
    return hub.resolve(config.model, config.revision, refresh)


def is_from_hub(config: EngineConfig) -> bool:
    """Return whether the model is a Hub name, a folder in the Hub's cache, or a download."""
    if resolve_snapshot(config):
        return True
    folder = resolve_model_folder(config).resolve()
    is_cached = any(each.match("models--*/snapshots") for each in folder.parents)
    return is_cached or (folder / _DOWNLOAD_RECORD).exists()


def find_base_model(config: EngineConfig) -> EngineConfig | None:
    """Return the config of the base model if `config.model` is an adapter, or else None."""
    if find_file(config, "config.json"):
        return None
    path = find_file(config, ADAPTER_CONFIG)
    if path is None:
        return None
    fields = _read_json_object(path)
    base = fields.get("base_model_name_or_path")
    if not base:
        raise ModelRefused(
            f"the adapter {config.model!r} does not name its base model; set "
            f"base_model_name_or_path in its {ADAPTER_CONFIG}"
        )
    return replace(config, model=str(base), revision=fields.get("revision"))


def has_bundled_adapter(config: EngineConfig) -> bool:
    """Return whether a full model's folder also contains an adapter, which Transformers applies."""
    return bool(find_file(config, "config.json") and find_file(config, ADAPTER_CONFIG))


def require_base(adapter: EngineConfig, base: EngineConfig, refresh: bool = False) -> None:
    """Raise ModelRefused if `base`, the base model of `adapter`, cannot be found."""
    try:
        resolve_snapshot(base, refresh)
    except ModelRefused as error:
        raise ModelRefused(
            f"cannot find the base model of the adapter {adapter.model!r} (base_model_name_or_path "
            f"in its {ADAPTER_CONFIG}): {error.message}"
        ) from error


def build_adapter_configs(config: EngineConfig) -> dict[str, EngineConfig]:
    """Return a config for each of `config.adapters`, by name, with that adapter as its `model`."""
    standalone = replace(config, revision=None, adapters={}, head=None)
    return {
        name: replace(standalone, **split_revision(location))
        for name, location in config.adapters.items()
    }


def find_adapter_weights(config: EngineConfig) -> Path:
    """Return the weight file of an adapter. Raises ModelRefused if there is none."""
    path = find_file(config, ADAPTER_WEIGHTS) or find_file(config, "adapter_model.bin")
    if path is None:
        raise ModelRefused(
            f"the adapter {config.model!r} has no {ADAPTER_WEIGHTS}; save it again with PEFT's "
            "save_pretrained"
        )
    return path


def has_tokenizer_file(config: EngineConfig) -> bool:
    """Return whether there is a tokenizer.json, which loads without custom code."""
    return find_file(config, "tokenizer.json") is not None


def has_vocabulary_file(folder: Path) -> bool:
    """Return whether `folder` has a vocabulary in one of the usual formats."""
    return any(any(folder.glob(pattern)) for pattern in VOCABULARY_FILES)


def resolve_tokenizer_folder(config: EngineConfig) -> Path:
    """Return the local folder of `config.model`, for loading its tokenizer.

    Raises:
        ModelRefused: The model cannot be found, or the Hub is unreachable and the cached copy has
            no vocabulary. Transformers would blame a missing package, or build an empty tokenizer.
    """
    snapshot = resolve_snapshot(config)
    folder = resolve_model_folder(config)
    if snapshot and snapshot.problem and not has_vocabulary_file(folder):
        hub.forget_unverified()
        raise hub.refuse_incomplete(config.model, "the tokenizer", snapshot.problem)
    return folder


def select_tokenizer_source(config: EngineConfig) -> EngineConfig:
    """Return the config of the model from which to load the tokenizer.

    This is `config` itself, except that a LoRA adapter without a tokenizer uses its base model's.
    """
    base = find_base_model(config)
    return config if base is None or find_file(config, "tokenizer_config.json") else base


def find_file(config: EngineConfig, name: str) -> Path | None:
    """Return the path of the file `name` in the folder of `config.model`, or None if absent.

    Use this only for config, tokenizer, adapter and head files, which are always downloaded.
    """
    try:
        path = resolve_model_folder(config) / name
    except ModelRefused:  # An adapter may name its base by a path on another machine.
        return None
    return path if path.exists() else None
