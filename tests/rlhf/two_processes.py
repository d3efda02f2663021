"""Run `reward-cluster train` on each config in two forked processes, importing torch only once.

    python two_processes.py CONFIG...

A config whose name starts with `sharded` is trained with FSDP2, using the `config fsdp` settings.
"""

import multiprocessing
import os
import sys
from datetime import timedelta
from pathlib import Path

import peft  # noqa: F401
import torch.distributed as dist
import transformers.models.llama.modeling_llama  # noqa: F401
import yaml
from accelerate import DistributedType, FullyShardedDataParallelPlugin
from accelerate.state import AcceleratorState, PartialState

import cluster
from cluster.cli import main
from cluster.rlhf.training import run, trainer

FSDP = yaml.safe_load((Path(cluster.__file__).parent / "assets/configs/fsdp.yaml").read_text())
plain = trainer.make_accelerator
run.draw = lambda *_: None  # takes longer than the steps


def sharding(config):
    """Create an accelerator with FSDP on the CPU; Accelerate itself enables it only on GPUs."""
    accelerator = plain(config)
    settings = {key.removeprefix("fsdp_"): value for key, value in FSDP["fsdp_config"].items()}
    plugin = FullyShardedDataParallelPlugin(
        fsdp_version=settings.pop("version"),
        transformer_cls_names_to_wrap=[settings.pop("transformer_layer_cls_to_wrap")],
        **settings,
    )
    if config.mixed_precision != "no":
        plugin.set_mixed_precision(config.mixed_precision)
    accelerator.state.distributed_type = DistributedType.FSDP
    accelerator.state.fsdp_plugin = plugin
    PartialState().distributed_type = DistributedType.FSDP
    return accelerator


def train(rank, configs):
    os.environ.update(RANK=f"{rank}", LOCAL_RANK=f"{rank}", WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    os.environ.update(MASTER_ADDR="127.0.0.1", GLOO_SOCKET_IFNAME="lo")
    store = dist.FileStore(f"{configs[0]}.store", 2)
    dist.init_process_group("gloo", None, timedelta(minutes=5), 2, rank, store)
    for config in configs:
        print(config, file=sys.stderr)
        AcceleratorState._reset_state(reset_partial_state=True)
        trainer.make_accelerator = sharding if Path(config).name.startswith("sharded") else plain
        assert not main(["train", config], standalone_mode=False)
        dist.barrier()


if __name__ == "__main__":
    fork = multiprocessing.get_context("fork")
    other = fork.Process(target=train, args=(1, sys.argv[1:]), daemon=True)
    other.start()
    train(0, sys.argv[1:])
    other.join()
    os._exit(other.exitcode)
