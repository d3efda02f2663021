"""The attention backend `varlen`: FlashAttention through torch, in one or two calls per layer.

Each chain (see `chains`) is one sequence of the call, with its context gathered and the causal mask
aligned to the bottom right. FlashAttention walks through keys in blocks that count from position 0,
so with `num_splits=1` a token's output does not depend on where its chain starts.

Gathering a long prompt for every response would take unbounded memory. So a token gathers only the
keys since the last multiple of `CASCADE_DEPTH`. The keys before that are gathered once for all
tokens that share them and run in a second call without a mask, and the two results are merged by
their log-sum-exp (cascade inference). The boundary depends only on the token's position. A call
that would still gather more than `MAX_GATHERED_KEYS` runs in pieces, each of whole sequences.
Each piece of the second call is merged before the next one runs.

Shape legend: T rows of the batch, C keys, H query heads, K key/value heads, D head size, Q queries
of one call.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor

from cluster.engine.attention import (
    AttentionFn,
    LayerAttention,
    blockwise,
    flash_versions,
    softcap,
    upload,
)
from cluster.engine.attention.chains import Chain, find_chains
from cluster.engine.packing import Batch, IntArray, pack
from cluster.types import Encoding

CASCADE_DEPTH = 4096
"""Attention over more than this many tokens is split into two calls, at a multiple of this value.
The keys before the split are then gathered once for all responses that share them. Otherwise, a
prompt of 32k tokens with 64 responses would take 8.6 GB per layer. Splitting starts to move fewer
bytes at about this prompt length, for responses of 200 tokens on an 8B model."""

MAX_GATHERED_KEYS = 2**16
"""The most keys that one kernel call gathers, unless a single sequence has more. With their values
they take 256 MiB for Llama-3-8B."""

MERGE_STEP_ROWS = 4096
"""The rows that are merged at once, which bounds the memory of their float32 copies."""

FA4_MIN_QUERIES = 129
"""If the longest sequence fits in one tile of 128 queries, FlashAttention 4 on Blackwell chooses
between two kernels for head size 256 by the number of sequences, and they round differently."""


def prepare(batch: Batch, device: torch.device) -> AttentionFn:
    """Return the attention function of one batch on a GPU."""
    chains = find_chains(batch)
    fallback = blockwise.prepare(batch, device)
    is_deep = any(len(chain.context) > CASCADE_DEPTH for chain in chains)

    def build_call(rows: Sequence[IntArray], contexts: Sequence[IntArray]) -> _VarlenCall:
        return _VarlenCall.build(rows, contexts, batch, device)

    @cache
    def build_single_call() -> _VarlenCall:
        rows = [chain.row + np.arange(chain.n_rows) for chain in chains]
        return build_call(rows, [chain.context for chain in chains])

    @cache
    def build_cascade_calls() -> tuple[_VarlenCall, _VarlenCall]:
        recent, shared = _split_at_boundaries(chains)
        return build_call(*recent), build_call(*shared)

    def attend(
        query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
    ) -> Tensor:
        if explain_unsupported(layer, query_HTD.shape[-1]):
            return fallback(query_HTD, key_KTD, value_KTD, layer)
        query, key, value = (x.transpose(0, 1) for x in (query_HTD, key_KTD, value_KTD))
        lse: Tensor | None
        if is_deep and layer.window is None and not torch.is_grad_enabled():
            recent, shared = build_cascade_calls()
            out, lse = recent(query, key, value, layer, causal=True, lse=True)
            for rows, piece in shared.split_rows(query):
                states = query.index_select(0, rows), key, value
                _merge(out, lse, *piece.run(*states, layer, causal=False, lse=True), rows)
        else:
            has_sinks = layer.sinks_H is not None
            out, lse = build_single_call()(query, key, value, layer, causal=True, lse=has_sinks)
        return _apply_sinks(out, lse, layer.sinks_H)

    return attend


@torch.inference_mode()
def is_cascade_correct(device: torch.device, dtype: torch.dtype, cap: float | None = None) -> bool:
    """Return whether cascade attention matches ordinary attention on this device.

    Cascade attention splits the keys between two kernel calls and merges the outputs by their
    log-sum-exp. This therefore tests the log-sum-exp that the kernel returns. With `cap`, it
    tests the kernel for soft-capping.
    """
    ids = np.arange(CASCADE_DEPTH + 40, dtype=np.int32)
    batch = pack([Encoding(ids)], cached=[CASCADE_DEPTH - 1])
    states = torch.randn(3, len(ids), 4, 64, generator=torch.Generator().manual_seed(0))
    query, key, value = states.to(device, dtype).transpose(1, 2)
    attend = prepare(batch, device)
    inputs = (query[:, batch.n_cached :], key, value)
    merged = attend(*inputs, LayerAttention(0.125, softcap=cap)).float()
    whole = attend(*inputs, LayerAttention(0.125, len(ids), cap)).float()  # A single call.
    return bool((merged - whole).norm() <= 2**-5 * whole.norm())


_RowsAndKeys = tuple[list[IntArray], list[IntArray]]


def _split_at_boundaries(chains: Sequence[Chain]) -> tuple[_RowsAndKeys, _RowsAndKeys]:
    """Divide the keys that each token attends to between two attention calls.

    The boundary is the token's position, rounded down to a multiple of `CASCADE_DEPTH`.

    Returns:
        Two pairs of (query indices, key indices). The first pair is for the keys from the boundary
        on, and the second for the earlier keys, which several sequences may share.
    """
    recent: _RowsAndKeys = [], []
    shared: dict[int, tuple[list[IntArray], IntArray]] = {}
    for chain in chains:
        length = len(chain.context)
        first = chain.depth - chain.depth % CASCADE_DEPTH
        for low, high in pairwise([*range(first, length, CASCADE_DEPTH), length]):
            rows = chain.row - chain.depth + np.arange(max(low, chain.depth), high)
            recent[0].append(rows)
            recent[1].append(chain.context[low:high])
            if low:
                last_key = int(chain.context[low - 1])
                shared.setdefault(last_key, ([], chain.context[:low]))[0].append(rows)
    groups = shared.values()
    return recent, ([np.concatenate(rows) for rows, _ in groups], [keys for _, keys in groups])


def _merge(
    out_THD: Tensor,
    lse_TH: Tensor | None,
    part_QHD: Tensor,
    part_QH: Tensor | None,
    rows_Q: Tensor,
) -> None:
    """Add the result of an attention call over other keys to `out_THD` and `lse_TH`, in place.

    Args:
        out_THD: The output of the first call.
        lse_TH: The log-sum-exp of the first call's attention scores.
        part_QHD: The output of the second call.
        part_QH: The log-sum-exp of the second call's attention scores.
        rows_Q: The rows of `out_THD` that were queries in the second call.
    """
    assert lse_TH is not None
    assert part_QH is not None
    own_QH = lse_TH.index_select(0, rows_Q)
    weight_QH1 = torch.sigmoid(part_QH - own_QH).unsqueeze(-1)
    for start in range(0, len(rows_Q), MERGE_STEP_ROWS):
        step = slice(start, start + MERGE_STEP_ROWS)
        merged = out_THD.index_select(0, rows_Q[step]).float()
        merged.lerp_(part_QHD[step].float(), weight_QH1[step])
        out_THD.index_copy_(0, rows_Q[step], merged.to(out_THD.dtype))
    lse_TH.index_copy_(0, rows_Q, torch.logaddexp(own_QH, part_QH))


def explain_unsupported(layer: LayerAttention, head_size: int) -> str | None:
    """Return why FlashAttention cannot run `layer`, which then runs in `eager`, or None."""
    if head_size > 256 or head_size % 8:
        return f"FlashAttention does not support the head size {head_size}"
    if layer.alibi_slopes_H is not None:
        return "torch's FlashAttention does not support ALiBi"
    # Sinks need the log-sum-exp, which has no gradient. No self-check covers soft-capped gradients.
    if torch.is_grad_enabled() and layer.alters_scores:
        return "training with attention sinks or soft-capping is not supported"
    if layer.softcap is not None and not softcap.is_available():
        return (
            "torch's FlashAttention does not support soft-capping; install flash-attn-3 or "
            "flash-attn-4 for a Hopper or Blackwell GPU, or flash-attn for an earlier one"
        )
    return None


def _apply_sinks(out_THD: Tensor, lse_TH: Tensor | None, sinks_H: Tensor | None) -> Tensor:
    """Add one score per head to the denominator of the softmax that gave `out_THD`."""
    if sinks_H is None:
        return out_THD
    assert lse_TH is not None
    share_TH = torch.sigmoid(lse_TH - sinks_H.float())
    return (out_THD.float() * share_TH.unsqueeze(-1)).to(out_THD.dtype)


def _upload_index(parts: Sequence[IntArray], n_tokens: int, device: torch.device) -> Tensor | None:
    """Upload the concatenated `parts`, or return None if they list all tokens in order."""
    index = np.concatenate(parts)
    return None if np.array_equal(index, np.arange(n_tokens)) else upload(index, device)


def _select(states: Tensor, index: Tensor | None) -> Tensor:
    if index is not None:
        return states.index_select(0, index)
    return states if states.stride(-1) == 1 else states.contiguous()


def _find_pieces(contexts: Sequence[IntArray], n_keys: int) -> list[slice]:
    """Divide `contexts` into runs of at most `MAX_GATHERED_KEYS` keys, or of one sequence."""
    if sum(map(len, contexts)) == n_keys:  # No key is repeated.
        return [slice(None)]
    starts = [0]
    n_gathered = 0
    for i, context in enumerate(contexts):
        if n_gathered and n_gathered + len(context) > MAX_GATHERED_KEYS:
            starts.append(i)
            n_gathered = 0
        n_gathered += len(context)
    return [slice(*run) for run in pairwise([*starts, len(contexts)])]


@dataclass(frozen=True, slots=True)
class _Lengths:
    """The lengths of the query sequences, or of the key sequences, of one kernel call."""

    bounds: Tensor
    longest: int
    total: int

    @classmethod
    def build(cls, parts: Sequence[IntArray], device: torch.device) -> _Lengths:
        lengths = [len(part) for part in parts]
        bounds = upload(np.array([0, *accumulate(lengths)], np.int32), device)
        return cls(bounds, max(lengths), sum(lengths))


@dataclass(frozen=True, slots=True)
class _Piece:
    """The arguments of one kernel call. `key_index` selects its keys from the batch's."""

    queries: _Lengths
    keys: _Lengths
    key_index: Tensor | None

    def run(
        self,
        query_QHD: Tensor,
        key_CKD: Tensor,
        value_CKD: Tensor,
        layer: LayerAttention,
        causal: bool,
        lse: bool,
    ) -> tuple[Tensor, Tensor | None]:
        kernel = _run_torch_kernel if layer.softcap is None else softcap.run_kernel
        # Overstate the lengths: FlashAttention switches to kernels that round differently if all
        # sequences have one query, or if no sequence is longer than the window.
        min_queries = FA4_MIN_QUERIES if flash_versions.get_active_version() == "FA4" else 2
        longest = (
            max(self.queries.longest, min_queries),
            max(self.keys.longest, (layer.window or 0) + 1),
        )
        out_QHD, sums = kernel(
            (query_QHD, _select(key_CKD, self.key_index), _select(value_CKD, self.key_index)),
            (self.queries.bounds, self.keys.bounds),
            longest,
            layer,
            causal,
            lse,
        )
        # The log-sum-exp is [H, Q] by torch's shape function, and [Q, H] by its documentation.
        if sums is not None and sums.shape == (out_QHD.shape[1], len(out_QHD)):
            sums = sums.T
        return out_QHD, sums


