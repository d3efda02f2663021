"""Attention in plain torch: the backends `eager`, `padded` and `cascade`, and masked attention.

Masked attention has windows, soft-caps, sinks and ALiBi, on any device and with gradients. Every
backend uses it where a layer needs more than its own kernel supports. A segment's queries
are taken in blocks at fixed offsets from its start, each with the keys that its window reaches:
memory does not grow with the square of a chat, and a token's bits depend on its own context alone.
Scores are float32 from the soft-cap to the softmax.

Shape legend: K key/value heads of G query heads each, Q queries of a block, C keys of a block.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention

from cluster.engine.attention import (
    AttentionFn,
    LayerAttention,
    ancestry,
    longest_context,
)
from cluster.engine.packing import Batch, Segment

QUERY_BLOCK = 256


@dataclass(frozen=True, slots=True)
class _Block:
    """Queries at positions [first, last) of a chat, keys at positions [low, last)."""

    first: int
    last: int
    low: int

    def distance_QC(self, device: torch.device) -> Tensor:
        """Tokens from each query back to each key; negative where the key lies ahead."""
        queries_Q = torch.arange(self.first, self.last, device=device)
        return queries_Q[:, None] - torch.arange(self.low, self.last, device=device)


def masking(batch: Batch, attend: AttentionFn) -> AttentionFn:
    """`attend` for segments whose own context is plainly causal, explicit scores for the others.

    A window is compared with each segment's own context, never with its batch mates'.
    """
    longest = longest_context(batch)

    def masked(
        query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
    ) -> Tensor:
        states = query_HTD, key_KTD, value_KTD
        if layer.is_plain(longest):
            return attend(*states, layer)
        segments = batch.computed
        special = [s for s in segments if not layer.is_plain(s.depth + s.end - s.start)]
        if len(special) == len(segments):
            return masked_attention(batch, *states, layer)
        out_THD = attend(*states, layer)
        for s in special:
            rows = slice(s.start - batch.n_cached, s.end - batch.n_cached)
            out_THD[rows] = masked_segment(batch, s, *states, layer)
        return out_THD

    return masked


def masked_attention(
    batch: Batch, query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
) -> Tensor:
    """out_THD of all segments of `batch`."""
    states = query_HTD, key_KTD, value_KTD
    return torch.cat([masked_segment(batch, s, *states, layer) for s in batch.computed])


def masked_segment(
    batch: Batch,
    segment: Segment,
    query_HTD: Tensor,
    key_KTD: Tensor,
    value_KTD: Tensor,
    layer: LayerAttention,
) -> Tensor:
    """out_QHD of one segment."""
    runs = ancestry(batch.segments, segment)
    key_KCD, value_KCD = (
        torch.cat([states[:, a:b] for a, b in runs], 1) for states in (key_KTD, value_KTD)
    )
    outs = []
    for start in range(segment.start, segment.end, QUERY_BLOCK):
        end = min(start + QUERY_BLOCK, segment.end)
        first = segment.depth + start - segment.start
        low = 0 if layer.window is None else max(0, first - layer.window + 1)
        block = _Block(first, first + end - start, low)
        rows = slice(start - batch.n_cached, end - batch.n_cached)
        keys = slice(block.low, block.last)
        outs.append(_attend(query_HTD[:, rows], key_KCD[:, keys], value_KCD[:, keys], block, layer))
    return torch.cat(outs)


def _attend(
    query_HQD: Tensor, key_KCD: Tensor, value_KCD: Tensor, block: _Block, layer: LayerAttention
) -> Tensor:
    """out_QHD of one block."""
    n_heads, n_queries, size = query_HQD.shape
    n_kv, n_keys, _ = key_KCD.shape
    # The heads of a key side by side make one matmul. Contiguous, since its bits depend on strides
    # too.
    folded_KQD = query_HQD.contiguous().view(n_kv, -1, size)
    key_KCD, value_KCD = key_KCD.contiguous(), value_KCD.contiguous()
    scores_KQC = torch.bmm(folded_KQD, key_KCD.transpose(1, 2)).float() * layer.scale
    scores_HQC = scores_KQC.view(n_heads, n_queries, n_keys)
    if layer.softcap is not None:
        scores_HQC = layer.softcap * torch.tanh(scores_HQC / layer.softcap)
    distance_QC = block.distance_QC(query_HQD.device)
    if layer.alibi_slopes_H is not None:
        scores_HQC = scores_HQC - layer.alibi_slopes_H.float().view(-1, 1, 1) * distance_QC
    hidden_QC = distance_QC < 0
    if layer.window is not None:
        hidden_QC |= distance_QC >= layer.window
    scores_HQC = scores_HQC.masked_fill(hidden_QC, -torch.inf)
    weights_HQC = _softmax(scores_HQC, layer.sinks_H).to(value_KCD.dtype)
    out_KQD = torch.bmm(weights_HQC.view(n_kv, -1, n_keys), value_KCD)
    return out_KQD.view(n_heads, n_queries, -1).transpose(0, 1)


def _softmax(scores_HQC: Tensor, sinks_H: Tensor | None) -> Tensor:
    if sinks_H is None:
        return scores_HQC.softmax(-1)
    sinks_HQ1 = sinks_H.float().view(-1, 1, 1).expand(-1, scores_HQC.shape[1], 1)
    return torch.cat([scores_HQC, sinks_HQ1], -1).softmax(-1)[..., :-1]


def eager(batch: Batch, device: torch.device, batch_invariant: bool = True) -> AttentionFn:
    """An AttentionFn for one batch: one call per segment, its context from its ancestors and
    itself.

    The reference, on any device and with gradients: slower than the others, and what
    they are tested against.
    """
    work = []
    for segment in batch.computed:
        runs = ancestry(batch.segments, segment)
        rows = slice(segment.start - batch.n_cached, segment.end - batch.n_cached)
        work.append((rows, runs, _mask(segment, device)))

    def attend(
        query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
    ) -> Tensor:
        outs = []
        for rows, runs, mask in work:
            out = scaled_dot_product_attention(
                query_HTD[None, :, rows],
                torch.cat([key_KTD[:, a:b] for a, b in runs], 1)[None],
                torch.cat([value_KTD[:, a:b] for a, b in runs], 1)[None],
                attn_mask=mask,
                is_causal=mask is None,
                scale=layer.scale,
                enable_gqa=len(query_HTD) != len(key_KTD),
            )
            outs.append(out[0].transpose(0, 1))
        return torch.cat(outs)

    return masking(batch, attend)


def _mask(segment: Segment, device: torch.device) -> Tensor | None:
    """Causal, aligned bottom-right: a query sees all ancestors; None if there are none."""
    if segment.parent < 0:
        return None
    rows = segment.end - segment.start
    full = torch.ones(rows, segment.depth + rows, dtype=torch.bool, device=device)
    return full.tril(segment.depth)


@dataclass(frozen=True, slots=True)
class _Rectangle:
    """S segments of at most Q tokens in contexts of at most C tokens.

    queries_SQ, context_SC: token indices, padded with 0.  mask_SQC: who sees whom.
    real_SQ: which queries are tokens and not padding.
    """

    queries_SQ: Tensor
    context_SC: Tensor
    mask_SQC: Tensor
    real_SQ: Tensor


def padded(batch: Batch, device: torch.device, batch_invariant: bool = True) -> AttentionFn:
    """An AttentionFn for one batch: one call per rectangle.

    One call per segment costs more than its arithmetic if segments have about ten tokens, and the
    gradient of a slice is a tensor as long as the batch. Here each token's queries, keys and values
    are gathered into a few rectangles, whose sides are powers of two, so that at most half of a
    side is padding. Numbers agree with `eager` to rounding.
    """
    by_size: dict[tuple[int, int], list[Segment]] = defaultdict(list)
    for segment in batch.segments:
        n_queries = segment.end - segment.start
        by_size[_side(n_queries), _side(segment.depth + n_queries)].append(segment)
    rectangles = [
        _rectangle(batch, segments, *sides, device) for sides, segments in by_size.items()
    ]
    order_T = torch.cat([r.queries_SQ[r.real_SQ] for r in rectangles])
    place_T = torch.empty_like(order_T)
    place_T[order_T] = torch.arange(len(order_T), device=device)

    longest = longest_context(batch)

    def attend(
        query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
    ) -> Tensor:
        if not layer.is_plain(longest):
            return masked_attention(batch, query_HTD, key_KTD, value_KTD, layer)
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


def _rectangle(
    batch: Batch, segments: list[Segment], n_queries: int, n_context: int, device: torch.device
) -> _Rectangle:
    queries_SQ = torch.zeros(len(segments), n_queries, dtype=torch.long)
    context_SC = torch.zeros(len(segments), n_context, dtype=torch.long)
    mask_SQC = torch.zeros(len(segments), n_queries, n_context, dtype=torch.bool)
    real_SQ = torch.zeros(len(segments), n_queries, dtype=torch.bool)
    for row, segment in enumerate(segments):
        own = segment.end - segment.start
        context = torch.cat([torch.arange(a, b) for a, b in ancestry(batch.segments, segment)])
        queries_SQ[row, :own] = torch.arange(segment.start, segment.end)
        context_SC[row, : len(context)] = context
        mask_SQC[row, :own, : len(context)] = torch.ones(own, len(context)).tril(segment.depth) > 0
        mask_SQC[row, own:, 0] = True  # padding must see something: an empty softmax is NaN
        real_SQ[row, :own] = True
    return _Rectangle(*(t.to(device) for t in (queries_SQ, context_SC, mask_SQC, real_SQ)))


def _gather(states_HTD: Tensor, index_SQ: Tensor) -> Tensor:
    """states_SHQD."""
    n_heads, _, size = states_HTD.shape
    picked = states_HTD.index_select(1, index_SQ.flatten())
    return picked.view(n_heads, *index_SQ.shape, size).transpose(0, 1)


def _side(length: int) -> int:
    return 1 << (length - 1).bit_length()


Run = tuple[int, int]


def cascade(batch: Batch, device: torch.device, batch_invariant: bool) -> AttentionFn:
    """An AttentionFn for one batch; `device` is the CPU.

    The tokens that see a segment from below are one contiguous run, so a prompt's keys and values
    meet all its responses' queries in a single call. The kernel's last bits depend on where in such
    a call a query lies; with `batch_invariant` each segment therefore gets a call of its own, and a
    token's bits depend on its own context alone. The parts of a context are merged by their
    log-sum-exp (as in cascade inference: flashinfer.ai, 2024-02-02). Gradients do not flow through
    it: train with `eager`.
    """
    own = [(s.start, s.end) for s in batch.computed]
    cached = batch.n_cached
    shared = list(_per_segment(batch) if batch_invariant else _per_ancestor(batch))

    def attend(
        query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
    ) -> Tensor:
        n_kv, _, head_dim = key_KTD.shape
        n_tokens = query_HTD.shape[1]
        # Heads that share keys become heads of one kv "batch" entry: no copy of keys or values.
        query = query_HTD.view(n_kv, -1, n_tokens, head_dim)
        key = key_KTD.unsqueeze(1).expand(-1, query.shape[1], -1, -1)
        value = value_KTD.unsqueeze(1).expand(-1, query.shape[1], -1, -1)
        out = query.new_empty(n_tokens, n_kv, query.shape[1], head_dim).permute(1, 2, 0, 3)
        lse = query.new_empty(query.shape[:3], dtype=torch.float32)
        for start, end in own:
            rows = slice(start - cached, end - cached)
            out[:, :, rows], lse[:, :, rows] = _attention(
                query[:, :, rows],
                key[:, :, start:end],
                value[:, :, start:end],
                True,
                layer.scale,
            )
        for (start, end), (first, last) in shared:
            rows = slice(first - cached, last - cached)
            part = _attention(
                query[:, :, rows],
                key[:, :, start:end],
                value[:, :, start:end],
                False,
                layer.scale,
            )
            _merge(out[:, :, rows], lse[:, :, rows], *part)
        return out.permute(2, 0, 1, 3).flatten(1, 2)

    return masking(batch, attend)


def _attention(
    query: Tensor, key: Tensor, value: Tensor, causal: bool, scale: float
) -> tuple[Tensor, Tensor]:
    """torch's own CPU flash attention, which also returns the log-sum-exp."""
    flash = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
    out, lse = flash(query, key, value, 0.0, causal, scale=scale)
    return out, lse


def _per_ancestor(batch: Batch) -> Iterator[tuple[Run, Run]]:
    """(keys, queries): each segment once, with all its descendants."""
    for index, s in enumerate(batch.segments):
        if s.subtree_end > s.end:
            first = s.end
            if index < len(batch.cached):  # its descendants follow, but not directly
                first = next(below.start for below in batch.computed if below.parent == index)
            yield (s.start, s.end), (first, s.subtree_end)


def _per_segment(batch: Batch) -> Iterator[tuple[Run, Run]]:
    """(keys, queries): each segment with each of its ancestors."""
    for s in batch.computed:
        for keys in ancestry(batch.segments, s)[:-1]:
            yield keys, (s.start, s.end)


def _merge(out: Tensor, lse: Tensor, part: Tensor, part_lse: Tensor) -> None:
    """Fold a further part of the context into `out` and `lse`, in place."""
    weight = torch.sigmoid(part_lse - lse).unsqueeze(-1)
    out.copy_(torch.lerp(out.float(), part.float(), weight))
    lse.copy_(torch.logaddexp(lse, part_lse))
