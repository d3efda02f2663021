"""Checks LoRA adapters for vLLM, and copies them into the format that it reads."""

from __future__ import annotations

import json
from pathlib import Path

from cluster.checkpoint import read_shapes, resolve_custom_head
from cluster.checkpoint.model_files import (
    ADAPTER_CONFIG,
    ADAPTER_WEIGHTS,
    find_adapter_weights,
    format_names,
    read_json_file,
)
from cluster.checkpoint.revisions import reject_other_base
from cluster.checkpoint.tensor_files import Shapes
from cluster.checkpoint.tensor_names import normalize_adapter_tensor_name
from cluster.config import EngineConfig
from cluster.engine.vllm.checks import MERGE, read_saved_shapes, refuse
from cluster.engine.weights.adapter_loading import open_peft_folder
from cluster.engine.weights.load_checks import require_unchanged_base

MAX_RANKS = (8, 16, 32, 64, 128, 256, 320, 512)
"""The values that vLLM accepts as `max_lora_rank`."""


def check_adapter(adapter: EngineConfig, base: EngineConfig) -> int:
    """Check that vLLM applies every tensor of `adapter`, and return the `max_lora_rank` it needs.

    Raises:
        ModelRefused: The adapter belongs to other weights, has a custom head, or has tensors other
            than `score.weight` and pairs of LoRA matrices for the base model's linear layers.
    """
    reject_other_base(adapter, base)
    require_unchanged_base(adapter)
    if head := resolve_custom_head(adapter):
        raise refuse(adapter, f"vLLM does not compute its custom reward head ({head.description})")
    shapes = {
        normalize_adapter_tensor_name(name): shape
        for name, shape in read_shapes(find_adapter_weights(adapter)).items()
        if ".original_module." not in name
    }
    if unusable := _list_unusable_tensors(shapes, read_saved_shapes(base)):
        reason = f"{format_names(unusable)} cannot be applied as plain LoRA to {base.model!r}"
        raise refuse(adapter, reason, MERGE)
    rank = max((shape[0] for name, shape in shapes.items() if ".lora_A." in name), default=1)
    if rank > MAX_RANKS[-1]:
        raise refuse(adapter, f"its rank is {rank}, and vLLM's limit is {MAX_RANKS[-1]}", MERGE)
    return next(limit for limit in MAX_RANKS if limit >= rank)


def _list_unusable_tensors(shapes: Shapes, base: Shapes) -> list[str]:
    """Return the adapter's tensors that vLLM would ignore, or pad to fit, without an error."""
    usable = {"score.weight"} if shapes.get("score.weight") == base["score.weight"] else set()
    for layer in {name.partition(".lora_")[0] for name in shapes} - {"score"}:
        names = f"{layer}.lora_A.weight", f"{layer}.lora_B.weight"
        a, b = (shapes.get(name, ()) for name in names)
        if len(a) == len(b) == 2 and a[0] == b[1]:
            is_packed = f"{layer}.qweight" in base or f"{layer}.weight_packed" in base
            if is_packed or base.get(f"{layer}.weight") == (b[0], a[1]):
                usable.update(names)
    return sorted(shapes.keys() - usable)


def copy_adapter(adapter: EngineConfig, folder: Path) -> None:
    """Write `adapter` into the new `folder`, from which vLLM may read it again at any time."""
    folder.mkdir()
    with open_peft_folder(adapter) as source:
        (folder / ADAPTER_WEIGHTS).write_bytes((source / ADAPTER_WEIGHTS).read_bytes())
    # PEFT also lists heads that the model does not have, and vLLM rejects those names.
    fields = {**read_json_file(adapter, ADAPTER_CONFIG), "modules_to_save": ["score"]}
    (folder / ADAPTER_CONFIG).write_text(json.dumps(fields))
