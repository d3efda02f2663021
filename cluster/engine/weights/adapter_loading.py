"""Loading of LoRA adapters through Transformers.

An adapter is not merged into its base model, because merging rounds the weights again and changes
the rewards.
"""

from __future__ import annotations

import logging
import re
import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from safetensors.torch import save_file

from cluster.checkpoint.adapter_embeddings import find_saved_embeddings
from cluster.checkpoint.heads.heads import LANGUAGE_HEADS
from cluster.checkpoint.model_files import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    find_adapter_weights,
    format_names,
    has_bundled_adapter,
    read_json_file,
    resolve_model_folder,
)
from cluster.checkpoint.tensor_files import read_shapes, read_tensors
from cluster.checkpoint.tensor_names import (
    QWEN_VL_RENAMINGS,
    QWEN_VL_TYPES,
    normalize_adapter_tensor_name,
)
from cluster.config import EngineConfig
from cluster.errors import ModelRefused

SHAPES_MESSAGE = (
    f"its tensor shapes do not match its {ADAPTER_CONFIG}, its base model, or a head with one "
    "output"
)
SUPPORTED_VARIANTS = frozenset(
    {"BdLoraLinearVariant", "KasaLinearVariant", "MiCALinearVariant", "MiCAEmbeddingVariant"}
)
"""PEFT's variants of LoRA that give the same outputs without PEFT's own model wrapper."""


@contextmanager
def hide_bundled_adapter(config: EngineConfig) -> Iterator[Path]:
    """Yield a folder from which Transformers loads the model without applying an adapter.

    Usually this is the model's own folder. If that folder has an adapter next to the full weights,
    it is a temporary folder that links to every file except adapter_config.json. With that file,
    Transformers would apply the adapter and report only the adapter's missing tensors, not those of
    the model.
    """
    source = resolve_model_folder(config).absolute()
    if not has_bundled_adapter(config):
        yield source
        return
    with TemporaryDirectory() as folder:
        for path in source.iterdir():
            if path.name != ADAPTER_CONFIG:
                Path(folder, path.name).symlink_to(path)
        yield Path(folder)


def add_adapter_with_embeddings(module: Any, config: EngineConfig) -> None:
    """Like `add_adapter`, for a base that is not shared, whose embeddings may be replaced."""
    saved = find_saved_embeddings(config)
    if saved is None:
        add_adapter(module, config)
        return
    rows_name = saved.name.replace("base_layer.weight", "trainable_tokens_delta")
    tensors = read_tensors(find_adapter_weights(config), {saved.name, rows_name}.__contains__)
    embeddings = module.resize_token_embeddings(saved.n_tokens, mean_resizing=False)
    table_VD = tensors[saved.name].to(embeddings.weight, copy=True)
    if table_VD.shape != embeddings.weight.shape:
        raise ModelRefused(f"cannot load the adapter {config.model!r}: {SHAPES_MESSAGE}")
    embeddings.weight.data = table_VD
    unused = [f"{name}.weight" for name in LANGUAGE_HEADS]
    add_adapter(module, config, [*map(normalize_adapter_tensor_name, tensors), *unused])
    if len(tensors) > 1:  # PEFT's layer would copy the table with these rows in every forward pass.
        embeddings.weight.data[_read_trained_tokens(config)] = tensors[rows_name].to(table_VD)
        module.set_input_embeddings(embeddings)


def _read_trained_tokens(config: EngineConfig) -> list[int]:
    ids = read_json_file(config, ADAPTER_CONFIG)["trainable_token_indices"]
    return list(next(iter(ids.values())) if isinstance(ids, dict) else ids)


def add_adapter(module: Any, config: EngineConfig, handled: Collection[str] = ()) -> None:
    """Load the LoRA matrices and the head of the adapter `config.model` into `module`.

    Args:
        module: The adapter's base model, which is modified in place.
        config: The engine settings, whose `model` is the adapter's folder or Hub name.
        handled: The names of saved tensors that the caller takes care of.

    Raises:
        ModelRefused: The adapter is unreadable, unsupported, or does not match the base model.
    """
    try:
        with silence_loading_logs(), open_peft_folder(config, module) as folder:
            saved = set(map(normalize_adapter_tensor_name, read_shapes(folder / ADAPTER_WEIGHTS)))
            module.load_adapter(str(folder))
            _copy_saved_modules(module, folder / ADAPTER_WEIGHTS)
    except (OSError, ValueError, RuntimeError) as error:
        cause = str(error)
        if "ignore_mismatched_sizes" in cause:  # This error cites a report that is not logged.
            cause = SHAPES_MESSAGE
        raise ModelRefused(f"cannot load the adapter {config.model!r}: {cause}") from error
    added = {
        normalize_adapter_tensor_name(name)
        for name, _ in module.named_parameters()
        if re.search(r"\.(lora_\w+|modules_to_save)\.", name)
    }
    if mismatched := sorted((added ^ saved).difference(handled)):
        raise ModelRefused(
            f"the adapter {config.model!r} does not match its base model, or is of an unsupported "
            f"kind such as DoRA (missing or unexpected tensors: {format_names(mismatched)}). Merge "
            "it into the base model (PEFT's merge_and_unload, then save_pretrained) and load the "
            "result"
        )
    _require_supported_variants(module, config)
    if hasattr(module.score, "lora_A"):
        raise ModelRefused(
            f"the adapter {config.model!r} applies LoRA to the `score` head, which is not "
            "supported; save the full head with the adapter (PEFT's modules_to_save=['score']), or "
            "merge the adapter into its base model"
        )
    module.score = getattr(module.score, "modules_to_save", {"default": module.score})["default"]
    module.to(module.device)


