"""The last step of a forward pass: a decoder's reward head, applied to hidden states.

Shape legend: N chats, R tokens that a custom head reads, G tokens that its gate reads, D hidden
size.
"""

from __future__ import annotations

import torch
from torch import Tensor

from cluster.engine.weights.head_layers import Mlp, RewardHead
from cluster.engine.weights.loaded_model import LoadedModel

MIN_HEAD_ROWS = 16
"""With `numerics: invariant`, the reward head's input is padded to at least this many rows. With
fewer, CUDA uses more threads for each row of a reduction, which changes the order of the sum
(ATen's Reduce.cuh, `set_block_dimension`)."""


def apply_head(model: LoadedModel, pooled_ND: Tensor, is_invariant: bool = False) -> Tensor:
    """Return one float32 reward for each hidden state.

    For a custom head, the reward is its first output. A linear head runs as a float32 product and
    sum instead of a matmul, so that rows do not affect each other. Unless gradients are enabled,
    its result is rounded once to the model's `head_dtype`.
    """
    head = model.module.score
    if isinstance(head, RewardHead):
        first_N: Tensor = head(pooled_ND)[:, 0].float()
        return first_N
    n_rows = len(pooled_ND)
    if n_rows < MIN_HEAD_ROWS and is_invariant:
        pooled_ND = torch.cat([pooled_ND, pooled_ND[-1:].expand(MIN_HEAD_ROWS - n_rows, -1)])
    products_ND = pooled_ND.to(model.head_dtype).float() * head.weight[0].float()
    rewards_N: Tensor = products_ND.sum(-1)[:n_rows]
    if head.bias is not None:
        rewards_N = rewards_N + head.bias.float()
    if torch.is_grad_enabled():
        return rewards_N
    return rewards_N.to(model.head_dtype).float()


def apply_layers(layers: Mlp | None, hidden_RD: Tensor, is_invariant: bool = False) -> Tensor:
    """Apply a part of a custom head: its outputs, or the gating network that weights them.

    A head without a gate reads no token for it, so the empty `hidden_RD` is returned.
    """
    if layers is None:
        return hidden_RD
    if is_invariant:
        return torch.cat([layers(row_1D) for row_1D in torch.split(hidden_RD, 1)])
    return layers(hidden_RD)  # type: ignore[no-any-return]
