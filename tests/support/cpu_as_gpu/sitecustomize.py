"""Makes Accelerate treat launched CPU processes as GPUs, so that FSDP's config files take effect.

Put this folder first on PYTHONPATH. Only the device and the backend change. If LAUNCH_LOG is set,
each process appends to that file its process group's timeout and each class that FSDP shards.
"""

import os


def record(value):
    if path := os.environ.get("LAUNCH_LOG"):
        with open(path, "a") as log:
            print(value, file=log)


def pretend():
    os.environ.update(ACCELERATE_TORCH_DEVICE="cpu", GLOO_SOCKET_IFNAME="lo")
    import torch.distributed as dist
    from accelerate import DistributedType, PartialState
    from torch.distributed import fsdp

    create_state = PartialState.__init__
    create_group = dist.init_process_group
    barrier = dist.barrier
    shard = fsdp.fully_shard

    def create_recorded_group(*arguments, **options):
        record(f"timeout {options.get('timeout')}")
        return create_group(*arguments, **options)

    def shard_recorded(module, **options):
        record(type(module).__name__)
        return shard(module, **options)

    PartialState.__init__ = lambda self, cpu=False, **options: create_state(self, False, **options)
    PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_GPU)
    dist.barrier = lambda *arguments, device_ids=None, **options: barrier(*arguments, **options)
    dist.init_process_group = create_recorded_group
    fsdp.fully_shard = shard_recorded


if "LOCAL_RANK" in os.environ and os.environ.get("ACCELERATE_USE_FSDP"):
    pretend()
