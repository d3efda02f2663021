"""The Gated DeltaNet layers of Qwen3.5 and Qwen3-Next in packed batches.

This package runs in the process that holds the model. It belongs to the engine's layer `kernels`,
and may import the layers below that; see `cluster.engine`.

Such a layer has no attention. It keeps a state, which a "scan" updates from token to token. In a
packed batch, the layer passes its projections to the attention function as if they were keys and
values, so the prefix cache stores them too. A cache hit repeats the scan, but no matmul.

Scans are split-invariant, like the attention backends: a branch of the prefix tree continues from
its parent's float32 state, and gets the same bits as a chat that is scanned alone.

Shape legend: T computed tokens, A all tokens (cached, then computed), C channels of the
convolution (queries, keys and values), W its width, H value heads, V value head size.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Literal

from torch import Tensor

from cluster.engine.kernels.attention import Recurrence

ScanName = Literal["native", "fla", "torch"]
"""An implementation of the scan: the C++ kernel, fla's Triton kernels, or Transformers' code."""


ScanFn = Callable[[Tensor, Tensor, Tensor, Recurrence], Tensor]
"""(mixed_AC, gates, output_gate_THV, recurrence) -> out_THV.

`gates` is [A, 2H]: the logits of the write strength, then those of the decay.
"""
