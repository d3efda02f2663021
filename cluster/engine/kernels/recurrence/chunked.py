"""The `torch` and `fla` scans, which compute the recurrence in chunks of 64 tokens.

Chunks lie at fixed positions, and a branch starts from the state at the last chunk boundary before
it. Pieces are padded to whole chunks, with tokens that leave the state unchanged.

Shape legend: as in the package, with P the padded tokens of one call and K the key head size.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import silu, softplus

from cluster.engine.batch.packing import Batch, IntArray
from cluster.engine.device.transfers import upload
from cluster.engine.kernels.attention import Recurrence
from cluster.engine.kernels.recurrence import ScanFn
from cluster.engine.kernels.recurrence.delta_rules import (
    CHUNK_TOKENS,
    DeltaRule,
    require_recent_fla,
    run_fla_rule,
    run_torch_rule,
)
from cluster.engine.kernels.recurrence.pieces import BEFORE_START, Piece, States, split_into_pieces

CPU_PIECE_TOKENS = 64
GPU_PIECE_TOKENS = 512
FLA_CALL_TOKENS = 2048
"""The most tokens of one call to fla, which bounds its temporary tensors."""


@dataclass(frozen=True, slots=True)
class _Call:
    """Pieces that one call of the delta rule scans, and the indices that gather their inputs.

    Attributes:
        bounds: Where each padded piece starts among the call's tokens, and where the last ends.
        windows_WP: The tokens that the convolution reads for each token.
        is_inside_WP: Whether each of those lies within the chat.
        is_padding_P: Whether each token lies after the end of its piece.
        rows_P: For each token, the nearest computed token of the batch.
        kept: The tokens of the call whose outputs the batch needs.
    """

    pieces: Sequence[Piece]
    bounds: IntArray
    windows_WP: Tensor
    is_inside_WP: Tensor
    is_padding_P: Tensor
    rows_P: Tensor
    kept: Tensor


def prepare_torch(batch: Batch, device: torch.device) -> ScanFn:
    """Return the scan of `batch` with Transformers' torch code, one piece at a time.

    All calls have one shape, because the shape selects the kernels and so affects rounding.
    """
    length = CPU_PIECE_TOKENS if device.type == "cpu" else GPU_PIECE_TOKENS
    pieces = split_into_pieces(batch, CHUNK_TOKENS, length)
    groups = [[piece] for piece in pieces]
    return _prepare(batch, device, groups, lambda _: length, run_torch_rule)


def prepare_fla(batch: Batch, device: torch.device) -> ScanFn:
    """Return the scan of `batch` with fla's kernels, which take many pieces at once."""
    require_recent_fla()
    pieces = split_into_pieces(batch, CHUNK_TOKENS, FLA_CALL_TOKENS)
    return _prepare(batch, device, _group_independent(pieces), _count_padded, run_fla_rule)


