"""Operation and memory counts of a training step on GPUs, computed without a GPU.

`reward-cluster bench training --count h100` runs the real training step on tensors that have shapes
but no values, and counts its memory and operations. The model is sharded by FSDP2 over 8 GPUs
(`--gpus`) and trained with the settings of FsfairX-LLaMA3-RM's model card. A step has 512 pairs,
with prompts of 400 tokens and responses of 300. The result is one GPU's share.

The memory figures count only tensors, and exclude the CUDA context, NCCL's buffers and
fragmentation. The seconds are a lower bound, not a measurement: they come from the H100's data
sheet and assume that all communication overlaps with computation.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import combinations
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
import torch.distributed as dist
from accelerate import DistributedType
from torch import Tensor, UntypedStorage
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor

from cluster.engine.batch.packing import Batch
from cluster.lab.bench.models import Preset, build
from cluster.lab.bench.op_counter import (
    FREE_OPS,
    META,
    OpCounter,
    describe_kernel,
    op_name,
    tensors_in,
)
from cluster.lab.bench.roofline import DEVICES, Peaks, attention_flops, forward_s
from cluster.rlhf.config import LoraSettings, TrainConfig
from cluster.rlhf.training.model import prepare
from cluster.rlhf.training.pairs import Pair
from cluster.rlhf.training.trainable import TrainableModel
from cluster.rlhf.training.trainer import Trainer
from cluster.types import Encoding

PROMPT, RESPONSE = 400, 300
"""The lengths in tokens of each prompt and each response in the simulated training step."""
DEFAULT_CONFIG = TrainConfig()
"""The default training settings, which come from FsfairX-LLaMA3-RM's published training script."""
Case = tuple[str, TrainConfig, int]
"""A training setup to count: its name, its settings and the number of responses per prompt. Every
pair of a prompt's responses is a training example."""
CASES: tuple[Case, ...] = (
    ("all weights", DEFAULT_CONFIG, 2),
    ("all weights, 6 pairs per prompt", DEFAULT_CONFIG, 4),
    ("LoRA on bfloat16", replace(DEFAULT_CONFIG, lora=LoraSettings(base_dtype="bfloat16")), 2),
)
ATTENTION_BACKWARD = 2.5
"""The ratio of FlashAttention's backward FLOPs to its forward FLOPs: 5 matmuls versus 2."""


def count_training(
    preset: Preset = "8b",
    device: str = "h200",
    gpus: int = 8,
    cases: Sequence[Case] = CASES,
    log: Callable[[str], None] = print,
) -> dict[str, Any]:
    """Estimate the GPU memory and time of one training step for each setup in `cases`.

    No GPU is needed. The real `Trainer.step` runs on fake tensors, with sequence packing, any LoRA
    adapters, activation checkpointing, AdamW, and FSDP2 as `reward-cluster config fsdp` sets it up.
    A fake process group stands in for the other GPUs. Memory is the peak of all live tensors,
    excluding the CUDA context, NCCL buffers and fragmentation. Time is the roofline estimate of the
    `count` module, assuming that all communication overlaps with computation. Returns a
    JSON-serializable dict.

    Args:
        device: The GPU whose peak rates the time estimate uses, as a key of `DEVICES`.
    """
    rows = []
    with fake_mesh(gpus) as mesh:
        for name, config, responses in cases:
            log(f"Counting the operations of a training step: {name}")
            rows.append(
                {"case": name, **_count_step(preset, config, responses, mesh, DEVICES[device])}
            )
    head = {"preset": preset, "device": DEVICES[device].name, "gpus": gpus}
    return {"bench": "training-count", **head, "prompt": PROMPT, "response": RESPONSE, "rows": rows}


def _count_step(
    preset: Preset, config: TrainConfig, responses: int, mesh: DeviceMesh, peaks: Peaks
) -> dict[str, Any]:
    module = build(preset, META, getattr(torch, config.lora.base_dtype if config.lora else "float"))
    model = TrainableModel(module.requires_grad_(True), config.numerics, attention="varlen")
    prepare(module, config)
    pairs = _make_pairs(config.pairs_per_step, responses, module.config.vocab_size)
    batches: list[Batch] = []
    model.register_forward_pre_hook(lambda _, inputs: batches.append(inputs[0]))
    with (
        FakeTensorMode(allow_non_fake_inputs=True),
        MemoryCounter() as counter,
        counter.track_resizes(),
    ):
        replace_meta_tensors(model)
        trainer = Trainer(model, config, 1, lambda _: 1.0, _FakeAccelerator(mesh))
        allocate_optimizer_state(trainer.optimizer)
        counter.reset()
        state_bytes = counter.peak = counter.live
        trainer.step(pairs)
    passes = 1 + config.gradient_checkpointing + ATTENTION_BACKWARD
    attention = passes * sum(attention_flops(batch, module.config) for batch in batches)
    return {
        "pairs": len(pairs),
        "parameters": sum(p.numel() for p in model.parameters() if p.requires_grad),
        "forwards": len(batches),
        "tokens": sum(batch.n_tokens for batch in batches),
        "unique_tokens": sum(batch.n_unique_tokens for batch in batches),
        "held_bytes": state_bytes,
        "peak_bytes": counter.peak,
        "matmul_flops": sum(kernel.flops for kernel in counter.kernels),
        "attention_flops": attention,
        "seconds": forward_s(counter.kernels, attention, peaks, counter.launches),
    }


