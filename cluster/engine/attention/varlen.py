"""Variable-length attention on CUDA (torch's `varlen_attn`): one or two calls per layer.

Queries lie by segment; keys and values are gathered along each segment's ancestors, causal and
aligned bottom-right. The keys are not split, if torch offers the choice: a row's bits then do not
depend on its batch mates.

Segments deeper than CASCADE_DEPTH gather nothing: their own part runs causal, and each prompt's
keys meet all its responses' queries at once in a second call, without a mask; the two are merged by
their log-sum-exp (cascade inference: flashinfer.ai, 2024-02-02). Which way a segment goes follows
from its own depth alone, and so do its bits.
"""

from __future__ import annotations

import inspect
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from torch import Tensor

from cluster.engine.attention import AttentionFn, LayerAttention, ancestry, upload
from cluster.engine.attention.torch_kernels import masked_attention
from cluster.engine.packing import Batch, Segment

CASCADE_DEPTH = 4096
"""Tokens. Counted on an 8B model's layer (bytes of all kernels, responses of 200 tokens): for 8 and
for 64 responses both ways cost the same at about 4,000 tokens of prompt. Beyond that, gathering
also takes unbounded memory: 8.6 GB per layer for 64 responses to 32k tokens."""


def prepare(batch: Batch, device: torch.device, batch_invariant: bool) -> AttentionFn:
    """An AttentionFn for one batch on a CUDA device."""
    deep = [s for s in batch.computed if s.depth >= CASCADE_DEPTH]

    @cache
    def gathered() -> VarlenCall:
        return _own_call(batch, [], device)

    @cache
    def own_and_prompts() -> tuple[VarlenCall, VarlenCall]:
        return _own_call(batch, deep, device), _prompts_call(batch, deep, device)

    def attend(
        query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
    ) -> Tensor:
        if not _in_kernel(layer, query_HTD.shape[-1]):
            return masked_attention(batch, query_HTD, key_KTD, value_KTD, layer)
        query, key, value = (x.transpose(0, 1) for x in (query_HTD, key_KTD, value_KTD))
        sinks = layer.sinks_H is not None
        if deep and layer.window is None and not torch.is_grad_enabled():
            own, prompts = own_and_prompts()
            out, lse = own(query, key, value, layer, causal=True, lse=True)
            part = prompts(query, key, value, layer, causal=False, lse=True)
            out, lse = _merged(out, lse, *part, prompts.queries_Q)
        else:
            out, lse = gathered()(query, key, value, layer, causal=True, lse=sinks)
        return _with_sinks(out, lse, layer.sinks_H)

    return attend


def _own_call(batch: Batch, deep: list[Segment], device: torch.device) -> VarlenCall:
    """Each segment with its whole context, the `deep` ones with their own tokens only."""
    alone = set(deep)
    rows = [[_rows(batch, s)] for s in batch.computed]
    contexts = [
        [(s.start, s.end)] if s in alone else ancestry(batch.segments, s) for s in batch.computed
    ]
    return VarlenCall.of(rows, contexts, batch.n_unique_tokens, _n_keys(batch), device)


def _prompts_call(batch: Batch, deep: list[Segment], device: torch.device) -> VarlenCall:
    """For each parent, the rows of all its `deep` children with the context that they share."""
    children: dict[int, list[Run]] = {}
    for s in deep:
        children.setdefault(s.parent, []).append(_rows(batch, s))
    contexts = [ancestry(batch.segments, batch.segments[parent]) for parent in children]
    rows = list(children.values())
    return VarlenCall.of(rows, contexts, batch.n_unique_tokens, _n_keys(batch), device)


def _rows(batch: Batch, segment: Segment) -> Run:
    return segment.start - batch.n_cached, segment.end - batch.n_cached


def _n_keys(batch: Batch) -> int:
    return batch.n_cached + batch.n_unique_tokens


def _merged(
    out_THD: Tensor,
    lse_TH: Tensor | None,
    part_QHD: Tensor,
    part_QH: Tensor | None,
    rows_Q: Tensor | None,
) -> tuple[Tensor, Tensor]:
    """`out`, in place, and its log-sum-exp with a further part of the context of `rows`."""
    assert lse_TH is not None
    assert part_QH is not None
    if rows_Q is None:
        rows_Q = torch.arange(len(out_THD), device=out_THD.device)
    own_QHD, own_QH = out_THD.index_select(0, rows_Q), lse_TH.index_select(0, rows_Q)
    weight_QH = torch.sigmoid(part_QH - own_QH)
    both_QHD = torch.lerp(own_QHD.float(), part_QHD.float(), weight_QH.unsqueeze(-1))
    out_THD.index_copy_(0, rows_Q, both_QHD.to(out_THD.dtype))
    return out_THD, lse_TH.index_copy(0, rows_Q, torch.logaddexp(own_QH, part_QH))