def _count_padded(piece: Piece) -> int:
    return -(-(piece.stop - piece.start) // CHUNK_TOKENS) * CHUNK_TOKENS


def _group_independent(pieces: Sequence[Piece]) -> list[list[Piece]]:
    """Put each piece into the first call that has room and follows that of its initial state."""
    groups: dict[int, list[Piece]] = defaultdict(list)
    n_tokens: dict[int, int] = defaultdict(int)
    first_call = {BEFORE_START: 0}
    for piece in pieces:
        call = first_call[piece.initial_state]
        while n_tokens[call] + _count_padded(piece) > FLA_CALL_TOKENS:
            call += 1
        groups[call].append(piece)
        n_tokens[call] += _count_padded(piece)
        first_call[piece.final_state] = call + 1
    return [groups[call] for call in sorted(groups)]


def _prepare(
    batch: Batch,
    device: torch.device,
    groups: Sequence[Sequence[Piece]],
    count_padded: Callable[[Piece], int],
    rule: DeltaRule,
) -> ScanFn:
    pieces = [piece for group in groups for piece in group]

    @cache
    def plan_calls(n_earlier: int) -> list[_Call]:
        return [_plan_call(batch, device, group, count_padded, n_earlier) for group in groups]

    def scan(mixed_AC: Tensor, gates: Tensor, output_gate_THV: Tensor, layer: Recurrence) -> Tensor:
        out_THV = output_gate_THV.new_empty(output_gate_THV.shape)
        shape = layer.n_value_heads, layer.key_size, layer.value_size
        states = States(pieces, torch.zeros(shape, dtype=torch.float32, device=device))
        for call in plan_calls(layer.n_earlier_tokens):
            initial = torch.stack([states.take(piece) for piece in call.pieces])
            inputs = _compute_inputs(mixed_AC, gates, layer, call)
            scanned_PHV, final = rule(*inputs, initial, call.bounds)
            for piece, state in zip(call.pieces, final, strict=True):
                if states.is_needed(piece):
                    states.put(piece, state.clone())  # A view would keep all states alive.
            if len(call.kept):
                gated_PHV = _apply_gated_norm(scanned_PHV, output_gate_THV[call.rows_P], layer)
                out_THV.index_copy_(0, call.rows_P[call.kept], gated_PHV[call.kept])
        return out_THV

    return scan


def _plan_call(
    batch: Batch,
    device: torch.device,
    pieces: Sequence[Piece],
    count_padded: Callable[[Piece], int],
    n_earlier: int,
) -> _Call:
    bounds = np.cumsum([0, *map(count_padded, pieces)])
    windows = []
    paddings = []
    kept = []
    for piece, at in zip(pieces, bounds, strict=False):
        length = count_padded(piece)
        tokens = piece.list_tokens(n_earlier, length)
        windows.append(np.lib.stride_tricks.sliding_window_view(tokens, length))
        paddings.append(np.arange(length) >= piece.stop - piece.start)
        kept.append(at + np.arange(piece.n_replayed, piece.stop - piece.start))
    windows_WP = np.concatenate(windows, axis=1)
    rows_P = np.maximum(windows_WP[-1] - batch.n_cached, 0)
    masks = windows_WP != BEFORE_START, np.concatenate(paddings)
    arrays = np.maximum(windows_WP, 0), *masks, rows_P, np.concatenate(kept)
    return _Call(pieces, bounds, *(upload(array, device) for array in arrays))


def _compute_inputs(
    mixed_AC: Tensor, gates: Tensor, layer: Recurrence, call: _Call
) -> tuple[Tensor, Tensor, Tensor, Tensor, Tensor]:
    """Return the queries, keys, values, log decays and write strengths of the call's tokens."""
    taps_WC = layer.conv_weight_CW.T.float().contiguous()
    total_PC = taps_WC.new_zeros(len(call.rows_P), taps_WC.shape[1])
    for tap_C, tokens_P, is_inside_P in zip(
        taps_WC, call.windows_WP, call.is_inside_WP, strict=True
    ):
        inputs_PC = mixed_AC.index_select(0, tokens_P)
        total_PC.addcmul_(inputs_PC.where(is_inside_P[:, None], 0), tap_C)
    activated_PC = silu(total_PC, inplace=True).to(mixed_AC.dtype)
    key_width = layer.n_key_heads * layer.key_size
    query, key, value = activated_PC.tensor_split([key_width, 2 * key_width], 1)
    strength_PH, step_PH = gates.index_select(0, call.windows_WP[-1]).float().chunk(2, 1)
    is_padding_P1 = call.is_padding_P[:, None]
    step_PH = softplus(step_PH + layer.step_bias_H).masked_fill_(is_padding_P1, 0)
    return (
        torch.unflatten(query, 1, (-1, layer.key_size)),
        torch.unflatten(key, 1, (-1, layer.key_size)),
        torch.unflatten(value, 1, (-1, layer.value_size)),
        -layer.log_rate_H.float().exp() * step_PH,
        strength_PH.sigmoid().masked_fill_(is_padding_P1, 0),
    )


def _apply_gated_norm(x_PHV: Tensor, gate_PHV: Tensor, layer: Recurrence) -> Tensor:
    x_PHV = x_PHV.float()
    factor = torch.rsqrt(x_PHV.square().mean(-1, keepdim=True) + layer.norm_epsilon)
    normalized_PHV = x_PHV * factor * layer.norm_weight_V
    return normalized_PHV.mul_(silu(gate_PHV.float())).to(gate_PHV.dtype)
