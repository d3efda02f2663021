"""The names and shapes of a checkpoint's tensors, and their mapping to Transformers' names."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from cluster.checkpoint import hub, internlm2
from cluster.checkpoint.model_files import (
    find_base_model,
    list_weight_files,
    read_config_json,
    resolve_snapshot,
)
from cluster.checkpoint.tensor_files import Shapes, read_shapes
from cluster.config import EngineConfig

WRAPPER_PREFIXES = ("_orig_mod.", "module.")
"""The prefixes that torch.compile and DDP add to the name of every saved tensor."""
HEAD_NAMES_BY_CLASS = {"LlamaRewardModel": "regression_head"}
"""The name of the linear head for each model class (in config.json) that does not call it `score`.
`LlamaRewardModel` is the class of UltraRM."""
QWEN_VL_TYPES = ("qwen2_vl", "qwen2_5_vl")
QWEN_VL_RENAMINGS = {
    r"^visual\.": "model.visual.",
    r"^model\.(embed_tokens|layers|norm)\.": r"model.language_model.\1.",
}
"""Transformers applies these only to its own classes for Qwen2-VL, which include no classifier."""
HEAD_WORDS = ("score", "head", "classifier", "regression", "reward", "gating", "summary")
"""Substrings that identify a tensor as part of a head."""


def read_shapes_by_file(config: EngineConfig) -> list[Shapes]:
    """Return the shapes in each weight file, from the Hub if the files are not downloaded."""
    if paths := list_weight_files(config):
        return [read_shapes(path) for path in paths]
    snapshot = resolve_snapshot(find_base_model(config) or config)
    return hub.read_remote_shapes(snapshot) if snapshot else []


def read_unwrapped_shapes(config: EngineConfig) -> Shapes:
    """Return the shape of each tensor by its saved name, without torch.compile or DDP prefixes."""
    return merge_unwrapped(read_shapes_by_file(config))


def read_tensor_shapes(config: EngineConfig) -> Shapes:
    """Return the shape of each tensor by name, with the linear head renamed to `score`.

    The prefixes of torch.compile and DDP are removed. The result is empty if the weights are not
    downloaded and their shapes cannot be read from the Hub.

    Raises:
        ModelRefused: A weight file is truncated.
    """
    head = f"{get_head_layer_name(config)}."
    return {
        f"score.{name.removeprefix(head)}" if name.startswith(head) else name: shape
        for name, shape in read_unwrapped_shapes(config).items()
    }


def get_head_layer_name(config: EngineConfig) -> str:
    """Return the checkpoint's name for the linear head that Transformers calls `score`.

    OpenRLHF records the name in config.json. Otherwise it is looked up by model class in
    `HEAD_NAMES_BY_CLASS`, and defaults to `score`.
    """
    fields = read_config_json(config)
    known = [
        HEAD_NAMES_BY_CLASS[name]
        for name in fields.get("architectures") or []
        if name in HEAD_NAMES_BY_CLASS
    ]
    return str(fields.get("value_head_prefix") or next(iter(known), "score"))


def build_key_mapping(config: EngineConfig) -> dict[str, str]:
    """Return the `key_mapping` from the checkpoint's tensor names to Transformers' names."""
    is_fp8 = (read_config_json(config).get("quantization_config") or {}).get(
        "quant_method"
    ) == "fp8"
    is_qwen2_vl = read_config_json(config).get("model_type") in QWEN_VL_TYPES
    return {
        f"^({'|'.join(map(re.escape, WRAPPER_PREFIXES))})+": "",
        r"^rwtransformer\.": "model.",  # DeepSpeed-Chat
        r"^transformer\.(embed_tokens|layers|norm)\.": r"model.\1.",  # Starling
        rf"^{re.escape(get_head_layer_name(config))}\.": "score.",
        **(QWEN_VL_RENAMINGS if is_qwen2_vl else {}),
        **(internlm2.RENAMINGS if is_internlm2(config) else {}),
        **({r"\.weight_scale$": ".weight_scale_inv"} if is_fp8 else {}),  # AutoFP8
    }


def is_internlm2(config: EngineConfig) -> bool:
    """Return whether the model is InternLM2-Reward, whose backbone is loaded as a Llama."""
    return internlm2.REWARD_MODEL_CLASS in (read_config_json(config).get("architectures") or [])


def find_wrapper_prefix(names: Collection[str]) -> str:
    """Return the prefix that torch.compile and DDP added to all `names`, or ""."""
    prefix = ""
    while names:
        wrappers = (f"{prefix}{wrapper}" for wrapper in WRAPPER_PREFIXES)
        longer = next((w for w in wrappers if all(name.startswith(w) for name in names)), prefix)
        if longer == prefix:
            break
        prefix = longer
    return prefix


def merge_unwrapped(files: Iterable[Shapes]) -> Shapes:
    """Merge the tensor shapes of several files, without their torch.compile or DDP prefixes."""
    merged: Shapes = {}
    for file in files:
        wrapper = find_wrapper_prefix(file)
        merged |= {name.removeprefix(wrapper): shape for name, shape in file.items()}
    return merged


def is_head(name: str, backbone: str) -> bool:
    """Return whether the tensor `name` lies outside `backbone`, or is named like a head."""
    first, *rest = name.split(".")
    return first != backbone or any(word in part for part in rest for word in HEAD_WORDS)


def normalize_adapter_tensor_name(saved_name: str) -> str:
    """Normalize the name of an adapter's tensor by removing PEFT's and the trainer's additions.

    `base_model.model.score.modules_to_save.default.weight` becomes `score.weight`.
    """
    name = saved_name.removeprefix(find_wrapper_prefix([saved_name])).removeprefix(
        "base_model.model."
    )
    return re.sub(r"\.(default|modules_to_save)(?=\.|$)", "", name)
