"""Revisions, which identify the weights behind a score: a Hub commit or a folder's fingerprint."""

from __future__ import annotations

from pathlib import Path

from cluster.config import EngineConfig, split_revision
from cluster.engine.head_detection import find_head_files, value_head_file
from cluster.engine.heads import FILE
from cluster.engine.model_files import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    adapter_configs,
    base_of,
    find_file,
    folder_of,
    locate,
    reject_unreachable,
    resolve_snapshot,
    weight_files,
)
from cluster.engine.tensor_files import fingerprint_files
from cluster.errors import ModelRefused

LOCAL = "local-"
"""The prefix of a local folder's revision, which is a fingerprint of its files."""


def revision(config: EngineConfig, commit: str | None = None) -> str:
    """Return the Hub commit of `config.model`, or a fingerprint of its local weights and config.

    An adapter's revision is `ADAPTER+BASE`. If `commit` is given, it replaces the Hub commit. The
    tokenizer and the chat template have a separate fingerprint, `ModelInfo.encoder`.
    """
    base = base_of(config)
    if base is not None:
        return f"{_compute_adapter_revision(config)}+{revision(base, commit)}"
    if snapshot := resolve_snapshot(config):
        return as_quantized(config, commit or snapshot.commit)
    folder = folder_of(config)
    paths = {path for name in ("*.safetensors", "config.json", FILE) for path in folder.glob(name)}
    return as_quantized(
        config, f"{LOCAL}{fingerprint_files(sorted({*paths, *find_head_files(config)}))}"
    )


def as_quantized(config: EngineConfig, version: str) -> str:
    """Append any quantization method to the revision `version`, because it changes the rewards."""
    return f"{version}+{config.quantization}" if config.quantization else version


def contents(config: EngineConfig) -> str:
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


def adapter_source(config: EngineConfig, name: str, base_revision: str) -> tuple[str, str]:
    """Return the model name and the revision that scores of the adapter `name` report."""
    return (
        f"{config.model}:{name}",
        f"{_compute_adapter_revision(adapter_configs(config)[name])}+{base_revision}",
    )


def reject_other_base(config: EngineConfig, base: EngineConfig) -> None:
    """Raise ModelRefused unless `config.model` is an adapter that was trained on `base`.

    If the adapter names a different base model, the weights are compared. If those weights are not
    on this machine, the last parts of the two names are compared.
    """
    reject_unreachable(config)
    trained_on = base_of(config)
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
        files = weight_files(trained_on)
    except ModelRefused:  # The adapter names a path on the machine that trained it.
        files = []
    is_same_base = (
        fingerprint_files(files) == fingerprint_files(weight_files(base))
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
        value_head_file(config),
        find_file(config, FILE),
    )
    return f"{LOCAL}{fingerprint_files(filter(None, paths))}"
