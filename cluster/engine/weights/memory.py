"""Memory estimates for a checkpoint, shared by the loader, `doctor` and the replica.

The estimates count weights, not activations, and are read from the headers of the weight files.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator
from dataclasses import dataclass

import torch

from cluster.checkpoint import resolve_load_dtype
from cluster.checkpoint.formats import in_tower
from cluster.checkpoint.heads.heads import LANGUAGE_HEADS
from cluster.checkpoint.model_files import find_base_model, is_encoder, read_config_json
from cluster.checkpoint.tensor_names import read_tensor_shapes
from cluster.config import EngineConfig
from cluster.engine.device.free_host_memory import read_free_host_bytes
from cluster.engine.device.selection import compute_dtype, require_device, resolve_device
from cluster.errors import ModelRefused
from cluster.progress import format_bytes

MAX_UPCAST_SHARE = 0.6
"""Weights are converted to float32 at load only if they then fill at most this share of the free
memory."""


@dataclass(frozen=True, slots=True)
class MemoryPlan:
    """The memory that a checkpoint's weights need on each device, and how they are stored.

    Attributes:
        upcast_per_layer: Whether the weights stay in 16 bits to save memory, and each is converted
            to the compute dtype, float32, just before its matmul.
    """

    device: str
    needed_bytes: int
    free_bytes: int
    upcast_per_layer: bool = False

    def __str__(self) -> str:
        how = " (converted to float32 one layer at a time)" if self.upcast_per_layer else ""
        return (
            f"the weights need {format_bytes(self.needed_bytes)}{how}, and "
            f"{format_bytes(self.free_bytes)} are free on {self.device}"
        )


def plan_memory(config: EngineConfig) -> MemoryPlan:
    """Check that the weights of `config.model` fit the device, and decide how to store them.

    Raises:
        ModelRefused: The weights do not fit.
    """
    require_device(config.device)
    device = str(resolve_device(config.device))
    free = read_free_bytes(device)
    per_layer = (
        _can_upcast_per_layer(config) and _count_bytes(config, False) > MAX_UPCAST_SHARE * free
    )
    plan = MemoryPlan(device, _count_bytes(config, per_layer), free, per_layer)
    if plan.needed_bytes > free:
        raise ModelRefused(
            f"model {config.model!r} does not fit in memory: {plan}. Free some memory, choose "
            "another device (--device), shard the model (--tensor-parallel) or quantize it "
            "(--quantization fp8)"
        )
    return plan


def estimate_weight_bytes(config: EngineConfig) -> int | None:
    """Return the minimum bytes per device that the weights need, or None if that is unknown."""
    return _count_bytes(config, _can_upcast_per_layer(config)) or None


def _can_upcast_per_layer(config: EngineConfig) -> bool:
    device = resolve_device(config.device)
    upcasts = config.dtype != "float32" and compute_dtype(config, device) is torch.float32
    has_plain_layers = not (
        config.quantization or config.layers == "compiled" or is_encoder(config)
    )
    return upcasts and device.type == "cpu" and config.tensor_parallel == 1 and has_plain_layers


def _count_bytes(config: EngineConfig, upcast_per_layer: bool) -> int:
    compute_bytes = compute_dtype(
        resolve_load_dtype(config), resolve_device(config.device)
    ).itemsize
    total = 0
    for name, n_dims, n_values in list_loaded_tensors(config):
        is_matrix = n_dims == 2 and ".lora_" not in name and ".experts." not in name
        is_quantized = config.quantization and not (config.images and in_tower(name))
        if is_matrix and is_quantized and re.search(r"\.\d+\.", name):
            total += n_values
        else:
            total += n_values * (2 if is_matrix and upcast_per_layer else compute_bytes)
    return total // config.tensor_parallel


def list_loaded_tensors(config: EngineConfig) -> Iterator[tuple[str, int, int]]:
    """Yield the name, dimension count and element count of each loaded tensor, dequantized."""
    quantization = (
        read_config_json(find_base_model(config) or config).get("quantization_config") or {}
    )
    groups = (quantization.get("config_groups") or {}).values()
    bits = max(((group.get("weights") or {}).get("num_bits", 8) for group in groups), default=8)
    values_per_word = 32 // bits if quantization.get("format") == "pack-quantized" else 2
    for name, shape in read_tensor_shapes(config).items():
        if name.partition(".")[0] not in LANGUAGE_HEADS:
            is_packed = name.endswith((".weight_packed", "_proj_blocks"))
            yield name, len(shape), math.prod(shape) * (values_per_word if is_packed else 1)


def read_free_bytes(device: str) -> int:
    """Return the free memory of `device` (`cpu` or `cuda:N`), including torch's unused cache."""
    if device.startswith("cuda"):
        free: int = torch.cuda.mem_get_info(device)[0]
        return free + torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    return read_free_host_bytes()
