"""Batch invariance for a mixture of experts: each expert's matmuls run at fixed row counts.

An expert's row count depends on the whole batch, and it determines the kernel and the rounding. So
each expert's rows are padded to a batch-invariant bucket size, in a function that is registered
with Transformers' `ExpertsInterface`.

Shape legend: T tokens, E experts per token, S = T * E, R padded rows of one expert, D hidden size.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import linear
from transformers.integrations.moe import ExpertsInterface

from cluster.checkpoint.formats import get_text_model, has_delta_layers, is_gemma4
from cluster.engine.batch.padding import round_up_to_bucket
from cluster.engine.invariance.probing import find_invariant_cpu_sizes
from cluster.engine.invariance.weight_layout import list_linear_layers

IMPLEMENTATION = "fixed_rows"
"""The name under which `_run_padded_experts` is registered with Transformers'
`ExpertsInterface`."""
_EXPERT_COUNT_FIELDS = ("num_experts", "num_local_experts", "n_routed_experts", "moe_num_experts")


def has_experts(module: Any) -> bool:
    """Return whether `module` is a mixture-of-experts model."""
    text = module.config.get_text_config()
    configs = (text, getattr(text, "ffn_config", None))
    counts = [getattr(config, name, None) for config in configs for name in _EXPERT_COUNT_FIELDS]
    return any(isinstance(n, int) and n > 1 for n in counts) or bool(_find_experts(module))


def enable_expert_padding(module: Any, largest: int) -> bool:
    """Make a mixture-of-experts model batch-invariant on the CPU, by padding each expert's input.

    The input is padded to one of a few token counts that all give identical results. These counts
    go up to about `largest`.

    Returns:
        Whether that succeeded. It fails if the architecture does not use Transformers'
        `ExpertsInterface`, or if no such token count is found.
    """
    experts = _find_experts(module)
    if not experts:
        return False
    probe = _FirstExperts(experts)
    sizes = find_invariant_cpu_sizes(list_linear_layers(probe), largest, find_expert_widths(module))
    if not sizes:
        return False
    _pad_experts_to(module, sizes)
    return all(part.config._experts_implementation == IMPLEMENTATION for part in experts)


def _pad_experts_to(module: Any, sizes: tuple[int, ...]) -> None:
    """Make each expert in `module` pad its token count up to one of the ascending `sizes`."""
    for part in _find_experts(module):
        part.row_counts = sizes
    # Transformers ignores the call on a classifier that it does not define itself. Other such
    # families stay unpadded, and so unbatched, because padding would change their released bits.
    text_config = module.config.get_text_config()
    is_text_padded = is_gemma4(text_config) or has_delta_layers(text_config)
    owner = get_text_model(module) if is_text_padded else module
    owner.set_experts_implementation(IMPLEMENTATION)


def find_expert_widths(module: Any) -> set[int]:
    """Return the input and output sizes of the experts' weight matrices."""
    return {
        n
        for part in _find_experts(module)
        for name in _get_weight_names(part)
        for n in getattr(part, name).shape[1:]
    }


class _FirstExperts(nn.Module):
    """The first expert of each layer, exposed as `nn.Linear`s to be tested for batch invariance."""

    def __init__(self, experts: list[Any]) -> None:
        super().__init__()
        self.base_model = nn.ModuleList()
        for part in experts:
            for name in _get_weight_names(part):
                weight = _get_first_weight(part, name)
                layer = nn.Linear(weight.shape[1], weight.shape[0], bias=False, device="meta")
                layer.weight = nn.Parameter(weight.detach(), requires_grad=False)
                self.base_model.append(layer)


def _find_experts(module: Any) -> list[Any]:
    """Return the mixture-of-experts submodules that use Transformers' `ExpertsInterface`."""
    return [
        part
        for part in module.modules()
        if hasattr(part, "_is_expert_parallel") and hasattr(part, "num_experts")
    ]


def _get_weight_names(part: Any) -> tuple[str, str]:
    return ("gate_up_proj" if part.has_gate else "up_proj", "down_proj")


def _get_first_weight(part: Any, name: str) -> Tensor:
    weight: Tensor = getattr(part, name)[0]
    return weight.t() if part.is_transposed else weight


def _run_padded_experts(
    self: Any, hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor
) -> Tensor:
    """Run a mixture-of-experts layer, padding each expert's tokens to a batch-invariant count.

    Returns:
        The weighted sum of each token's expert outputs [T, D].
    """
    n_tokens, n_taken = top_k_index.shape
    expert_S = top_k_index.reshape(-1)
    order_S = expert_S.argsort(stable=True)
    counts = expert_S.bincount(minlength=self.num_experts).tolist()
    out_SD = torch.empty_like(hidden_states[:1]).expand(len(expert_S), -1).contiguous()
    for expert, rows in enumerate(torch.split(order_S, counts)):
        for piece in torch.split(rows, self.row_counts[-1]) if len(rows) else ():
            n_rows = round_up_to_bucket(len(piece), self.row_counts)
            x_RD = hidden_states.new_zeros(n_rows, out_SD.shape[1])
            x_RD[: len(piece)] = hidden_states[piece // n_taken]
            out_SD[piece] = _run_expert(self, expert, x_RD)[: len(piece)]
    weighted_SD = out_SD * top_k_weights.reshape(-1, 1)
    return weighted_SD.view(n_tokens, n_taken, -1).sum(1).to(hidden_states.dtype)


def _run_expert(part: Any, expert: int, x_RD: Tensor) -> Tensor:
    first, second = _get_weight_names(part)
    inner = _apply_linear(part, first, expert, x_RD)
    inner = part._apply_gate(inner) if part.has_gate else part.act_fn(inner)
    out_RD = _apply_linear(part, second, expert, inner)
    norm = part.post_expert_norm if part.has_post_expert_norm else None
    return norm(out_RD) if norm else out_RD


def _apply_linear(part: Any, name: str, expert: int, x: Tensor) -> Tensor:
    weight = getattr(part, name)[expert]
    bias = getattr(part, f"{name}_bias")[expert] if part.has_bias else None
    return linear(x, weight.t() if part.is_transposed else weight, bias)


ExpertsInterface.register(IMPLEMENTATION, _run_padded_experts)