def _in_kernel(layer: LayerAttention, head_size: int) -> bool:
    """Soft-caps, ALiBi and some head sizes are not in the kernel; nor has its log-sum-exp, which
    sinks need, a gradient."""
    if head_size > 256 or head_size % 8:
        return False
    sinks = layer.sinks_H is not None and torch.is_grad_enabled()
    return layer.softcap is None and layer.alibi_slopes_H is None and not sinks


def _with_sinks(out_THD: Tensor, lse_TH: Tensor | None, sinks_H: Tensor | None) -> Tensor:
    """`out` with one further score per head in its softmax's denominator."""
    if sinks_H is None:
        return out_THD
    assert lse_TH is not None
    kept_TH = torch.sigmoid(lse_TH - sinks_H.float())
    return (out_THD.float() * kept_TH.unsqueeze(-1)).to(out_THD.dtype)


# Arguments of a `varlen_attn` call: runs of queries, each with a context of keys.
#
# Shape legend: T rows of the batch, C keys, H query heads, K key/value heads, D head size, Q
# queries of the call.

Run = tuple[int, int]


@dataclass(frozen=True, slots=True)
class VarlenCall:
    """Ready on the device, for every layer.

    queries_Q, context_C: which rows and keys, None for all in their order.
    bounds_q, bounds_k: int32, where each sequence starts.  longest_q, longest_k: of the sequences.
    """

    queries_Q: Tensor | None
    context_C: Tensor | None
    bounds_q: Tensor
    bounds_k: Tensor
    longest_q: int
    longest_k: int

    @classmethod
    def of(
        cls,
        queries: Sequence[Sequence[Run]],
        contexts: Sequence[Sequence[Run]],
        n_rows: int,
        n_keys: int,
        device: torch.device,
    ) -> VarlenCall:
        """Sequence i: the rows of `queries[i]` see the keys of `contexts[i]`."""
        lens_q, lens_k = _lengths(queries), _lengths(contexts)
        return cls(
            _index(queries, n_rows, device),
            _index(contexts, n_keys, device),
            _bounds(lens_q, device),
            _bounds(lens_k, device),
            max(lens_q),
            max(lens_k),
        )

    def __call__(
        self,
        query_THD: Tensor,
        key_CKD: Tensor,
        value_CKD: Tensor,
        layer: LayerAttention,
        causal: bool,
        lse: bool,
    ) -> tuple[Tensor, Tensor | None]:
        """out_QHD and, if asked for, its log-sum-exp lse_QH."""
        from torch.nn.attention.varlen import AuxRequest, varlen_attn

        options = _options()
        query, (key, value) = query_THD, (key_CKD, value_CKD)
        if self.queries_Q is not None:
            query = query.index_select(0, self.queries_Q)
        if self.context_C is not None:
            key, value = (x.index_select(0, self.context_C) for x in (key, value))
        if "enable_gqa" not in options and query.shape[1] != key.shape[1]:
            groups = query.shape[1] // key.shape[1]
            key, value = (x.repeat_interleave(groups, 1) for x in (key, value))
        left = -1 if layer.window is None else layer.window - 1
        found = varlen_attn(
            query.contiguous(),
            key.contiguous(),
            value.contiguous(),
            self.bounds_q,
            self.bounds_k,
            self.longest_q,
            # FlashAttention takes another kernel if no chat of the batch reaches the window.
            max(self.longest_k, layer.window or 0),
            scale=layer.scale,
            window_size=(left, 0) if causal else (-1, -1),
            return_aux=AuxRequest(lse=True) if lse else None,
            **options,
        )
        if isinstance(found, Tensor):
            return found, None
        return found[0], _by_token(*found)


def _by_token(out_QHD: Tensor, lse: Tensor) -> Tensor:
    """lse_QH. It is [H, Q] by torch's shape function, [Q, H] by its documentation."""
    n_tokens, n_heads, _ = out_QHD.shape
    return lse.T if lse.shape == (n_heads, n_tokens) else lse


def _lengths(runs: Sequence[Sequence[Run]]) -> list[int]:
    return [sum(b - a for a, b in of) for of in runs]


def _index(runs: Sequence[Sequence[Run]], n_all: int, device: torch.device) -> Tensor | None:
    """The tokens of all runs end to end; None if they are all `n_all` in order."""
    starts, ends = np.array([run for of in runs for run in of], np.int64).T
    if starts[0] == 0 and ends[-1] == n_all and (starts[1:] == ends[:-1]).all():
        return None
    lengths = ends - starts
    places = np.cumsum(lengths) - lengths
    index = np.arange(lengths.sum()) + np.repeat(starts - places, lengths)
    return upload(index, device)


def _bounds(lengths: list[int], device: torch.device) -> Tensor:
    return upload(np.array([0, *accumulate(lengths)], np.int32), device)


@cache
def _options() -> dict[str, Any]:
    """Keyword arguments that only later torch releases know (enable_gqa, num_splits)."""
    from torch.nn.attention.varlen import varlen_attn

    known = inspect.signature(varlen_attn).parameters
    wanted = {"enable_gqa": True, "num_splits": 1}
    return {name: value for name, value in wanted.items() if name in known}
