"""Sharding of a model's linear layers over the ranks of tensor parallelism.

`colwise` matrices (query, key, value, gate, up) are sharded by their outputs, so each rank has some
of the heads. `rowwise` matrices (attention output, down) are sharded by their inputs, and the
ranks' partial results are summed. Everything else is replicated.

The partial results are added in rank order for every row. An all-reduce is not used, because its
order depends on a number's position in the buffer, which would break batch invariance.
"""

from __future__ import annotations

import re
from typing import Any

import torch
from torch import Tensor, nn

from cluster.checkpoint.formats import list_layer_sizes
from cluster.engine.weights.fp8 import ALIGNMENT, Fp8Linear, find_quantizable_paths
from cluster.errors import ModelRefused

SHARDED_DIM = {"colwise": 0, "rowwise": 1}
"""Maps a sharding style in Transformers' `base_model_tp_plan` to the weight dimension to split."""
REPLICATED = ("replicate", "replicated_with_grad_allreduce")


def plan_shards(module: Any, n_ranks: int, fp8: bool = False) -> dict[nn.Linear, int]:
    """Return the linear layers to shard over `n_ranks`, each with its sharded dimension.

    Raises:
        ModelRefused: The model cannot be sharded over that many ranks.
    """
    name = type(module).__name__
    config = module.config.get_text_config()
    plan = getattr(config, "base_model_tp_plan", None) or {}
    if unknown := sorted(
        {style for style in plan.values() if style not in (*SHARDED_DIM, *REPLICATED)}
    ):
        raise ModelRefused(
            f"{name} does not support tensor parallelism: its Transformers plan uses the "
            f"unsupported sharding style {unknown[0]!r}. Set tensor_parallel to 1"
        )
    dims = {}
    for path, part in module.base_model.named_modules():
        style = plan.get(re.sub(r"\.\d+(?=\.)", ".*", path))
        if style not in SHARDED_DIM:
            continue
        if not isinstance(part, nn.Linear):
            raise ModelRefused(
                f"{name} does not support tensor parallelism: {path} is a {type(part).__name__}, "
                "not a plain linear layer. If the model is an adapter, merge it into its base "
                "model with PEFT's merge_and_unload"
            )
        dims[part] = SHARDED_DIM[style]
    if not dims:
        raise ModelRefused(
            f"{name} does not support tensor parallelism: Transformers has no tensor-parallel plan "
            "for this architecture. Set tensor_parallel to 1"
        )
    counted = ("num_attention_heads", "num_key_value_heads", "hidden_size")
    sizes = [(what, size) for what in counted for size in list_layer_sizes(config, what)]
    sizes += [("the width of a layer", part.weight.shape[dim]) for part, dim in dims.items()]
    for what, size in sizes:
        if size % n_ranks:
            raise ModelRefused(
                f"tensor_parallel is {n_ranks}, which does not divide {what} of {name} ({size}); "
                f"set tensor_parallel to a divisor of {size}"
            )
    if fp8:
        quantized = set(map(module.get_submodule, find_quantizable_paths(module)))
        for part, dim in dims.items():
            if part not in quantized or part.weight.shape[dim] % (n_ranks * ALIGNMENT):
                raise ModelRefused(
                    f"{name} cannot be quantized with tensor_parallel {n_ranks}: FP8 requires "
                    f"shard sizes that are multiples of {ALIGNMENT}, and a weight has the shape "
                    f"{tuple(part.weight.shape)}. Lower tensor_parallel, or remove the "
                    "quantization setting"
                )
    return dims


def shard_module(
    module: Any, rank: int, group: Any, device: torch.device, fp8: bool = False
) -> None:
    """Replace the weights of `module` with the shard of `rank`, and move it to `device`.

    Args:
        group: The process group over which partial outputs are summed.
        fp8: Whether to quantize the sharded layers.
    """
    n_ranks = group.size()
    add = OrderedSum(group)
    paths = {part: path for path, part in module.named_modules()}
    for part, dim in plan_shards(module, n_ranks).items():
        part.weight = _take_shard(part.weight, dim, rank, n_ranks, device)
        if dim == 0:
            part.out_features //= n_ranks
            if part.bias is not None:
                part.bias = _take_shard(part.bias, 0, rank, n_ranks, device)
        else:
            part.in_features //= n_ranks
            if rank:  # Only rank 0 adds the bias.
                part.register_parameter("bias", None)
        layer = Fp8Linear(part, device) if fp8 else part
        if fp8:
            module.set_submodule(paths[part], layer)
            del part.weight  # The device must never hold all the 16-bit weights.
        if dim == 1:
            layer.register_forward_hook(add)
    module.to(device)


def _take_shard(
    whole: Tensor, dim: int, rank: int, n_ranks: int, device: torch.device
) -> nn.Parameter:
    part = whole.detach().chunk(n_ranks, dim)[rank]
    return nn.Parameter(part.to(device).contiguous(), requires_grad=False)


class OrderedSum:
    """A forward hook that sums the outputs of all ranks in float32, in rank order.

    Each rank sums one slice of the output and shares it, so the traffic equals an all-reduce's.
    """

    def __init__(self, group: Any) -> None:
        self._group = group

    def __call__(self, _layer: nn.Module, _inputs: Any, output: Tensor) -> Tensor:
        sent = output.contiguous().view(-1)
        received = torch.empty_like(sent)
        whole = torch.empty_like(sent)
        self._group.alltoall_base(_view_bytes(received), _view_bytes(sent), [], []).wait()
        first, *others = received.chunk(self._group.size())
        total = first.float()
        for part in others:
            total = total + part
        self._group._allgather_base(_view_bytes(whole), _view_bytes(total.to(output.dtype))).wait()
        return whole.view(output.shape)


def _view_bytes(numbers: Tensor) -> Tensor:
    """View a tensor as bytes, because not every backend supports every dtype."""
    return numbers.view(torch.uint8)
