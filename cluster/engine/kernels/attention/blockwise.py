"""The attention backend `eager`: plain torch on any device, with gradients.

It supports windows, soft-capping and sinks, so the other backends fall back to it. Queries
run in blocks that start at fixed positions and are padded to full size. A token's kernel call is
therefore the same no matter how much of its prefix is shared or cached. Memory grows linearly with
the sequence length.

Shape legend: K key/value heads of G query heads each, Q queries of a block, C keys of a block.
"""

from __future__ import annotations

from functools import cache

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention

from cluster.engine.batch.packing import Batch
from cluster.engine.device.transfers import upload
from cluster.engine.kernels.attention import AttentionFn, LayerAttention
from cluster.engine.kernels.attention.chains import Chain, find_chains

CPU_BLOCK = 64
GPU_BLOCK = 256


def prepare(batch: Batch, device: torch.device) -> AttentionFn:
    """Return the attention function of one batch. Nothing is computed before its first call."""
    block = CPU_BLOCK if device.type == "cpu" else GPU_BLOCK

    @cache
    def pad_chains() -> list[tuple[Chain, Tensor, Tensor]]:
        return [(chain, *_pad(chain, block, device)) for chain in find_chains(batch)]

    @cache
    def build_mask(window: int | None, dtype: torch.dtype) -> Tensor:
        """Return one additive causal mask for all blocks of queries to share.

        The mask is as wide as the most keys that any block attends to. A block with fewer keys uses
        only the last columns.
        """
        distance_QC = _compute_distances(block, max(len(keys) for *_, keys in pad_chains()), device)
        hidden_QC = (distance_QC < 0) | (distance_QC >= (window or distance_QC.shape[1]))
        return torch.zeros_like(hidden_QC, dtype=dtype).masked_fill(hidden_QC, -torch.inf)

    def attend(
        query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
    ) -> Tensor:
        attend_block = _attend_explicitly if layer.alters_scores else _attend_fused
        mask_QC = build_mask(layer.window, query_HTD.dtype)
        outputs = []
        for chain, rows, keys in pad_chains():
            query = _gather(query_HTD, rows)
            key = _gather(key_KTD, keys)
            value = _gather(value_KTD, keys)
            skipped = chain.depth % block
            blocks = []
            for row in range(0, len(rows), block):
                first = chain.depth - skipped + row
                low = max(0, first + 1 - (layer.window or len(keys))) // block * block
                seen = slice(low, first + block)
                states = query[:, row : row + block], key[:, seen], value[:, seen]
                blocks.append(attend_block(*states, mask_QC[:, low - seen.stop :], layer))
            outputs.append(torch.cat(blocks)[skipped : skipped + chain.n_rows])
        return torch.cat(outputs)

    return attend


def _pad(chain: Chain, block: int, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return the indices of the queries and keys of `chain`, a run of consecutive tokens.

    Both are padded to whole blocks of `block` positions by repeating an index.
    """
    after = -len(chain.context) % block
    rows = np.arange(-(chain.depth % block), chain.n_rows + after).clip(0, chain.n_rows - 1)
    keys = np.append(chain.context, np.full(after, chain.context[0]))
    return upload(chain.row + rows, device), upload(keys, device)


def _gather(states_HTD: Tensor, index: Tensor) -> Tensor:
    """Select the tokens `index` into a tensor whose strides do not depend on their number.

    Strides affect how kernels round, so they must be the same in every batch.
    """
    return states_HTD.transpose(0, 1).index_select(0, index).transpose(0, 1)


def _compute_distances(n_queries: int, n_keys: int, device: torch.device) -> Tensor:
    """Return the distance [Q, C] from each key to each query. Queries are the last positions."""
    positions_C = torch.arange(n_keys, device=device)
    return positions_C[-n_queries:, None] - positions_C


def _attend_fused(
    query_HQD: Tensor, key_KCD: Tensor, value_KCD: Tensor, mask_QC: Tensor, layer: LayerAttention
) -> Tensor:
    query_KGQD = torch.unflatten(query_HQD, 0, (len(key_KCD), -1))
    key, value = (x[:, None].expand(-1, query_KGQD.shape[1], -1, -1) for x in (key_KCD, value_KCD))
    out_KGQD = scaled_dot_product_attention(query_KGQD, key, value, mask_QC, scale=layer.scale)
    return out_KGQD.flatten(0, 1).transpose(0, 1)


def _attend_explicitly(
    query_HQD: Tensor, key_KCD: Tensor, value_KCD: Tensor, mask_QC: Tensor, layer: LayerAttention
) -> Tensor:
    """Compute attention with an explicit float32 score matrix, which any option can modify."""
    n_heads, n_queries, size = query_HQD.shape
    n_kv, n_keys, _ = key_KCD.shape
    folded_KQD = query_HQD.contiguous().view(n_kv, -1, size)
    scores_KQC = torch.bmm(folded_KQD, key_KCD.contiguous().mT).float() * layer.scale
    scores_HQC = scores_KQC.view(n_heads, n_queries, n_keys)
    if layer.softcap is not None:
        scores_HQC = layer.softcap * torch.tanh(scores_HQC / layer.softcap)
    scores_HQC = scores_HQC + mask_QC
    if layer.sinks_H is not None:
        sinks_HQ1 = layer.sinks_H.float().view(-1, 1, 1).expand(-1, n_queries, 1)
        scores_HQC = torch.cat([scores_HQC, sinks_HQ1], -1)
    weights_HQC = scores_HQC.softmax(-1)[..., :n_keys].to(value_KCD.dtype)
    out_KQD = torch.bmm(weights_HQC.reshape(n_kv, -1, n_keys), value_KCD.contiguous())
    return out_KQD.view(n_heads, n_queries, -1).transpose(0, 1)