def _make_pairs(n: int, responses: int, vocab_size: int) -> list[Pair]:
    rng = np.random.default_rng(0)
    pairs: list[Pair] = []
    while len(pairs) < n:
        prompt = rng.integers(0, vocab_size, PROMPT, dtype=np.int32)
        endings = rng.integers(0, vocab_size, (responses, RESPONSE), dtype=np.int32)
        group = [Encoding(np.concatenate([prompt, ending]), PROMPT) for ending in endings]
        pairs += [Pair(*two) for two in combinations(group, 2)]
    return pairs[:n]


def replace_meta_tensors(model: torch.nn.Module) -> None:
    """Replace meta tensors, which FSDP and autocast reject, with fake tensors."""
    for part in model.modules():
        for name, weight in list(part.named_parameters(recurse=False)):
            fake = torch.empty(weight.shape, dtype=weight.dtype)
            setattr(part, name, torch.nn.Parameter(fake, weight.requires_grad))
        for name, buffer in list(part.named_buffers(recurse=False)):
            setattr(part, name, torch.empty(buffer.shape, dtype=buffer.dtype))


def allocate_optimizer_state(optimizer: Any) -> None:
    """Run a dummy optimizer step, so that the memory estimate includes AdamW's state."""
    for weight in optimizer.param_groups[0]["params"]:
        weight.grad = torch.empty_like(weight)
    optimizer.step()
    optimizer.zero_grad()


@contextmanager
def fake_mesh(gpus: int) -> Iterator[DeviceMesh]:
    from torch.testing._internal.distributed import fake_pg

    dist.init_process_group("fake", store=fake_pg.FakeStore(), rank=0, world_size=gpus)
    try:
        yield init_device_mesh("cpu", (gpus,))
    finally:
        dist.destroy_process_group()


class _FakeAccelerator:
    """A stand-in for `Accelerator` on rank 0, because the real class shards only on real GPUs."""

    distributed_type = DistributedType.FSDP
    device = torch.device("cpu")
    process_index = 0

    def __init__(self, mesh: DeviceMesh) -> None:
        self._mesh = mesh
        self.num_processes = mesh.size()

    def prepare(self, model: Any, optimizer: Any) -> tuple[Any, Any]:
        half = MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16, torch.bfloat16)
        for part in (*model.module.base_model.layers, model):
            fully_shard(part, mesh=self._mesh, mp_policy=half)
        model.forward = torch.autocast("cpu", torch.bfloat16)(model.forward)
        trained = [weight for weight in model.parameters() if weight.requires_grad]
        optimizer.param_groups[0].update(params=trained, foreach=True)  # the default on a GPU
        return model, optimizer

    @contextmanager
    def no_sync(self, model: Any) -> Iterator[None]:
        model.set_requires_gradient_sync(False)
        yield
        model.set_requires_gradient_sync(True)

    def backward(self, loss: Any) -> None:
        loss.backward()

    def clip_grad_norm_(self, weights: Any, max_norm: float) -> float:
        torch.nn.utils.clip_grad_norm_(weights, max_norm)
        return 0.0

    def gather(self, tensor: Tensor) -> Tensor:
        return tensor

    def reduce(self, tensor: Tensor, how: str) -> Any:
        return np.zeros(len(tensor))


class MemoryCounter(OpCounter):  # type: ignore[no-untyped-call]
    """Counts kernels, and tracks the current (`live`) and `peak` bytes of this GPU's tensors."""

    def __init__(self) -> None:
        super().__init__()
        self.live = self.peak = 0
        self._sizes: dict[int, int] = {}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = func(*args, **(kwargs or {}))
        if func.is_view or not (func._schema.is_mutable or tensors_in(out)):
            return out
        inputs = _local_tensors((args, kwargs))
        outputs = _local_tensors(args[0] if out is None else out)
        for tensor in outputs:
            self._track(tensor.untyped_storage())
        if op_name(func) not in FREE_OPS and "c10d" not in func.namespace:
            self.launch([describe_kernel(op_name(func), inputs, outputs)])
        return out

    def track_resizes(self) -> Any:
        """Return a context manager that counts the memory that FSDP frees and reallocates.

        FSDP does this with `UntypedStorage.resize_`, which bypasses operator dispatch, so the
        counter would otherwise miss it.
        """
        plain: Any = UntypedStorage.resize_

        def resize(storage: UntypedStorage, size: int) -> UntypedStorage:
            plain(storage, size)
            self._track(storage)
            return storage

        return patch.object(UntypedStorage, "resize_", resize)

    def _track(self, storage: UntypedStorage) -> None:
        key = id(storage)
        if key not in self._sizes:
            weakref.finalize(storage, self._free, key)
        self.live += storage.nbytes() - self._sizes.get(key, 0)
        self._sizes[key] = storage.nbytes()
        self.peak = max(self.peak, self.live)

    def _free(self, key: int) -> None:
        self.live -= self._sizes.pop(key)


def _local_tensors(values: Any) -> list[Tensor]:
    """Return the tensors in `values`, taking this GPU's shard of a sharded tensor."""
    return [t._local_tensor if isinstance(t, DTensor) else t for t in tensors_in(values)]
