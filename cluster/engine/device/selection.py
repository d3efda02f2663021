"""The device on which a model runs, and the dtype of its arithmetic there."""

from __future__ import annotations

from functools import cache

import torch

from cluster import progress
from cluster.checkpoint.model_files import is_encoder
from cluster.config import EngineConfig
from cluster.engine.device.cpu_features import has_bfloat16_instructions
from cluster.engine.device.cublas import forbid_split_k
from cluster.engine.device.default_device import find_default_device
from cluster.engine.device.gpu_diagnosis import explain_unusable_gpu, is_gpu_expected
from cluster.errors import ConfigError


def resolve_device(device: str) -> torch.device:
    """Return the named device. `auto` is the first GPU, or the CPU if there is none."""
    if device == "auto":
        device = find_default_device()
    return torch.device(device)


def require_device(name: str) -> None:
    """Raise ConfigError unless torch can use the device called `name`."""
    try:
        device = resolve_device(name)
    except RuntimeError:
        raise ConfigError(f"unknown device {name!r}; use auto, cpu, cuda or cuda:N") from None
    if device.type != "cuda":
        return
    if reason := explain_unusable_gpu():
        raise ConfigError(f"device is {name!r}, but {reason}, or set device to cpu")
    if (device.index or 0) >= torch.cuda.device_count():
        raise ConfigError(
            f"device is {name!r}, but torch finds {torch.cuda.device_count()} GPUs; check the "
            "driver and CUDA_VISIBLE_DEVICES, or set device to cpu"
        )


def check_device(name: str) -> None:
    """Like `require_device`, and warn if `auto` has to forgo a GPU. Call it before a download."""
    require_device(name)
    for fallback in list_device_fallbacks(name):
        _warn_once(fallback)


def list_device_fallbacks(name: str) -> tuple[str, ...]:
    """Return one message if the device `auto` is the CPU although a GPU is expected."""
    if name == "auto" and is_gpu_expected() and (reason := explain_unusable_gpu()):
        return (f"The model runs on the CPU instead of the GPU, because {reason}",)
    return ()


@cache
def _warn_once(message: str) -> None:
    progress.log.warning("%s", message)


def read_gpu_uuids(n_gpus: int) -> tuple[str, ...]:
    """Return the UUIDs of this process's first GPUs, as `nvidia-smi -L` prints them."""
    return tuple(f"GPU-{torch.cuda.get_device_properties(i).uuid}" for i in range(n_gpus))


def compute_dtype(config: EngineConfig, device: torch.device) -> torch.dtype:
    """Return the dtype in which the model computes on `device`. See `EngineConfig.compute`.

    Without bfloat16 instructions, a CPU's bfloat16 matmul runs at half the speed of float32 or
    less, so such a CPU computes in float32.
    """
    dtype: torch.dtype = getattr(torch, config.dtype)
    if config.numerics == "reference" or config.compute == "model":
        return dtype
    if config.compute == "float32":
        return torch.float32
    slow = device.type == "cpu" and not has_bfloat16_instructions()
    return torch.float32 if slow else dtype


def configure_cublas(config: EngineConfig) -> None:
    """Apply the cuBLAS settings that `config` needs. Call it before the process's first matmul."""
    if config.numerics != "invariant":
        return
    is_float32 = "float32" in (config.dtype, config.compute) or (
        config.compute == "auto" and is_encoder(config)
    )
    forbid_split_k(shrink_workspace=is_float32 or config.quantization is not None)
