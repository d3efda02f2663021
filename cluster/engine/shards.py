"""Weights of one model split over several devices, by transformers' tensor-parallel plan.

Every rank computes the whole model, but keeps only its part of the matrices in the layers:
`colwise` ones (queries, keys, values, gate, up) are cut by their outputs, so that a rank has some
of the heads, and `rowwise` ones (the attention's output, down) by their inputs. What the ranks make
of a `rowwise` one is then summed.

The sum takes the ranks in their order, for every row. The one of an all-reduce depends on where in
the buffer a number lies, and with it a chat's bits would depend on its batch.
"""

from __future__ import annotations

import re
from typing import Any

import torch
from torch import Tensor, nn

from cluster.engine.fp8 import ALIGNMENT, Fp8Linear, quantizable
from cluster.errors import ModelRefused

CUT = {"colwise": 0, "rowwise": 1}
"""Dimension of the weight that is cut, by the plan's styles."""
UNCUT = ("replicate", "replicated_with_grad_allreduce")


def cuts(module: Any, n_ranks: int, fp8: bool = False) -> dict[nn.Linear, int]:
    """The matrices of `module` that are split over `n_ranks`, each with the dimension that is cut.

    Raises ModelRefused for a model that cannot be split so.
    """
    name, config = type(module).__name__, module.config.get_text_config()
    plan = getattr(config, "base_model_tp_plan", None) or {}
    if unknown := sorted({style for style in plan.values() if style not in (*CUT, *UNCUT)}):
        raise ModelRefused(
            f"{name} cannot be split over devices: its plan asks for {unknown[0]!r}, which is not "
            "supported. Leave out tensor_parallel"
        )
    found = {}
    for path, part in module.base_model.named_modules():
        style = plan.get(re.sub(r"\.\d+(?=\.)", ".*", path))
        if style not in CUT:
            continue
        if not isinstance(part, nn.Linear):
            raise ModelRefused(
                f"{name} cannot be split over devices: {path} is a {type(part).__name__}. Merge an "
                "adapter into its base (peft's merge_and_unload)"
            )
        found[part] = CUT[style]
    if not found:
        raise ModelRefused(
            f"{name} cannot be split over devices: transformers has no plan for it. Leave out "
            "tensor_parallel"
        )
    counted = ("num_attention_heads", "num_key_value_heads", "hidden_size")
    sizes = [(what, getattr(config, what, None) or 0) for what in counted]
    sizes += [("the width of a layer", part.weight.shape[dim]) for part, dim in found.items()]
    for what, size in sizes:
        if size % n_ranks:
            raise ModelRefused(
                f"tensor_parallel is {n_ranks}, which does not divide {what} of {name}, {size}; "
                "set it to a number that does"
            )
    if fp8:
        taken = set(map(module.get_submodule, quantizable(module)))
        for part, dim in found.items():
            if part not in taken or part.weight.shape[dim] % (n_ranks * ALIGNMENT):
                raise ModelRefused(
                    f"{name} cannot be quantized over {n_ranks} devices: the parts of a matrix of "
                    f"{tuple(part.weight.shape)} are no multiples of {ALIGNMENT}. Lower "
                    "tensor_parallel or leave out quantization"
                )
    return found


def split(module: Any, rank: int, group: Any, device: torch.device, fp8: bool = False) -> None:
    """Leave `module` with the part of `rank`, on `device`, and have `group` sum what is partial."""
    n_ranks = group.size()
    add = OrderedSum(group)
    paths = {part: path for path, part in module.named_modules()}
    for part, dim in cuts(module, n_ranks).items():
        part.weight = _part(part.weight, dim, rank, n_ranks, device)
        if dim == 0:
            part.out_features //= n_ranks
            if part.bias is not None:
                part.bias = _part(part.bias, 0, rank, n_ranks, device)
        else:
            part.in_features //= n_ranks
            if rank:  # it is added once
                part.register_parameter("bias", None)
        layer = Fp8Linear(part, device) if fp8 else part
        if fp8:
            module.set_submodule(paths[part], layer)
            del part.weight  # now, so that the device never holds all of them
        if dim == 1:
            layer.register_forward_hook(add)
    module.to(device)


def _part(whole: Tensor, dim: int, rank: int, n_ranks: int, device: torch.device) -> nn.Parameter:
    part = whole.detach().chunk(n_ranks, dim)[rank]
    return nn.Parameter(part.to(device).contiguous(), requires_grad=False)


class OrderedSum:
    """A forward hook: the sum of all ranks' outputs, in float32 and in the order of the ranks.

    Each rank adds one part of the numbers for all; the traffic is that of an all-reduce.
    """

    def __init__(self, group: Any) -> None:
        self._group = group

    def __call__(self, _layer: nn.Module, _inputs: Any, output: Tensor) -> Tensor:
        sent = output.contiguous().view(-1)
        received, whole = torch.empty_like(sent), torch.empty_like(sent)
        self._group.alltoall_base(_raw(received), _raw(sent), [], []).wait()
        first, *others = received.chunk(self._group.size())
        total = first.float()
        for part in others:
            total = total + part
        self._group._allgather_base(_raw(whole), _raw(total.to(output.dtype))).wait()
        return whole.view(output.shape)


def _raw(numbers: Tensor) -> Tensor:
    """Its bytes: not every backend knows every dtype."""
    return numbers.view(torch.uint8)
