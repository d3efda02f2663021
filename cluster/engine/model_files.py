"""The files of a checkpoint: its folder, its download, and the base of an adapter.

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

from cluster.config import EngineConfig, split_revision
from cluster.engine import hub
from cluster.engine.formats import ENCODER_TYPES
from cluster.engine.tensor_files import weight_names
from cluster.errors import ConfigError, ModelRefused

EMBEDDED = ("tiny",)
ADAPTER_CONFIG = "adapter_config.json"
ADAPTER_WEIGHTS = "adapter_model.safetensors"


def locate(model: str) -> str:
    """Return the folder of a built-in model, or else `model` itself: a folder or a Hub name."""
    return str(files("cluster") / "assets" / model) if model in EMBEDDED else model


def reject_unreachable(config: EngineConfig) -> None:
    """Raise ModelRefused unless the model is a folder, on the Hub or in the Hub's local cache."""
    folder_of(config)


def fetch(config: EngineConfig) -> EngineConfig:
    """Download the model, its adapters and its base, unless they are local already.

    Returns:
        `config` with every Hub revision replaced by its commit.

    Raises:
        ModelRefused: A model cannot be found or downloaded.
    """
    config = pin(config)
    download(config)
    return config


def download(config: EngineConfig) -> None:
    """Download the weights of the model, or of an adapter's base, unless they are local."""
    if snapshot := snapshot_of(base_of(config) or config):
        hub.download_weights(snapshot)


def pin(config: EngineConfig) -> EngineConfig:
    """Replace every Hub revision in `config` by its current commit. No weights are downloaded.

    A chat template file is replaced by its content, which clients on other machines need.
    """
    if config.chat_template:
        config = replace(config, chat_template=read_chat_template(config.chat_template))
    if snapshot := snapshot_of(config, refresh=True):
        config = replace(config, revision=snapshot.commit)
    if base := base_of(config):
        require_base(config, base, refresh=True)
    adapters = dict(config.adapters)
    for name, adapter in adapter_configs(config).items():
        with suppress(ModelRefused):  # Loading the adapter reports this, unless it is loaded.
            if snapshot := snapshot_of(adapter, refresh=True):
                adapters[name] = f"{adapter.model}@{snapshot.commit}"
    return replace(config, adapters=adapters)


def weight_files(config: EngineConfig) -> list[Path]:
    """Return the weight files of `config.model`, or none if they are not fully downloaded."""
    if base := base_of(config):
        base_files = weight_files(base)
        return [*base_files, adapter_weights(config)] if base_files else []
    snapshot, folder = snapshot_of(config), folder_of(config)
    if snapshot and snapshot.missing_weights():
        return []
    paths = [folder / name for name in weight_names(folder)]
    if absent := [path.name for path in paths if not path.exists()]:
        raise ModelRefused(f"{config.model!r} lacks {some(absent)}; copy the whole checkpoint")
    return paths


def require_weights(config: EngineConfig) -> None:
    """Raise ModelRefused unless weights in a supported format are local or can be downloaded."""
    config = base_of(config) or config
    snapshot = snapshot_of(config)
    if weight_names(folder_of(config), snapshot.sizes if snapshot else None):
        return
    if has_bundled_adapter(config):
        raise ModelRefused(
            f"{config.model!r} has a config.json and an adapter, but no weights of a whole model. "
            "To load it as an adapter of its base, remove config.json from a copy of the folder"
        )
    if snapshot and not snapshot.sizes:
        raise ModelRefused(
            f"the cached copy of {config.model!r} has no weights; load it once with Hub access"
        )
    raise ModelRefused(
        f"{config.model!r} has no weights in model.safetensors or pytorch_model.bin, whole or "
        "sharded with an index; save the model with save_pretrained"
    )


def is_encoder(config: EngineConfig) -> bool:
    """Return whether the model is a bidirectional encoder, such as BERT."""
    return config_json(base_of(config) or config).get("model_type") in ENCODER_TYPES


