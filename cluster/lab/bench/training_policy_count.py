"""Memory counts of a RAFT or DPO training step of an 8B policy, computed without a GPU.

    python -m cluster.lab.bench.training_policy_count

Transformers' Llama runs on tensors that have shapes but no values, sharded by FSDP2 as
`reward-cluster config fsdp` sets it up. TRL's losses depend on values, so a log-softmax of all
logits in float32 stands in for them. Recent versions of TRL compute it in chunks, and need less.
Only tensors are counted, not the CUDA context, NCCL's buffers or fragmentation.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch._subclasses.fake_tensor import FakeTensorMode
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

from cluster.lab.bench.models import Preset, build
from cluster.lab.bench.op_counter import META
from cluster.lab.bench.training_count import (
    MemoryCounter,
    allocate_optimizer_state,
    fake_mesh,
    replace_meta_tensors,
)

CASES = {"raft": (1, 4096, False), "dpo": (2, 2048, True)}
"""The micro-batches of raft_8b.yaml and online_dpo.yaml in ops/examples: the number of chats, their
maximum length, and whether there is a reference policy."""


def count_policy_step(
    chats: int, tokens: int, has_reference: bool, preset: Preset = "8b", gpus: int = 8
) -> dict[str, int]:
    """Return one GPU's bytes between optimizer steps (`held`) and at the `peak` of a step."""
    models = [_build_policy(preset) for _ in range(1 + has_reference)]
    policy, *references = models
    with (
        fake_mesh(gpus) as mesh,
        FakeTensorMode(allow_non_fake_inputs=True),
        MemoryCounter() as counter,
        counter.track_resizes(),
    ):
        for model in models:
            replace_meta_tensors(model)
            _shard(model.requires_grad_(model is policy), mesh)
        optimizer = torch.optim.AdamW(policy.parameters(), foreach=True)
        allocate_optimizer_state(optimizer)
        held = counter.peak = counter.live
        ids_NT = torch.zeros(chats, tokens, dtype=torch.long)
        for _ in range(2):  # The second micro-batch runs beside the accumulated gradients.
            loss = _sum_log_probs(policy, ids_NT)
            with torch.no_grad():
                offset = sum(_sum_log_probs(reference, ids_NT) for reference in references)
            torch.autograd.backward(loss - offset)
        optimizer.step()
    return {"held": held, "peak": counter.peak}


def _build_policy(preset: Preset) -> Any:
    from transformers import LlamaForCausalLM

    with META:
        policy: Any = LlamaForCausalLM(build(preset, META, torch.float32).config)
    enable = getattr(policy, "activation_checkpointing_enable", None)
    (enable or policy.gradient_checkpointing_enable)({"use_reentrant": False})
    return policy.train()


def _shard(model: Any, mesh: DeviceMesh) -> None:
    half = MixedPrecisionPolicy(torch.bfloat16, torch.bfloat16, torch.bfloat16)
    for part in (*model.model.layers, model):
        fully_shard(part, mesh=mesh, mp_policy=half)


def _sum_log_probs(model: Any, ids_NT: Tensor) -> Tensor:
    with torch.autocast("cpu", torch.bfloat16):
        logits_NTV = model(ids_NT, use_cache=False).logits
    return torch.log_softmax(logits_NTV.float(), -1).gather(-1, ids_NT[..., None]).sum()


if __name__ == "__main__":
    for name, case in CASES.items():
        held, peak = (n / 2**30 for n in count_policy_step(*case).values())
        print(f"{name}: {held:.1f} GiB between steps, and {peak:.1f} GiB at the peak, per GPU")
