"""The experts of a mixture-of-experts layer, in ways that do not depend on the batch.

An expert's row count depends on the whole batch. On a GPU, one grouped matmul runs all experts, and
start-up tests that its rows do not depend on those counts. On a CPU, the count selects the kernel,
so each expert's rows are padded to a bucket size.

Each function takes the place of `forward` in a module of Transformers' `ExpertsInterface`.

Shape legend: T tokens, E experts per token, S = T * E, R padded rows of one expert, D hidden size,
X experts.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import linear

from cluster.engine.batch.padding import round_up_to_bucket
from cluster.engine.kernels import gpu


def list_experts(module: Any) -> list[Any]:
    """Return the mixture-of-experts submodules that use Transformers' `ExpertsInterface`."""
    return [
        part
        for part in module.modules()
        if all(hasattr(part, name) for name in ("num_experts", "has_gate", "is_transposed"))
    ]


def get_weight_names(part: Any) -> tuple[str, str]:
    return ("gate_up_proj" if part.has_gate else "up_proj", "down_proj")


def get_matrices(part: Any, name: str) -> Tensor:
    """Return the weights `name` of all experts, as [X, outputs, inputs]."""
    weights: Tensor = getattr(part, name)
    return weights.mT if part.is_transposed else weights


def run_grouped(
    part: Any, hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor
) -> Tensor:
    """Return the weighted sum [T, D] of each token's experts.

    The host waits only where torch has no grouped kernel, and multiplies one expert at a time.
    """
    device = hidden_states.device
    experts_S, order_S = top_k_index.flatten().sort()
    indices_X = torch.arange(part.num_experts, device=device, dtype=experts_S.dtype)
    ends_X = torch.searchsorted(experts_S, indices_X, right=True, out_int32=True)

    def multiply(name: str, x: Tensor) -> Tensor:
        out = multiply_groups(x, get_matrices(part, name), ends_X)
        return out.add_(getattr(part, f"{name}_bias")[experts_S]) if part.has_bias else out

    first, second = get_weight_names(part)
    inner = multiply(first, hidden_states.index_select(0, order_S // top_k_index.shape[1]))
    inner = gpu.silu_mul(inner) if _is_swiglu(part) else _activate(part, inner)
    out_SD = _normalize(part, multiply(second, inner), experts_S)
    del inner
    places_S = torch.empty_like(order_S)
    places_S.scatter_(0, order_S, torch.arange(len(order_S), device=device))
    return gpu.sum_experts(out_SD, places_S.view(top_k_index.shape), top_k_weights.contiguous())


def multiply_groups(x: Tensor, matrices: Tensor, ends_X: Tensor) -> Tensor:
    """Multiply the rows of `x` up to each of `ends_X` by that expert's matrix."""
    out: Tensor = torch.nn.functional.grouped_mm(x, matrices.mT, offs=ends_X)
    return out


def run_padded(
    sizes: Sequence[int],
    part: Any,
    hidden_states: Tensor,
    top_k_index: Tensor,
    top_k_weights: Tensor,
) -> Tensor:
    """Return the weighted sum [T, D] of each token's experts, whose rows are padded to `sizes`."""
    n_tokens, n_taken = top_k_index.shape
    expert_S = top_k_index.reshape(-1)
    order_S = expert_S.argsort(stable=True)
    counts = expert_S.bincount(minlength=part.num_experts).tolist()
    out_SD = torch.empty_like(hidden_states[:1]).expand(len(expert_S), -1).contiguous()
    for expert, rows in enumerate(torch.split(order_S, counts)):
        for piece in torch.split(rows, sizes[-1]) if len(rows) else ():
            n_rows = round_up_to_bucket(len(piece), sizes)
            x_RD = hidden_states.new_zeros(n_rows, out_SD.shape[1])
            x_RD[: len(piece)] = hidden_states[piece // n_taken]
            out_SD[piece] = _run_expert(part, expert, x_RD)[: len(piece)]
    weighted_SD = out_SD * top_k_weights.reshape(-1, 1)
    return weighted_SD.view(n_tokens, n_taken, -1).sum(1).to(hidden_states.dtype)


def _run_expert(part: Any, expert: int, x_RD: Tensor) -> Tensor:
    def multiply(name: str, x: Tensor) -> Tensor:
        bias = getattr(part, f"{name}_bias")[expert] if part.has_bias else None
        return linear(x, get_matrices(part, name)[expert], bias)

    first, second = get_weight_names(part)
    out_RD = multiply(second, _activate(part, multiply(first, x_RD)))
    return _normalize(part, out_RD, torch.full((len(x_RD),), expert))


def _is_swiglu(part: Any) -> bool:
    is_plain_gate = part.has_gate and part._apply_gate.__name__ == "_default_apply_gate"
    return is_plain_gate and type(part.act_fn).__name__ in ("SiLU", "SiLUActivation")


def _activate(part: Any, inner: Tensor) -> Tensor:
    activated: Tensor = part._apply_gate(inner) if part.has_gate else part.act_fn(inner)
    return activated


def _normalize(part: Any, out: Tensor, experts: Tensor) -> Tensor:
    has_norm = getattr(part, "has_post_expert_norm", False)  # Older versions have no such norm.
    return part._apply_post_expert_norm(out, experts) if has_norm else out
