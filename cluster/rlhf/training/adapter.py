"""The trained tensors of a LoRA run, as a PEFT folder on top of the unchanged starting model.

The folder has neither the `[PAD]` token that training may add nor its embedding, so that it can
share the starting model with other adapters.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

from safetensors.torch import load_file, save_file

from cluster.checkpoint import (
    BOS_KEY,
    ENDING_KEY,
    VALUE_HEAD,
    InputFormat,
    locate,
    resolve_input_format,
)
from cluster.checkpoint.frameworks import ADAPTER_FORMAT
from cluster.checkpoint.input_format import SKIPS_PADDING_KEY, SYSTEM_KEY
from cluster.checkpoint.model_files import ADAPTER_WEIGHTS
from cluster.checkpoint.tensor_names import normalize_adapter_tensor_name
from cluster.data.files.jsonl import write_json
from cluster.engine.weights.head_layers import RewardHead
from cluster.engine.weights.lora import ADAPTER
from cluster.rlhf.config import TrainConfig
from cluster.rlhf.training.export import State, unwrap_names, write_head_description
from cluster.rlhf.training.model import (
    SCORE,
    StartingModel,
    build_checkpoint_config,
    load_training_tokenizer,
)


def save_adapter(folder: Path, start: StartingModel, state: State, config: TrainConfig) -> None:
    """Save the LoRA matrices and the head in float32, for PEFT, the engine and `restore_adapter`.

    `state` has at least the trained tensors of `start.model`, gathered from all processes.
    """
    module = start.model.module
    weights = unwrap_names(state)
    _describe_adapter(module, config).save_pretrained(folder)
    for file, names in _plan_files(module, weights).items():
        tensors = {saved: weights[key].contiguous() for key, saved in names.items()}
        save_file(tensors, folder / file, {"format": "pt"})
    if isinstance(module.score, RewardHead):
        write_head_description(folder, module.score.head)
    write_json(folder / ADAPTER_FORMAT, _describe_format(start.input_format))
    checkpoint = build_checkpoint_config(config)
    if config.chat_template or resolve_input_format(checkpoint).swift:
        load_training_tokenizer(checkpoint).save_pretrained(folder)


def restore_adapter(folder: Path, module: Any) -> None:
    """Copy the tensors that `save_adapter` wrote into `module`, which is not sharded yet."""
    weights = module.state_dict()
    for file, names in _plan_files(module, weights).items():
        tensors = load_file(folder / file)
        for key, saved in names.items():
            weights[key].copy_(tensors[saved])


def _describe_format(input_format: InputFormat) -> dict[str, Any]:
    return {
        BOS_KEY: input_format.bos,
        ENDING_KEY: input_format.ending,
        SYSTEM_KEY: input_format.system,
        SKIPS_PADDING_KEY: input_format.skips_padding,
    }


def _plan_files(module: Any, weights: State) -> dict[str, dict[str, str]]:
    """Return, for each file, the saved name of each trained tensor by its name in `weights`."""
    keys = [key for key in weights if ".lora_" in key]
    files = {}
    if isinstance(module.score, RewardHead):  # PEFT can only store layers that the base class has.
        names = module.score.saved_names
        files[VALUE_HEAD] = {f"{SCORE}.{key}": saved for key, saved in names.items()}
    else:
        keys.append(f"{SCORE}.weight")
    files[ADAPTER_WEIGHTS] = {
        key: f"base_model.model.{normalize_adapter_tensor_name(key)}" for key in keys
    }
    return files


def _describe_adapter(module: Any, config: TrainConfig) -> Any:
    """Return PEFT's config, which names the starting model by its path, or its name and commit."""
    base = locate(config.model)
    is_local = os.path.isdir(base)
    has_score = not isinstance(module.score, RewardHead)
    return replace(
        module.peft_config[ADAPTER],
        base_model_name_or_path=os.path.abspath(base) if is_local else base,
        revision=None if is_local else config.revision,
        task_type="SEQ_CLS" if has_score else None,
        modules_to_save=[SCORE] if has_score else None,
        inference_mode=True,
    )
