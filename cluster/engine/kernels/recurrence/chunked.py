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

from cluster.engine.batch.packing import Batch
from cluster.engine.device.transfers import upload
from cluster.engine.kernels.attention import Recurrence
from cluster.engine.kernels.recurrence import ScanFn, steps
from cluster.engine.kernels.recurrence.delta_rules import (
    CHUNK_TOKENS,
    DeltaRule,
    require_recent_fla,
    run_fla_rule,
    run_torch_rule,
)
from cluster.engine.kernels.recurrence.pieces import BEFORE_START, Piece, States, split_into_pieces
from cluster.engine.kernels.recurrence.steps import Call

CPU_PIECE_TOKENS = 64
GPU_PIECE_TOKENS = 512
FLA_CALL_TOKENS = 32_768
"""The most padded tokens of one call to fla. A level of a full batch's tree fits."""
LIMITED_CALL_TOKENS = 2048
"""The same under a memory limit, where it bounds fla's temporary tensors."""
FLA_CALL_PIECES = 256
"""The most pieces of a call. Each has two states, and fla's grid ends at 65,535 / H pieces."""


@dataclass(frozen=True, slots=True)
class _Steps:
    """The code of a scan's three steps; see `steps.py`."""

    convolve: Callable[[Tensor, Recurrence, Call], Sequence[Tensor]]
    rule: DeltaRule
    write_outputs: Callable[[Tensor, Tensor, Recurrence, Call, Tensor], None]


def prepare_torch(batch: Batch, device: torch.device) -> ScanFn:
    """Return the scan of `batch` with Transformers' torch code, one piece at a time.

    All calls have one shape, because the shape selects the kernels and so affects rounding.
    """
    length = CPU_PIECE_TOKENS if device.type == "cpu" else GPU_PIECE_TOKENS
    pieces = split_into_pieces(batch, CHUNK_TOKENS, length)
    groups = [[piece] for piece in pieces]
    code = _Steps(steps.convolve, run_torch_rule, steps.write_outputs)
    return _prepare(batch, device, groups, lambda _: length, code)


def prepare_fla(batch: Batch, device: torch.device, call_tokens: int = FLA_CALL_TOKENS) -> ScanFn:
    """Return the scan of `batch` with fla's kernels, which take many pieces at once."""
    require_recent_fla()
    pieces = split_into_pieces(batch, CHUNK_TOKENS, call_tokens)
    groups = _group_independent(pieces, call_tokens)
    code = _Steps(steps.convolve_in_triton, run_fla_rule, steps.write_outputs_in_triton)
    return _prepare(batch, device, groups, _count_padded, code)


def _count_padded(piece: Piece) -> int:
    return -(-(piece.stop - piece.start) // CHUNK_TOKENS) * CHUNK_TOKENS


def _group_independent(pieces: Sequence[Piece], call_tokens: int) -> list[list[Piece]]:
    """Put each piece into the first call that has room and follows that of its initial state."""
    groups: dict[int, list[Piece]] = defaultdict(list)
    n_tokens: dict[int, int] = defaultdict(int)
    first_call = {BEFORE_START: 0}
    for piece in pieces:
        call = first_call[piece.initial_state]
        room = call_tokens - _count_padded(piece)
        while n_tokens[call] > room or len(groups[call]) == FLA_CALL_PIECES:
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
    code: _Steps,
) -> ScanFn:
    pieces = [piece for group in groups for piece in group]

    @cache
    def plan_calls(n_earlier: int) -> list[Call]:
        return [_plan_call(batch, device, group, count_padded, n_earlier) for group in groups]

    def scan(mixed_AC: Tensor, gates: Tensor, output_gate_THV: Tensor, layer: Recurrence) -> Tensor:
        out_THV = output_gate_THV.new_empty(output_gate_THV.shape)
        shape = layer.n_value_heads, layer.key_size, layer.value_size
        states = States(pieces, torch.zeros(shape, dtype=torch.float32, device=device))
        for call in plan_calls(layer.n_earlier_tokens):
            initial = states.take_all(call.pieces)
            query, key, value = code.convolve(mixed_AC, layer, call)
            log_decay, strength = steps.compute_gates(gates, layer, call)
            scanned_PHV, final = code.rule(
                query, key, value, log_decay, strength, initial, call.bounds
            )
            del query, key, value, initial
            for index, piece in enumerate(call.pieces):
                if states.is_needed(piece):
                    states.put(piece, final[index].clone())  # A view would keep all states alive.
            if len(call.kept):
                code.write_outputs(scanned_PHV, output_gate_THV, layer, call, out_THV)
        return out_THV

    return scan


def _plan_call(
    batch: Batch,
    device: torch.device,
    pieces: Sequence[Piece],
    count_padded: Callable[[Piece], int],
    n_earlier: int,
) -> Call:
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
    windows_WP = np.ascontiguousarray(np.concatenate(windows, axis=1))
    rows_P = np.maximum(windows_WP[-1] - batch.n_cached, 0)
    masks = windows_WP != BEFORE_START, np.concatenate(paddings)
    arrays = np.maximum(windows_WP, 0), *masks, rows_P, np.concatenate(kept)
    return Call(pieces, bounds, *(upload(array, device) for array in arrays))
