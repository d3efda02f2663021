"""Recognition of the training framework that saved a checkpoint. Nothing is unpickled."""

from __future__ import annotations

import re
from contextlib import suppress
from enum import StrEnum
from typing import Any

from cluster.checkpoint.head_detection import (
    find_value_head_file,
    is_plain_classifier,
    is_token_classifier,
)
from cluster.checkpoint.model_files import (
    OPENRLHF_KEYS,
    find_file,
    read_config_json,
    read_json_file,
    resolve_snapshot,
    select_tokenizer_source,
)
from cluster.config import EngineConfig
from cluster.data.files.manifest_migration import migrate
from cluster.errors import ModelRefused

ADAPTER_FORMAT = "reward_format.json"
"""The file in which `train` records the input format of an adapter, which has no config.json."""
_RUN_MANIFEST = "made_from.json"
_TRAINING_ARGUMENTS = "training_args.bin"
_TRAINER_FILES = ("trainer_state.json", _TRAINING_ARGUMENTS)
_MODEL_CARD = "README.md"
_TRAINER_TAG = re.compile(r"^\s*- (trl|generated_from_trainer)$", re.MULTILINE)
_REWARD_TRAINER_TAG = re.compile(r"^\s*- reward-trainer$", re.MULTILINE)
_TRL_VERSION = re.compile(r"^- TRL: (\d+)\.(\d+)", re.MULTILINE)
_RECENT_TRL = (0, 24)
_REWARD_CONFIG_FIELDS = (b"center_rewards_coefficient", b"chat_template_path")
"""`RewardConfig` has both since that version. torch.save does not compress their names."""


class Framework(StrEnum):
    """A framework that has an input format of its own."""

    TRAIN = "reward-cluster train"
    SWIFT = "ms-swift"
    TOKEN_CLASSIFIER = "verl or LLaMA-Factory's v1 trainer"
    LLAMA_FACTORY = "LLaMA-Factory"
    TRL = "TRL 0.24 or later"
    OPENRLHF = "OpenRLHF"


def detect_framework(config: EngineConfig) -> Framework | None:
    """Return the framework that saved `config.model`, or None for any other."""
    if read_train_manifest(config) or find_file(config, ADAPTER_FORMAT):
        return Framework.TRAIN  # First, because it inherits the files of its starting model.
    if read_swift_arguments(config):
        return Framework.SWIFT
    if is_token_classifier(config):
        return Framework.TOKEN_CLASSIFIER
    if _has_llama_factory_head(config):
        return Framework.LLAMA_FACTORY
    if _is_saved_by_recent_trl(config):  # It keeps OpenRLHF's keys if it trains such a model.
        return Framework.TRL
    if OPENRLHF_KEYS & read_config_json(config).keys():
        return Framework.OPENRLHF
    return None


def read_swift_arguments(config: EngineConfig) -> dict[str, Any]:
    """Return the arguments with which ms-swift trained this reward model, or {} if it did not."""
    arguments = _read_trainer_file(config, "args.json")
    trains_head = arguments.get("task_type") == "seq_cls" or arguments.get("rlhf_type") == "rm"
    return arguments if trains_head and "template_backend" in arguments else {}


def list_unsaved_tokens(config: EngineConfig) -> list[str]:
    """Return the special tokens that ms-swift added for an adapter, which has no tokenizer."""
    if select_tokenizer_source(config) is config:
        return []
    return list(read_swift_arguments(config).get("new_special_tokens") or ())


def read_train_manifest(config: EngineConfig) -> dict[str, Any]:
    """Return the manifest of the `train` run whose result or checkpoint the model is, or {}."""
    names = (_RUN_MANIFEST, f"../../../{_RUN_MANIFEST}")
    manifests = (_read_trainer_file(config, name) for name in names)
    return next((migrate(each) for each in manifests if {"start", "pairs"} <= each.keys()), {})


def is_saved_by_trainer(config: EngineConfig) -> bool:
    """Return whether the files show TRL or Transformers' `Trainer`, on which TRL builds."""
    if any(_has_file(config, name) for name in _TRAINER_FILES):
        return True
    card = _read_model_card(config)
    metadata = card.partition("\n---")[0] if card.startswith("---") else ""
    return _TRAINER_TAG.search(metadata) is not None


def _is_saved_by_recent_trl(config: EngineConfig) -> bool:
    """Return whether the files show a TRL that uses the template's ids and the tokenizer's padding.

    Earlier versions and a plain `Trainer` do not always do so, and their files do not show it.
    """
    # Every trainer replaces the arguments, whereas the card of an earlier run can remain.
    if arguments := _read_bytes(config, _TRAINING_ARGUMENTS):
        return all(name in arguments for name in _REWARD_CONFIG_FIELDS)
    card = _read_model_card(config)
    version = _TRL_VERSION.search(card)
    if version is None or not _REWARD_TRAINER_TAG.search(card):
        return False
    return tuple(map(int, version.groups())) >= _RECENT_TRL


def _read_model_card(config: EngineConfig) -> str:
    text = _read_bytes(config, _MODEL_CARD).decode("utf-8", errors="replace")
    return text.replace("\r\n", "\n")


def _read_bytes(config: EngineConfig, name: str) -> bytes:
    """Return the content of a file that the model loads without, or nothing if it is unreadable."""
    path = find_file(config, name) if _has_file(config, name) else None
    try:
        return path.read_bytes() if path else b""
    except OSError:
        return b""


def _has_file(config: EngineConfig, name: str) -> bool:
    """Return whether the model has a file. A Hub model's is cached, for the same answer offline."""
    from huggingface_hub import hf_hub_download

    if find_file(config, name):
        return True
    snapshot = resolve_snapshot(config)
    if snapshot is None or name not in snapshot.sizes:
        return False
    with suppress(Exception):  # The model loads without it, and the cache may be read-only.
        hf_hub_download(snapshot.model, name, revision=snapshot.commit)
    return True


def _has_llama_factory_head(config: EngineConfig) -> bool:
    path = None if is_plain_classifier(config) else find_value_head_file(config)
    return path is not None and path.stem == "value_head"


def _read_trainer_file(config: EngineConfig, name: str) -> dict[str, Any]:
    """Return the JSON object in the file `name`, or {}. An unrelated file may have that name."""
    try:
        return read_json_file(config, name)
    except (ModelRefused, OSError):
        return {}
