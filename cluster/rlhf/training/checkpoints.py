"""The checkpoints of a reward-model training run: what they hold, and how a run resumes from one.

`model/` is a model that the engine can load, and `state/` has the optimizer's state and the random
states of every process. With LoRA, `model/` is an adapter and the only copy of the trained tensors.
Otherwise it is rounded to the run's `dtype`, so `state/` also has the exact weights.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, cast

import torch
from accelerate import DistributedType
from accelerate.checkpointing import load_accelerator_state, save_accelerator_state
from accelerate.utils import load_fsdp_optimizer, save_fsdp_optimizer
from torch.distributed.checkpoint.state_dict import StateDictOptions, get_model_state_dict

from cluster.checkpoint.model_files import ADAPTER_CONFIG
from cluster.offline.runs import Checkpoints
from cluster.rlhf.config import TrainConfig
from cluster.rlhf.training.adapter import restore_adapter, save_adapter
from cluster.rlhf.training.export import State, save_model
from cluster.rlhf.training.model import StartingModel, build_checkpoint_config
from cluster.rlhf.training.pairs import Pair
from cluster.rlhf.training.trainer import Trainer, new_trainer

MODEL = "model"
STATE = "state"


def resume(
    start: StartingModel, pairs: Sequence[Pair], config: TrainConfig, checkpoints: Checkpoints
) -> Trainer:
    """Create a trainer at the newest checkpoint, or at step 0 if there is none."""
    step = checkpoints.newest()
    folder = checkpoints.path(step)
    is_adapter = (folder / MODEL / ADAPTER_CONFIG).exists()
    if is_adapter:
        restore_adapter(folder / MODEL, start.model.module)
    trainer = new_trainer(start.model, pairs, config)
    if is_adapter:
        _load_optimizer(trainer, str(folder / STATE))
    elif step:
        trainer.accelerator.load_state(str(folder / STATE))
    trainer.step_number = step
    return trainer


def write_checkpoint(trainer: Trainer, start: StartingModel, checkpoints: Checkpoints) -> None:
    """Write a checkpoint. Every process must call this."""
    config = trainer.config
    accelerator = trainer.accelerator
    # DeepSpeed saves its optimizer only together with the model.
    is_adapter = config.lora and accelerator.distributed_type != DistributedType.DEEPSPEED

    def save(folder: Path) -> None:
        if is_adapter:
            _save_optimizer(trainer, folder / STATE)
            save_trained_adapter(trainer, start, folder / MODEL)
        else:
            accelerator.save_state(str(folder / STATE))
            save_trained(trainer, start.tokenizer, folder / MODEL, getattr(torch, config.dtype))

    checkpoints.write(trainer.step_number, save)


def save_trained(trainer: Trainer, tokenizer: Any, folder: Path, dtype: torch.dtype) -> None:
    """Save the current model to a new folder. Every process calls this, and the main one writes."""
    state = trainer.accelerator.get_state_dict(trainer.model)
    if trainer.accelerator.is_main_process:
        module = trainer.unwrapped.module
        config = trainer.config
        save_model(
            folder, module, tokenizer, state, dtype, config.lora, build_checkpoint_config(config)
        )


def save_trained_adapter(trainer: Trainer, start: StartingModel, folder: Path) -> None:
    """Like `save_trained`, for the adapter of a LoRA run."""
    state = _gather_trained(trainer)
    if trainer.accelerator.is_main_process:
        save_adapter(folder, start, state, trainer.config)


def _gather_trained(trainer: Trainer) -> State:
    """Return a state dict with the trained tensors. FSDP2 leaves the frozen ones in its shards."""
    if trainer.accelerator.is_fsdp2:
        trained = StateDictOptions(
            full_state_dict=True, cpu_offload=True, ignore_frozen_params=True
        )
        state = get_model_state_dict(trainer.model, options=trained)
    else:
        state = trainer.accelerator.get_state_dict(trainer.model)
    return cast(State, state)


def _save_optimizer(trainer: Trainer, folder: Path) -> None:
    """Write the files of `Accelerator.save_state`, except for the weights."""
    accelerator = trainer.accelerator
    folder.mkdir(exist_ok=True)
    is_sharded = accelerator.distributed_type == DistributedType.FSDP
    if is_sharded:
        plugin = accelerator.state.fsdp_plugin
        save_fsdp_optimizer(plugin, accelerator, trainer.optimizer, trainer.model, str(folder))
    save_accelerator_state(
        str(folder),
        model_states=[],
        optimizers=[] if is_sharded else [trainer.optimizer],
        schedulers=[],
        dataloaders=[],
        process_index=accelerator.process_index,
        step=accelerator.step,
        scaler=accelerator.scaler,
    )


def _load_optimizer(trainer: Trainer, folder: str) -> None:
    """Restore what `_save_optimizer` wrote."""
    accelerator = trainer.accelerator
    is_sharded = accelerator.distributed_type == DistributedType.FSDP
    if is_sharded:
        plugin = accelerator.state.fsdp_plugin
        load_fsdp_optimizer(plugin, accelerator, trainer.optimizer, trainer.model, folder)
    load_accelerator_state(
        folder,
        models=[],
        optimizers=[] if is_sharded else [trainer.optimizer],
        schedulers=[],
        dataloaders=[],
        process_index=accelerator.process_index,
        scaler=accelerator.scaler,
    )
