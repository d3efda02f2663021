"""cuBLAS settings for batch invariance.

On recent GPUs, the only source of batch variance in a matmul is split-K: for few rows, cuBLAS sums
parts of a row in several blocks. torch has flags that forbid it for 16-bit matmuls. For FP8 and
float32 it has none, but split-K needs workspace memory, so the workspace is shrunk instead. That
restricts every later matmul of the process, so it is done only for a model that needs it. At load,
`select_agreeing_sizes` tests whether these settings work on the device.
"""

from __future__ import annotations

import os
import warnings

import torch

WORKSPACES = {"CUBLAS_WORKSPACE_CONFIG": ":16:8", "CUBLASLT_WORKSPACE_SIZE": "1"}
"""Environment variables that shrink cuBLAS's workspace. torch reads them at the first matmul."""


def forbid_split_k(shrink_workspace: bool = True) -> None:
    """Disable cuBLAS's split-K matmuls in this process, because they are not batch-invariant.

    Args:
        shrink_workspace: Whether to set the environment variables in `WORKSPACES` too, which FP8
            and float32 matmuls need. A variable that is already set keeps its value.
    """
    for name, value in WORKSPACES.items() if shrink_workspace else ():
        os.environ.setdefault(name, value)
    matmul = torch.backends.cuda.matmul
    # The pair is (reduced precision, split-K). torch types it as a bool, as it was before 2.10.
    off: bool = (False, False)  # type: ignore[assignment]
    matmul.allow_bf16_reduced_precision_reduction = off
    matmul.allow_fp16_reduced_precision_reduction = off
    if torch.cuda.is_available():
        _prefer_cublaslt()


def _prefer_cublaslt() -> None:
    """Select the library that can forbid split-K, without torch's warning that it is experimental.

    torch prints that warning from C++, where no filter applies, unless an operator is running.
    """

    def select(value: float) -> float:
        torch.backends.cuda.preferred_blas_library("cublaslt")
        return value

    with warnings.catch_warnings(action="ignore"):
        torch.zeros(1, device="cpu").apply_(select)
