"""Roofline estimates of GPU time, for a training step, which has not been timed on a GPU.

A kernel's time is the longer of its FLOPs at the device's peak rate and its bytes at the device's
bandwidth. Kernels run one after another. Meanwhile, the host launches at most one per
`Peaks.launch_s` seconds, and the slower side sets the total. The result is a lower bound.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from cluster.engine.batch.packing import Batch
from cluster.lab.bench.op_counter import Kernel


@dataclass(frozen=True, slots=True)
class Peaks:
    """A GPU's peak compute (FLOP/s) and memory bandwidth (bytes/s), for roofline estimates.

    Attributes:
        launch_s: Host seconds per kernel launch. The default is that of eager PyTorch, which took
            0.4 ms for the 44 kernels of a layer on an AMD EPYC core.
    """

    name: str
    matmul_flops: float
    attention_flops: float
    bytes_per_s: float
    launch_s: float = 9e-6


DEVICES = {
    # Dense bf16 FLOP/s and memory bandwidth are from NVIDIA's data sheets (SXM). FlashAttention-2
    # reaches 35% of an H100's peak (arXiv 2407.08608, abstract).
    "h100": Peaks("H100 SXM", 989.4e12, 0.35 * 989.4e12, 3.35e12),
    "h200": Peaks("H200 SXM", 989.4e12, 0.35 * 989.4e12, 4.8e12),
}


def forward_s(
    kernels: Sequence[Kernel], attention_flops: float, peaks: Peaks, launches: int
) -> float:
    """Return the roofline seconds of a forward pass: the longer of GPU time and launch time."""
    return max(device_s(kernels, attention_flops, peaks), launches * peaks.launch_s)


def device_s(kernels: Sequence[Kernel], attention_flops: float, peaks: Peaks) -> float:
    """Return the roofline seconds that the GPU needs to run `kernels` one after another.

    Args:
        attention_flops: The attention FLOPs of all layers, which `kernels` do not include.
    """
    others = sum(
        max(k.flops / peaks.matmul_flops, k.bytes / peaks.bytes_per_s)
        for k in kernels
        if k.kind != "attention"
    )
    moved = sum(k.bytes for k in kernels if k.kind == "attention")
    return others + max(attention_flops / peaks.attention_flops, moved / peaks.bytes_per_s)


def attention_flops(batch: Batch, config: Any) -> float:
    """Return the attention FLOPs of `batch`: 4 x hidden size per query-key pair and layer."""
    spans = ((s.depth, s.end - s.start) for s in batch.computed)
    pairs = sum(n * depth + n * (n + 1) // 2 for depth, n in spans)
    layers: int = config.num_hidden_layers
    width: int = config.hidden_size
    return 4.0 * pairs * width * layers