def read_chat_template(setting: str) -> str:
    """Return the Jinja source that the `chat_template` setting contains or names."""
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
        raise ConfigError(f"{setting} is not a Jinja template; save only the template in the file")
    return source


def config_json(config: EngineConfig) -> dict[str, Any]:
    """Return the content of config.json, which is empty for an adapter."""
    path = file_of(config, "config.json")
    return _read_json_object(path) if path else {}


def _read_json_object(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_text("utf-8")))
    except (ValueError, TypeError) as error:
        raise ModelRefused(f"{path} is not a JSON object ({error}); correct the file") from None


def some(names: Sequence[str]) -> str:
    """Join the first three of `names` and count the others, for an error message."""
    more = f" and {len(names) - 3} more" if len(names) > 3 else ""
    return ", ".join(names[:3]) + more


def folder_of(config: EngineConfig) -> Path:
    """Return the local folder of `config.model`. A Hub model has its weights there after `fetch`.

    Raises:
        ModelRefused: The model cannot be found.
    """
    snapshot = snapshot_of(config)
    return snapshot.folder if snapshot else Path(locate(config.model))


def snapshot_of(config: EngineConfig, refresh: bool = False) -> hub.Snapshot | None:
    """Return the Hub snapshot of `config.model`, or None for a local folder."""
    if Path(locate(config.model)).is_dir():
        return None
    if config.model.startswith(("/", ".", "~")) or config.model.count("/") > 1:
        raise ModelRefused(
            f"model {config.model!r} is not on this machine: there is no such folder. Name a local "
            "folder or a Hub model (owner/name)"
        )
    return hub.resolve(config.model, config.revision, refresh)


def base_of(config: EngineConfig) -> EngineConfig | None:
    """Return the base model of the adapter `config.model`, or None for a whole model."""
    if file_of(config, "config.json"):
        return None
    path = file_of(config, ADAPTER_CONFIG)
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
    """Return whether a whole model's folder also has an adapter, which Transformers applies."""
    return bool(file_of(config, "config.json") and file_of(config, ADAPTER_CONFIG))


def require_base(adapter: EngineConfig, base: EngineConfig, refresh: bool = False) -> None:
    """Raise ModelRefused, naming the adapter, if its base cannot be found."""
    try:
        snapshot_of(base, refresh)
    except ModelRefused as error:
        raise ModelRefused(
            f"the base of the adapter {adapter.model!r} (base_model_name_or_path in its "
            f"{ADAPTER_CONFIG}) cannot be opened: {error.message}"
        ) from error


def adapter_configs(config: EngineConfig) -> dict[str, EngineConfig]:
    """Return a standalone config for each of `config.adapters`."""
    standalone = replace(config, revision=None, adapters={}, head=None)
    return {
        name: replace(standalone, **split_revision(location))
        for name, location in config.adapters.items()
    }


def adapter_weights(config: EngineConfig) -> Path:
    """Return the weight file of an adapter. Raises ModelRefused if there is none."""
    path = file_of(config, ADAPTER_WEIGHTS) or file_of(config, "adapter_model.bin")
    if path is None:
        raise ModelRefused(
            f"the adapter {config.model!r} has no {ADAPTER_WEIGHTS}; save it again with PEFT's "
            "save_pretrained"
        )
    return path


def has_tokenizer_file(config: EngineConfig) -> bool:
    """Return whether there is a tokenizer.json, which loads without custom code."""
    return file_of(config, "tokenizer.json") is not None


def tokenizer_of(config: EngineConfig) -> EngineConfig:
    """Return the model whose tokenizer to load. An adapter without one uses its base's."""
    base = base_of(config)
    return config if base is None or file_of(config, "tokenizer_config.json") else base


def file_of(config: EngineConfig, name: str) -> Path | None:
    """Return a config, tokenizer, adapter or head file of `config.model`, if it has that file."""
    try:
        path = folder_of(config) / name
    except ModelRefused:  # An adapter may name its base by a path on another machine.
        return None
    return path if path.exists() else None