@dataclass(frozen=True, slots=True)
class _VarlenCall:
    """Attention for some sequences of a batch, with indices that are uploaded once for all layers.

    `rows` selects the queries from the batch. It is None if they are all its rows, in order.
    """

    rows: Tensor | None
    pieces: Sequence[_Piece]

    @classmethod
    def build(
        cls,
        rows: Sequence[IntArray],
        contexts: Sequence[IntArray],
        batch: Batch,
        device: torch.device,
    ) -> _VarlenCall:
        n_keys = batch.n_cached + batch.n_unique_tokens
        pieces = [
            _Piece(
                _Lengths.build(rows[run], device),
                _Lengths.build(contexts[run], device),
                _upload_index(contexts[run], n_keys, device),
            )
            for run in _find_pieces(contexts, n_keys)
        ]
        return cls(_upload_index(rows, batch.n_unique_tokens, device), pieces)

    def split_rows(self, query_THD: Tensor) -> Iterator[tuple[Tensor, _Piece]]:
        """Yield each piece with the rows of `query_THD` that are its queries."""
        rows = self.rows
        if rows is None:
            rows = torch.arange(len(query_THD), device=query_THD.device)
        sizes = [piece.queries.total for piece in self.pieces]
        return zip(torch.split(rows, sizes), self.pieces, strict=True)

    def __call__(
        self,
        query_THD: Tensor,
        key_CKD: Tensor,
        value_CKD: Tensor,
        layer: LayerAttention,
        causal: bool,
        lse: bool,
    ) -> tuple[Tensor, Tensor | None]:
        """Run attention, and return its output [Q, H, D] and its log-sum-exp [Q, H].

        The log-sum-exp of the scores is None unless `lse` is set.
        """
        query_QHD = _select(query_THD, self.rows)
        if len(self.pieces) == 1:
            return self.pieces[0].run(query_QHD, key_CKD, value_CKD, layer, causal, lse)
        queries = torch.split(query_QHD, [piece.queries.total for piece in self.pieces])
        results = [
            piece.run(query, key_CKD, value_CKD, layer, causal, lse)
            for piece, query in zip(self.pieces, queries, strict=True)
        ]
        sums = [part for _, part in results if part is not None]
        return torch.cat([out for out, _ in results]), torch.cat(sums) if sums else None


