"""Packed encoder self-check: its logits must match Transformers', and not depend on the batch."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch

from cluster.encoding.encoder import PairEncoder
from cluster.engine.device.tolerances import MAX_RELATIVE_ERROR
from cluster.engine.forward.classifier import EncoderForward
from cluster.engine.forward.packed_encoder import PackedEncoder
from cluster.types import TokenIds

CPU_LENGTHS = (5, 23, 70)
GPU_LENGTHS = (*CPU_LENGTHS, 300)
"""The last exceeds ModernBERT's window, and the distances that DeBERTa tells apart exactly."""
GPU_TOLERANCE = 2.0**-11
"""The kernel's products of float32 values are a few bits less exact than cuBLAS's."""


@torch.inference_mode()
def check_packed_encoder(
    packed: PackedEncoder, padded: EncoderForward, encoder: PairEncoder, is_invariant: bool
) -> str | None:
    """Return why `packed` must not replace Transformers' pass `padded`, or None."""
    is_on_gpu = padded.model.device.type == "cuda"
    rng = np.random.default_rng(0)
    lengths = [min(n, encoder.max_tokens) for n in (GPU_LENGTHS if is_on_gpu else CPU_LENGTHS)]
    sequences = [rng.integers(0, encoder.vocab_size, n, np.int32) for n in lengths]
    if not _is_accurate(packed, padded, sequences):
        return "its packed logits differ from Transformers'"
    if is_invariant and not _is_batch_invariant(packed, sequences):
        return "its packed logits depend on the batch"
    return None


def _is_accurate(
    packed: PackedEncoder, padded: EncoderForward, sequences: Sequence[TokenIds]
) -> bool:
    bound = MAX_RELATIVE_ERROR[padded.model.dtype]
    if padded.model.device.type == "cuda":
        bound = max(bound, GPU_TOLERANCE)
    expected = torch.cat([padded.compute_padded_logits([ids], len(ids)) for ids in sequences])
    return torch.allclose(packed.compute_logits(sequences), expected, bound, bound)


def _is_batch_invariant(packed: PackedEncoder, sequences: Sequence[TokenIds]) -> bool:
    alone = torch.cat([packed.compute_logits([ids]) for ids in sequences])
    return packed.compute_logits(sequences).equal(alone)
