"""Packed encoder self-check: its logits must match Transformers', and not depend on the batch.

Logits in 16 bits would hide a fault. So each call of the attention kernel is then compared with
float32 attention, and batch invariance is also tested on the head's inputs.

Shape legend: N sequences, Q queries, T keys, H heads, D head size or hidden size.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import nullcontext

import numpy as np
import torch
from torch import Tensor

from cluster.encoding.encoder import PairEncoder
from cluster.engine.device.tolerances import MAX_RELATIVE_ERROR
from cluster.engine.forward.classifier import EncoderForward
from cluster.engine.forward.packed_encoder import GPU_HEAD_ROWS, PackedEncoder
from cluster.engine.kernels.bidirectional import RelativeScores, Sequences
from cluster.engine.startup.self_checks.trials import disable_tf32, measure_relative_error
from cluster.types import TokenIds

CPU_LENGTHS = (5, 23, 70)
GPU_LENGTHS = (*CPU_LENGTHS, 300)
"""The last exceeds ModernBERT's window, and the distances that DeBERTa tells apart exactly."""
GPU_TOLERANCE = 2.0**-11
"""The kernel's products of float32 values are a few bits less exact than cuBLAS's."""
KERNEL_TOLERANCE = 2.0**-7
"""In 16 bits, the largest relative error of a call's whole result."""


@torch.inference_mode()
def check_packed_encoder(
    packed: PackedEncoder, padded: EncoderForward, encoder: PairEncoder, is_invariant: bool
) -> str | None:
    """Return why `packed` must not replace Transformers' pass `padded`, or None."""
    rng = np.random.default_rng(0)
    wanted = GPU_LENGTHS if packed.has_kernel else CPU_LENGTHS
    lengths = [min(length, encoder.max_tokens) for length in wanted]
    sequences = [rng.integers(0, encoder.vocab_size, n, np.int32) for n in lengths]
    # A CPU tests its bucket sizes on first use, which must be in the precision that serves.
    with disable_tf32() if packed.has_kernel else nullcontext():
        if not _has_right_logits(packed, padded, sequences):
            return "its packed logits differ from Transformers'"
        is_half_kernel = packed.has_kernel and padded.model.dtype.itemsize == 2
        if is_half_kernel and _measure_kernel_error(packed, sequences) > KERNEL_TOLERANCE:
            return "its attention kernel differs from float32 attention"
    if is_invariant and not _is_batch_invariant(packed, sequences):
        return "its packed logits depend on the batch"
    return None


def _has_right_logits(
    packed: PackedEncoder, padded: EncoderForward, sequences: Sequence[TokenIds]
) -> bool:
    bound = MAX_RELATIVE_ERROR[padded.model.dtype]
    if packed.has_kernel:
        bound = max(bound, GPU_TOLERANCE)
    expected = torch.cat([padded.compute_padded_logits([ids], len(ids)) for ids in sequences])
    return torch.allclose(packed.compute_logits(sequences), expected, bound, bound)


def _is_batch_invariant(packed: PackedEncoder, sequences: Sequence[TokenIds]) -> bool:
    alone = [packed.compute_pooled([ids]) for ids in sequences]
    expected_NK = torch.cat([*map(packed.apply_head, alone)])
    pooled_ND = packed.compute_pooled(sequences)
    if not packed.has_kernel:
        return packed.apply_head(pooled_ND).equal(expected_NK)
    n_copies = GPU_HEAD_ROWS // len(sequences)
    in_every_row = packed.apply_head(pooled_ND.repeat(n_copies, 1))
    return pooled_ND.equal(torch.cat(alone)) and in_every_row.equal(expected_NK.repeat(n_copies, 1))


def _measure_kernel_error(packed: PackedEncoder, sequences: Sequence[TokenIds]) -> float:
    errors = []

    class Compared(Sequences):
        def attend(
            self,
            query_QHD: Tensor,
            key_THD: Tensor,
            value_THD: Tensor,
            scale: float,
            window: int | None = None,
            relative: RelativeScores | None = None,
        ) -> Tensor:
            out = super().attend(query_QHD, key_THD, value_THD, scale, window, relative)
            expected = []
            for rows, span in zip(self.queries, self.keys, strict=True):
                scores_HQT = _compute_scores(query_QHD, key_THD, rows, span, window, relative)
                weights_HQT = (scale * scores_HQT).softmax(2)
                attended_HQD = weights_HQT @ value_THD[span].float().transpose(0, 1)
                expected.append(attended_HQD.transpose(0, 1).flatten())
            actual = out[: self.queries[-1].stop].flatten()
            errors.append(measure_relative_error(actual[None], torch.cat(expected)[None]))
            return out

    packed.compute_pooled(sequences, Compared)
    return max(errors)


def _compute_scores(
    query_QHD: Tensor,
    key_THD: Tensor,
    rows: slice,
    span: slice,
    window: int | None,
    relative: RelativeScores | None,
) -> Tensor:
    """Return the unscaled float32 scores of the queries `rows` for the keys `span`."""
    scores_HQT = query_QHD[rows].float().transpose(0, 1) @ key_THD[span].float().permute(1, 2, 0)
    queries, keys = (torch.arange(n, device=key_THD.device) for n in scores_HQT.shape[1:])
    distances_QT = queries[:, None] - keys
    if relative is not None:
        places_QT = relative.places[len(relative.places) // 2 + distances_QT].long()
        places_HQT = places_QT.expand(scores_HQT.shape)
        scores_HQT += relative.query_HQP[:, rows].gather(2, places_HQT)
        scores_HQT += relative.key_HTP[:, span].gather(2, places_HQT.mT).mT
    if window is not None:
        scores_HQT.masked_fill_(distances_QT.abs() > window, -torch.inf)
    return scores_HQT
