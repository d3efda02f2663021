"""Revisions, which identify the weights behind a score: a Hub commit or a folder's fingerprint."""

from __future__ import annotations

import hashlib
from pathlib import Path

from cluster.checkpoint.head_detection import (
    find_head_files,
    find_value_head_file,
    has_own_head,
)
from cluster.checkpoint.heads.heads import HEAD_DESCRIPTION_FILE
from cluster.checkpoint.heads.known_heads import KNOWN_HEADS
from cluster.checkpoint.model_files import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    build_adapter_configs,
    find_base_model,
    find_file,
    has_bundled_adapter,
    list_weight_files,
    locate,
    reject_unreachable,
    resolve_model_folder,
    resolve_snapshot,
)
from cluster.checkpoint.tensor_files import fingerprint_files
from cluster.config import EngineConfig, split_revision
from cluster.errors import ModelRefused

LOCAL_REVISION_PREFIX = "local-"
"""The prefix of a local folder's revision, which is a fingerprint of its files."""


def compute_revision(config: EngineConfig, commit: str | None = None) -> str:
    """Return the Hub commit of `config.model`, or a fingerprint of its local weights and config.

    For an adapter, the result joins its own revision and its base model's with `+`. If `commit` is
    given, it replaces the Hub commit. The tokenizer and the chat template have a separate
    fingerprint, `ModelInfo.encoder`.
    """
    base = find_base_model(config)
    if base is not None:
        return f"{_compute_adapter_revision(config)}+{compute_revision(base, commit)}"
    if snapshot := resolve_snapshot(config):
        return append_quantization(config, commit or snapshot.commit)
    folder = resolve_model_folder(config)
    paths = {
        path
        for name in ("*.safetensors", "config.json", HEAD_DESCRIPTION_FILE)
        for path in folder.glob(name)
    }
    files = sorted({*paths, *find_head_files(config)})
    revision = f"{LOCAL_REVISION_PREFIX}{fingerprint_files(files)}"
    if has_bundled_adapter(config):
        adapter = _compute_adapter_revision(config).removeprefix(LOCAL_REVISION_PREFIX)
        revision += f"+adapter-{adapter}"
    return append_quantization(config, revision)


def describe_head_settings(config: EngineConfig, adapter: str = "") -> str:
    """Return the `head`, `label` and `activation` settings as one string, or "" if none is set.

    These settings select the reward among a model's outputs, so they change rewards although the
    weights stay the same. If `head` is a file, a hash of its content replaces its path. It does not
    apply to an `adapter` that has a head of its own.
    """
    is_replaced = adapter and config.head and has_own_head(build_adapter_configs(config)[adapter])
    head = None if is_replaced else config.head
    if head and head not in KNOWN_HEADS and Path(head).is_file():
        head = hashlib.sha256(Path(head).read_bytes()).hexdigest()[:12]
    activation = None if config.activation == "none" else config.activation
    settings = {"head": head, "label": config.label, "activation": activation}
    return " ".join(f"{name}={value}" for name, value in settings.items() if value is not None)


def append_quantization(config: EngineConfig, version: str) -> str:
    """Append a suffix such as `+fp8` to the revision `version` if the model is quantized.

    Quantization changes the rewards, so the quantized model needs a revision of its own.
    """
    return f"{version}+{config.quantization}" if config.quantization else version


def fingerprint_local_folders(config: EngineConfig) -> str:
    """Return one fingerprint of the weight and JSON files of the model and all its adapters.

    Only local folders count. The result is "" if there are none.
    """
    folders = (
        config.model,
        *(split_revision(location)["model"] for location in config.adapters.values()),
    )
    paths = [
        path
        for folder in map(Path, folders)
        for path in sorted(folder.glob("*"))
        if path.suffix in (".safetensors", ".json")
        or path.name.startswith(("pytorch_model", "adapter_model", "value_head"))
    ]
    return fingerprint_files(paths) if paths else ""


def identify_adapter(config: EngineConfig, name: str, base_revision: str) -> tuple[str, str]:
    """Return the model name of the adapter `name`, and the revision of its files and its base."""
    return (
        f"{config.model}:{name}",
        f"{_compute_adapter_revision(build_adapter_configs(config)[name])}+{base_revision}",
    )


def reject_other_base(config: EngineConfig, base: EngineConfig) -> None:
    """Raise ModelRefused unless `config.model` is an adapter that was trained on `base`.

    The adapter's config may name its base model differently. The weight files of the two models are
    then compared. If the named model is not on this machine, the last path components of the two
    names are compared instead.
    """
    reject_unreachable(config)
    trained_on = find_base_model(config)
    if trained_on is None:
        raise ModelRefused(
            f"{config.model!r} is not an adapter: an adapter's folder has an {ADAPTER_CONFIG} and "
            "no config.json. Serve a full model separately, as engine.model"
        )
    if locate(trained_on.model) == locate(base.model) and trained_on.revision in (
        None,
        base.revision,
    ):
        return
    try:
        files = list_weight_files(trained_on)
    except ModelRefused:  # The adapter names a path on the machine that trained it.
        files = []
    is_same_base = (
        fingerprint_files(files) == fingerprint_files(list_weight_files(base))
        if files
        else Path(trained_on.model).name == Path(base.model).name
    )
    if not is_same_base:
        raise ModelRefused(
            f"the adapter {config.model!r} was trained on {trained_on.model!r}, but the base model "
            f"is {base.model!r}. If both have the same weights, set base_model_name_or_path in the "
            f"adapter's {ADAPTER_CONFIG} to {base.model!r}"
        )


def _compute_adapter_revision(config: EngineConfig) -> str:
    if snapshot := resolve_snapshot(config):
        return snapshot.commit
    weights = find_file(config, ADAPTER_WEIGHTS) or find_file(config, "adapter_model.bin")
    paths = (
        weights,
        find_file(config, ADAPTER_CONFIG),
        find_value_head_file(config),
        find_file(config, HEAD_DESCRIPTION_FILE),
    )
    return f"{LOCAL_REVISION_PREFIX}{fingerprint_files(filter(None, paths))}"