def _require_supported_variants(module: Any, config: EngineConfig) -> None:
    # An older PEFT ignores this key, and so builds no variant.
    if read_json_file(config, ADAPTER_CONFIG).get("alora_invocation_tokens"):
        raise ModelRefused(
            f"the adapter {config.model!r} is an Activated LoRA (alora_invocation_tokens), which "
            "only PEFT's own model can apply; train a plain LoRA adapter, or call that model from "
            "a reward function"
        )
    variants = (getattr(part, "lora_variant", {}).values() for part in module.modules())
    names = {type(variant).__name__ for variant in chain.from_iterable(variants)}
    if unknown := sorted(names - SUPPORTED_VARIANTS):
        raise ModelRefused(
            f"the adapter {config.model!r} uses an unsupported variant of LoRA ({unknown[0]}). "
            "Merge it into the base model (PEFT's merge_and_unload, then save_pretrained) and load "
            "the result"
        )


def _copy_saved_modules(module: Any, path: Path) -> None:
    """Load the modules that an adapter stores whole, such as its head.

    Older versions of Transformers skip them, and keep the base model's or random weights.
    """
    weights = {
        normalize_adapter_tensor_name(name): weight
        for name, weight in module.state_dict().items()
        if ".modules_to_save." in name
    }
    saved = read_tensors(path, lambda name: normalize_adapter_tensor_name(name) in weights)
    for name, tensor in saved.items():
        weight = weights[normalize_adapter_tensor_name(name)]
        if tensor.shape != weight.shape:
            raise ValueError(SHAPES_MESSAGE)
        weight.copy_(tensor)


@contextmanager
def open_peft_folder(config: EngineConfig, module: Any = None) -> Iterator[Path]:
    """Yield a folder with the adapter in the format of PEFT's `save_pretrained`.

    An adapter that is pickled, or saved under a trainer's `state_dict()` names, is converted into a
    temporary folder. Transformers would silently ignore tensors with those names.
    Given the base `module`, so is one with the names that its layers had in an older Transformers.
    """
    path = find_adapter_weights(config)
    saved_shapes = read_shapes(path)
    # If the head was saved twice, the `modules_to_save` copy is the trained one, so it sorts last
    # and overwrites the other.
    saved_names = {
        f"base_model.model.{_update_name(normalize_adapter_tensor_name(name), module)}": name
        for name in sorted(saved_shapes, key=lambda name: ".modules_to_save." in name)
        if ".original_module." not in name
    }
    if path.name == ADAPTER_WEIGHTS and saved_names.keys() == saved_shapes.keys():
        yield path.parent
        return
    tensors = read_tensors(path, lambda _: True)
    with TemporaryDirectory() as folder:
        shutil.copy(path.parent / ADAPTER_CONFIG, folder)
        renamed = {name: tensors[source].contiguous() for name, source in saved_names.items()}
        save_file(renamed, Path(folder) / ADAPTER_WEIGHTS, {"format": "pt"})
        yield Path(folder)


def _update_name(name: str, module: Any) -> str:
    if module is not None and module.config.model_type in QWEN_VL_TYPES:
        for old, new in QWEN_VL_RENAMINGS.items():
            name = re.sub(old, new, name)
    return name


@contextmanager
def silence_loading_logs() -> Iterator[None]:
    """Hide Transformers' progress bar and its table of missing tensors.

    `load_checks` reports missing tensors itself, and the table would wrongly list a head that an
    adapter supplies later.
    """
    from transformers.utils.logging import set_tqdm_hook

    log = logging.getLogger("transformers")
    level = log.level
    log.setLevel(logging.ERROR)
    hook = set_tqdm_hook(lambda bar, args, options: bar(*args, **options | {"disable": True}))
    try:
        yield
    finally:
        log.setLevel(level)
        set_tqdm_hook(hook)
