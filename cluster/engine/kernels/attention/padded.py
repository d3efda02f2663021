"""The attention backend `padded`, for training: token runs of similar size share one call.

A batch consists of segments: runs of tokens, such as a shared prompt or one response. One attention
call per short segment would cost more in overhead than in arithmetic, and slicing out each segment
would create a gradient as long as the whole batch. So segments are gathered into a few padded
groups, whose query and key counts are powers of two. This backend is not batch-invariant and does
not read the prefix cache.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention

from cluster.engine.batch.packing import Batch, Segment
from cluster.engine.kernels.attention import AttentionFn, LayerAttention, blockwise
from cluster.engine.kernels.attention.chains import list_context_ranges


@dataclass(frozen=True, slots=True)
class _Rectangle:
    """S segments (runs of tokens) that are padded to Q queries and C keys for one attention call.

    The token indices are padded with 0, and `real_SQ` marks the queries that are not padding.
    """

    queries_SQ: Tensor
    context_SC: Tensor
    mask_SQC: Tensor
    real_SQ: Tensor


def prepare(batch: Batch, device: torch.device) -> AttentionFn:
    """Return the attention function for `batch`.

    Runs of tokens (segments) of similar size are padded and computed in one attention call.
    """
    by_size: dict[tuple[int, int], list[Segment]] = defaultdict(list)
    for segment in batch.segments:
        n_queries = segment.end - segment.start
        by_size[_round_up(n_queries), _round_up(segment.depth + n_queries)].append(segment)
    rectangles = [
        _build_rectangle(batch, segments, *sides, device) for sides, segments in by_size.items()
    ]
    order_T = torch.cat([r.queries_SQ[r.real_SQ] for r in rectangles])
    place_T = torch.empty_like(order_T)
    place_T[order_T] = torch.arange(len(order_T), device=device)

    longest = max(s.depth + s.end - s.start for s in batch.segments)
    fallback = blockwise.prepare(batch, device)

    def attend(
        query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
    ) -> Tensor:
        if layer.alters_scores or (layer.window or longest) < longest:
            return fallback(query_HTD, key_KTD, value_KTD, layer)
        outs = []
        for rectangle in rectangles:
            out_SHQD = scaled_dot_product_attention(
                _gather(query_HTD, rectangle.queries_SQ),
                _gather(key_KTD, rectangle.context_SC),
                _gather(value_KTD, rectangle.context_SC),
                attn_mask=rectangle.mask_SQC[:, None],
                scale=layer.scale,
                enable_gqa=len(query_HTD) != len(key_KTD),
            )
            outs.append(out_SHQD.transpose(1, 2)[rectangle.real_SQ])
        return torch.cat(outs).index_select(0, place_T)

    return attend


def _build_rectangle(
    batch: Batch, segments: list[Segment], n_queries: int, n_context: int, device: torch.device
) -> _Rectangle:
    queries_SQ = torch.zeros(len(segments), n_queries, dtype=torch.long)
    context_SC = torch.zeros(len(segments), n_context, dtype=torch.long)
    mask_SQC = torch.zeros(len(segments), n_queries, n_context, dtype=torch.bool)
    real_SQ = torch.zeros(len(segments), n_queries, dtype=torch.bool)
    for row, segment in enumerate(segments):
        own = segment.end - segment.start
        context = torch.cat(
            [torch.arange(a, b) for a, b in list_context_ranges(batch.segments, segment)]
        )
        queries_SQ[row, :own] = torch.arange(segment.start, segment.end)
        context_SC[row, : len(context)] = context
        mask_SQC[row, :own, : len(context)] = torch.ones(own, len(context)).tril(segment.depth) > 0
        mask_SQC[row, own:, 0] = True  # The softmax of a row without keys is NaN.
        real_SQ[row, :own] = True
    return _Rectangle(*(t.to(device) for t in (queries_SQ, context_SC, mask_SQC, real_SQ)))


def _gather(states_HTD: Tensor, index_SQ: Tensor) -> Tensor:
    n_heads, _, size = states_HTD.shape
    picked = states_HTD.index_select(1, index_SQ.flatten())
    return picked.view(n_heads, *index_SQ.shape, size).transpose(0, 1)


def _round_up(length: int) -> int:
    return 1 << (length - 1).bit_length()
