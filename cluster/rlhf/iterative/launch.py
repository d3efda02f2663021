"""The `accelerate launch` of a stage's training: its command, and checks before a run begins.

A stage trains only after hours of generation and scoring, so the checks repeat at the start what
Accelerate, FSDP and PEFT would reject then.
"""

from __future__ import annotations

import copy
import sys
from collections.abc import Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import torch
import yaml
from torch import nn

from cluster.config.yaml_depth import check_depth
from cluster.errors import ConfigError
from cluster.rlhf.config import TrainerConfig

_CREATE = "create it with `accelerate config` or `reward-cluster config fsdp`"


def read_launch_file(trainer: TrainerConfig) -> dict[str, Any]:
    """Return the settings in `trainer.accelerate`, or {} without that file. Raises ConfigError."""
    if trainer.accelerate is None:
        return {}
    path = Path(trainer.accelerate)
    if not path.is_file():
        raise ConfigError(f"trainer.accelerate: file {path} not found; {_CREATE}")
    with suppress(yaml.YAMLError, UnicodeError):
        text = path.read_text()
        check_depth(text)
        if isinstance(settings := yaml.safe_load(text), dict):
            return settings
    raise ConfigError(f"trainer.accelerate: {path} is not a YAML mapping; {_CREATE}")


def build_launch_command(trainer: TrainerConfig, device: str) -> list[str]:
    """Return the launcher's command, without the program to launch."""
    # Without --quiet, the launcher's traceback would hide the training's error.
    command = [sys.executable, "-m", "accelerate.commands.launch", "--quiet"]
    command += ["--main_process_port", "0"]
    processes = trainer.processes
    if trainer.accelerate is not None:
        command += ["--config_file", trainer.accelerate]
    else:
        processes = processes or max(1, _count_gpus(device))
        command += ["--num_machines", "1", "--dynamo_backend", "no", "--mixed_precision", "no"]
        # `--multi_gpu` is needed on the CPU too, because `--cpu` would start only one process.
        command += ["--multi_gpu"] * (processes > 1)
    return command + (["--num_processes", str(processes)] if processes else [])


def split_batch(batch: int, processes: int, micro_batch: int | None) -> tuple[int, int]:
    """Return each process's micro-batch size and number of accumulation steps.

    Raises:
        ConfigError: If `batch` cannot be divided evenly.
    """
    micro = micro_batch or max(1, batch // processes)
    accumulated, rest = divmod(batch, processes * micro)
    if rest or not accumulated:
        unit = processes * (micro_batch or 1)
        raise ConfigError(
            f"`batch` must be a multiple of the number of training processes ({processes}) times "
            f"`trainer.micro_batch` ({micro_batch or 1}), got {batch}; use "
            f"{max(1, round(batch / unit)) * unit}, or change `trainer`"
        )
    return micro, accumulated


def check_launch(trainer: TrainerConfig, batch: int, device: str) -> None:
    """Raise ConfigError if the training processes could not start, or could not split `batch`."""
    gpus = _count_gpus(device)
    processes = trainer.processes or max(1, gpus)
    if trainer.accelerate is not None:
        launch = _load_launch_file(trainer.accelerate)
        kind = launch.distributed_type.value
        if launch.num_machines > 1 and kind in ("FSDP", "MULTI_GPU"):
            raise ConfigError(
                f"trainer.accelerate: {trainer.accelerate} has `num_machines: "
                f"{launch.num_machines}`, but training starts only on this machine and would wait "
                "for the others. Set it to 1, or train with TRL on the output of `pairs` or "
                "`select`"
            )
        if kind == "DEEPSPEED" and find_spec("deepspeed") is None:
            raise ConfigError(
                f"trainer.accelerate: {trainer.accelerate} uses DeepSpeed, which is not installed; "
                "run `pip install deepspeed`, or use `reward-cluster config fsdp`"
            )
        processes = trainer.processes or launch.num_processes
        if processes < 1:
            raise ConfigError(
                f"trainer.accelerate: {trainer.accelerate} has no `num_processes`; add it, or set "
                "`trainer.processes`"
            )
        if kind == "NO":  # Accelerate then starts one process, whatever their number.
            processes = 1
        elif kind not in ("FSDP", "MULTI_GPU", "DEEPSPEED") or _has_hosts(launch):
            return  # MPI or a host file decides the number.
        if launch.num_machines > 1:
            gpus = 0  # The other machines' GPUs are unknown.
        elif gpus and launch.gpu_ids not in (None, "all"):
            gpus = len(str(launch.gpu_ids).split(","))
    if processes > gpus > 0:
        raise ConfigError(
            f"training would start {processes} processes, but only {gpus} GPUs are visible; set "
            f"`trainer.processes` to {gpus}"
        )
    split_batch(batch, processes, trainer.micro_batch)


def check_layers(trainer: TrainerConfig, policy: nn.Module) -> None:
    """Raise ConfigError if FSDP or LoRA is told to use layers that `policy` does not have."""
    launch = read_launch_file(trainer)
    fsdp = launch.get("fsdp_config") or {}
    key = "fsdp_transformer_layer_cls_to_wrap"
    by_class = fsdp.get("fsdp_auto_wrap_policy") == "TRANSFORMER_BASED_WRAP"
    if launch.get("distributed_type") == "FSDP" and by_class and fsdp.get(key):
        named = {name.strip() for name in str(fsdp[key]).split(",")}
        if missing := named - {type(part).__name__ for part in policy.modules()}:
            raise ConfigError(
                f"trainer.accelerate: the policy has no layer of class {min(missing)}; remove "
                f"`{key}` from {trainer.accelerate} to shard the policy's own decoder layers"
            )
    if trainer.lora is not None:
        suffixes = tuple(f".{layer}" for layer in trainer.lora.layers)
        has_module = any(f".{name}".endswith(suffixes) for name, _ in policy.named_modules())
        if not has_module and not _can_adapt(policy, trainer.lora.layers):
            linear = (name for name, part in policy.named_modules() if isinstance(part, nn.Linear))
            raise ConfigError(
                "the policy has none of `trainer.lora.layers`; choose from "
                + ", ".join(sorted({name.rpartition(".")[2] for name in linear}))
            )


def _can_adapt(policy: nn.Module, layers: Sequence[str]) -> bool:
    """Return whether PEFT finds `layers`, as it does among the fused parameters of experts."""
    from peft import LoraConfig, get_peft_model

    config = LoraConfig(target_modules=list(layers), task_type="CAUSAL_LM")
    weightless: Any = copy.deepcopy(policy)
    try:
        with torch.device("meta"):
            get_peft_model(weightless, config)
    except ValueError:
        return False
    return True


def _load_launch_file(path: str) -> Any:
    from accelerate.commands.config.config_args import load_config_from_file

    try:
        return load_config_from_file(path)
    except (ValueError, TypeError) as error:
        raise ConfigError(f"trainer.accelerate: cannot use {path}: {error}; {_CREATE}") from None


def _has_hosts(launch: Any) -> bool:
    keys = ("deepspeed_hostfile", "deepspeed_inclusion_filter", "deepspeed_exclusion_filter")
    return any(launch.deepspeed_config.get(key) for key in keys)


def _count_gpus(device: str) -> int:
    return 0 if device == "cpu" else torch.cuda.device_count()