def _run_torch_kernel(
    states: tuple[Tensor, Tensor, Tensor],
    bounds: tuple[Tensor, Tensor],
    longest: tuple[int, int],
    layer: LayerAttention,
    causal: bool,
    lse: bool,
) -> tuple[Tensor, Tensor | None]:
    from torch.nn.attention.varlen import AuxRequest, varlen_attn

    options = _find_supported_options()
    query, key, value = states
    if "enable_gqa" not in options and query.shape[1] != key.shape[1]:
        groups = query.shape[1] // key.shape[1]
        key, value = (x.repeat_interleave(groups, 1) for x in (key, value))
    left = -1 if layer.window is None else layer.window - 1
    result = varlen_attn(
        query,
        key,
        value,
        *bounds,
        *longest,
        scale=layer.scale,
        window_size=(left, 0) if causal else (-1, -1),
        return_aux=AuxRequest(lse=True) if lse else None,
        **options,
    )
    return (result, None) if isinstance(result, Tensor) else result


def is_torch_outdated() -> bool:
    """Return whether `varlen_attn` lacks grouped-query attention and control over its splits."""
    return "enable_gqa" not in _find_supported_options()


@cache
def _find_supported_options() -> dict[str, Any]:
    """Return the optional `varlen_attn` arguments that torch supports. ROCm lacks `num_splits`."""
    from torch.nn.attention.varlen import varlen_attn

    known = inspect.signature(varlen_attn).parameters
    wanted: dict[str, Any] = {"enable_gqa": True} | ({} if torch.version.hip else {"num_splits": 1})
    return {name: value for name, value in wanted.items() if name in known}
