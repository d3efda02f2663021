"""The attention backend `varlen`: torch's FlashAttention, for training and where `tree` fails.

Each chain (see `chains`) is one sequence of the call, with its context gathered and the causal mask
aligned to the bottom right. FlashAttention walks through keys in blocks that count from position 0,
so with `num_splits=1` a token's output does not depend on where its chain starts. A call that would
gather more than `MAX_GATHERED_KEYS` runs in pieces, each of whole sequences.

Shape legend: T rows of the batch, C keys, H query heads, K key/value heads, D head size, Q queries
of one call.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from itertools import accumulate
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from cluster.engine.batch.packing import Batch
from cluster.engine.device.transfers import upload
from cluster.engine.kernels.attention import AttentionFn, LayerAttention, blockwise
from cluster.engine.kernels.attention.chains import Chain, find_chains

MAX_GATHERED_KEYS = 2**16
"""The most keys that one kernel call gathers, unless a single sequence has more. With their values
they take 256 MiB for Llama-3-8B."""


def prepare(batch: Batch, device: torch.device) -> AttentionFn:
    """Return the attention function of one batch on a GPU."""
    fallback = blockwise.prepare(batch, device)
    n_keys = batch.n_cached + batch.n_unique_tokens
    runs = _split_into_pieces(find_chains(batch), n_keys)
    pieces = [_Piece.build(chains, n_keys, device) for chains in runs]

    def attend(
        query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
    ) -> Tensor:
        if explain_unsupported(layer, query_HTD.shape[-1]):
            return fallback(query_HTD, key_KTD, value_KTD, layer)
        query, key, value = (x.transpose(0, 1) for x in (query_HTD, key_KTD, value_KTD))
        if len(pieces) == 1:
            return pieces[0].run(query, key, value, layer)
        queries = torch.split(query, [piece.queries.total for piece in pieces])
        pairs = zip(pieces, queries, strict=True)
        return torch.cat([piece.run(own, key, value, layer) for piece, own in pairs])

    return attend


def explain_unsupported(layer: LayerAttention, head_size: int) -> str | None:
    """Return why FlashAttention cannot run `layer`, which then runs in `eager`, or None."""
    if head_size > 256 or head_size % 8:
        return f"FlashAttention does not support the head size {head_size}"
    if layer.softcap is not None:
        return "torch's FlashAttention does not support soft-capping"
    if torch.is_grad_enabled() and layer.sinks_H is not None:
        return "attention sinks need the log-sum-exp, which has no gradient"
    return None


def _split_into_pieces(chains: Sequence[Chain], n_keys: int) -> Iterator[Sequence[Chain]]:
    """Yield runs of `chains` with at most `MAX_GATHERED_KEYS` keys, or of one chain."""
    if sum(len(chain.context) for chain in chains) == n_keys:  # No key is repeated.
        yield chains
        return
    start = 0
    n_gathered = 0
    for i, chain in enumerate(chains):
        if n_gathered and n_gathered + len(chain.context) > MAX_GATHERED_KEYS:
            yield chains[start:i]
            start = i
            n_gathered = 0
        n_gathered += len(chain.context)
    yield chains[start:]


@dataclass(frozen=True, slots=True)
class _Lengths:
    """The lengths of the query sequences, or of the key sequences, of one kernel call."""

    bounds: Tensor
    longest: int
    total: int

    @classmethod
    def build(cls, lengths: Sequence[int], device: torch.device) -> _Lengths:
        bounds = upload(np.array([0, *accumulate(lengths)], np.int32), device)
        return cls(bounds, max(lengths), sum(lengths))


@dataclass(frozen=True, slots=True)
class _Piece:
    """The arguments of one kernel call, which are uploaded once for all layers.

    `key_index` selects its keys from the batch's. It is None if they are all of them, in order.
    """

    queries: _Lengths
    keys: _Lengths
    key_index: Tensor | None

    @classmethod
    def build(cls, chains: Sequence[Chain], n_keys: int, device: torch.device) -> _Piece:
        index = np.concatenate([chain.context for chain in chains])
        return cls(
            _Lengths.build([chain.n_rows for chain in chains], device),
            _Lengths.build([len(chain.context) for chain in chains], device),
            None if np.array_equal(index, np.arange(n_keys)) else upload(index, device),
        )

    def run(
        self, query_QHD: Tensor, key_CKD: Tensor, value_CKD: Tensor, layer: LayerAttention
    ) -> Tensor:
        from torch.nn.attention.varlen import AuxRequest, varlen_attn

        options = _find_supported_options(varlen_attn)
        key, value = (_select(x, self.key_index) for x in (key_CKD, value_CKD))
        if "enable_gqa" not in options and (group := query_QHD.shape[1] // key.shape[1]) > 1:
            key, value = (x.repeat_interleave(group, 1) for x in (key, value))
        result: Any = varlen_attn(
            _select(query_QHD, None),
            key,
            value,
            self.queries.bounds,
            self.keys.bounds,
            # Overstate the lengths: FlashAttention switches to kernels that round differently if
            # all sequences have one query, or if no sequence is longer than the window.
            max(self.queries.longest, 2),
            max(self.keys.longest, (layer.window or 0) + 1),
            scale=layer.scale,
            window_size=(-1 if layer.window is None else layer.window - 1, 0),
            return_aux=None if layer.sinks_H is None else AuxRequest(lse=True),
            **options,
        )
        if layer.sinks_H is None:
            return cast(Tensor, result)
        out_QHD, lse = result
        return _apply_sinks(out_QHD, lse, layer.sinks_H)


def _select(states: Tensor, index: Tensor | None) -> Tensor:
    if index is not None:
        return states.index_select(0, index)
    return states if states.stride(-1) == 1 else states.contiguous()


def _apply_sinks(out_QHD: Tensor, lse: Tensor, sinks_H: Tensor) -> Tensor:
    """Add one score per head to the denominator of the softmax that gave `out_QHD`."""
    # The log-sum-exp is [H, Q] by torch's shape function, and [Q, H] by its documentation.
    lse_QH = lse.T if lse.shape == (out_QHD.shape[1], len(out_QHD)) else lse
    share_QH = torch.sigmoid(lse_QH - sinks_H.float())
    return (out_QHD.float() * share_QH.unsqueeze(-1)).to(out_QHD.dtype)


def is_torch_outdated() -> bool:
    """Return whether `varlen_attn` needs a copy of the keys for every query head."""
    from torch.nn.attention.varlen import varlen_attn

    return "enable_gqa" not in _find_supported_options(varlen_attn)


@cache
def _find_supported_options(kernel: Any) -> dict[str, Any]:
    """Return the optional arguments that `kernel` supports. ROCm lacks `num_splits`."""
    known = inspect.signature(kernel).parameters
    wanted: dict[str, Any] = {"enable_gqa": True} | ({} if torch.version.hip else {"num_splits": 1})
    return {name: value for name, value in wanted.items() if name in known}
