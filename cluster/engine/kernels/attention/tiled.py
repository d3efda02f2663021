"""The attention backend `tiled`: one call of a C++ CPU kernel per layer for the whole batch.

`tiled.cpp` takes bfloat16 on CPUs with AVX512-BF16, and uses AMX where it exists.
`tiled_float32.cpp` takes float32 on any CPU. Other inputs, and machines without a compiler, fall
back to the `eager` backend.

Shape legend: T tokens, H query heads, K key/value heads of G query heads each, D head size.
"""

from __future__ import annotations

import ctypes
import functools
import logging
from pathlib import Path

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from cluster.engine.batch.packing import Batch, pack
from cluster.engine.device.cpu_features import has_features
from cluster.engine.device.torch_private import require_private
from cluster.engine.kernels.attention import AttentionFn, LayerAttention, blockwise
from cluster.engine.kernels.attention.chains import find_chains
from cluster.engine.kernels.native import load_library
from cluster.types import Encoding

log = logging.getLogger(__name__)

BF16_FEATURES = ("avx512f", "avx512bw", "avx512vl", "avx512bf16")
AMX_FEATURES = ("amx-tile", "amx-bf16")
FLOAT32_FEATURES = (("avx512f", "avx512dq", "avx512vl"), ("avx2",), ())
"""The CPU feature sets for which the float32 kernel can be compiled, fastest first."""
SPAN = 32
"""The keys that `tiled.cpp` stores as one block. It must match the C++ source."""
MAX_SIZE = 256
"""The largest head size that `tiled.cpp` supports. It must match the C++ source."""
SIZE_STEP = {torch.bfloat16: 32, torch.float32: 8}
"""The head size must be a multiple of this."""
NO_WINDOW = 2**30
TOLERANCE = {torch.bfloat16: 2.0**-6, torch.float32: 2.0**-16}
"""The self-check's largest allowed difference from torch's attention, for values of about 1."""

Indices = npt.NDArray[np.int32]


class _Shape(ctypes.Structure):
    _fields_ = (
        *((name, ctypes.c_int32) for name in ("n_kv", "group", "size", "window", "n_work")),
        ("threads", ctypes.c_int32),
        ("scale", ctypes.c_float),
    )


class _Strided(ctypes.Structure):
    _fields_ = (
        ("data", ctypes.c_void_p),
        ("head_stride", ctypes.c_int64),
        ("token_stride", ctypes.c_int64),
    )


class _KernelCall:
    """The C++ attention kernel, bound to one batch. All layers reuse its index arrays."""

    def __init__(self, library: ctypes.CDLL, batch: Batch, group: int, dtype: torch.dtype) -> None:
        self._library = library
        self._spans = None
        chains = find_chains(batch)
        block_rows = library.block_rows()
        contexts = [chain.context for chain in chains]
        lengths = [len(context) for context in contexts]
        if dtype is torch.bfloat16:
            padded = [np.append(keys, np.full(-len(keys) % SPAN, -1)) for keys in contexts]
            spans = np.concatenate(padded).astype(np.int32).reshape(-1, SPAN)
            # Deduplicate spans by their largest key index, which determines all keys before it.
            _, first, inverse = np.unique(spans.max(1), return_index=True, return_inverse=True)
            self._spans = spans[first]
            contexts = [inverse]
            lengths = [len(keys) // SPAN for keys in padded]
        starts = np.cumsum(lengths) - lengths
        self._contexts: Indices = np.concatenate(contexts).astype(np.int32)
        rows = [(chain.row, chain.depth, at) for chain, at in zip(chains, starts, strict=True)]
        self._chains: Indices = np.array(rows, np.int32)
        work = [
            (index, row, min(block_rows, chain.n_rows * group - row))
            for index, chain in enumerate(chains)
            for row in range(0, chain.n_rows * group, block_rows)
        ]
        self._work: Indices = np.array(work, np.int32)

    def __call__(
        self, query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
    ) -> Tensor:
        n_heads, n_tokens, size = query_HTD.shape
        n_kv = len(key_KTD)
        pointer = ctypes.c_void_p
        out_THD = query_HTD.new_empty(n_tokens, n_heads, size)
        window = min(layer.window or NO_WINDOW, NO_WINDOW)
        counts = n_kv, n_heads // n_kv, size, window, len(self._work), torch.get_num_threads()
        states = (_Strided(x.data_ptr(), *x.stride()[:2]) for x in (query_HTD, key_KTD, value_KTD))
        arguments: list[object] = [
            *map(ctypes.byref, (_Shape(*counts, layer.scale), *states)),
            *(pointer(x.ctypes.data) for x in (self._chains, self._contexts, self._work)),
            pointer(out_THD.data_ptr()),
        ]
        if (spans := self._spans) is not None:
            workspace = query_HTD.new_empty(2 * n_kv * spans.size * size)
            arguments += pointer(spans.ctypes.data), len(spans), pointer(workspace.data_ptr())
        self._library.attend(*arguments)
        return out_THD


def prepare(batch: Batch, device: torch.device) -> AttentionFn:
    """Return the attention function of one batch on the CPU."""
    fallback = blockwise.prepare(batch, device)
    kernel_call = functools.cache(
        lambda library, group, dtype: _KernelCall(library, batch, group, dtype)
    )

    def attend(
        query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
    ) -> Tensor:
        states = (query_HTD, key_KTD, value_KTD)
        dtype = query_HTD.dtype
        supported = layer.scale > 0 and not layer.alters_scores and _is_supported(*states)
        library = _load_kernel(dtype) if supported else None
        if library is None:
            return fallback(*states, layer)
        return kernel_call(library, len(query_HTD) // len(key_KTD), dtype)(*states, layer)

    return attend


def _is_supported(query_HTD: Tensor, *others: Tensor) -> bool:
    size = query_HTD.shape[-1]
    dtype = query_HTD.dtype
    if dtype not in SIZE_STEP or size % SIZE_STEP[dtype] or size > MAX_SIZE:
        return False
    return all(
        x.is_cpu and x.dtype is dtype and x.shape[-1] == size and x.stride(-1) == 1
        for x in (query_HTD, *others)
    )


def is_available(dtype: torch.dtype = torch.bfloat16) -> bool:
    """Return whether this machine has a native kernel for `dtype`."""
    return dtype in SIZE_STEP and _load_kernel(dtype) is not None


def has_amx() -> bool:
    """Return whether AMX computes the bfloat16 products. It rounds differently from AVX512."""
    return has_features(("amx-tile",)) and require_private("cpu._init_amx", "use AMX")()


@functools.cache
def _load_kernel(dtype: torch.dtype) -> ctypes.CDLL | None:
    """Compile and check the kernel for `dtype`. Return None if it is unavailable or wrong."""
    if dtype is torch.float32:
        features = next(filter(has_features, FLOAT32_FEATURES))
        source = "tiled_float32.cpp"
        features = (*features, "fma") if features else ()
    elif has_features(("avx512bf16",)):
        source = "tiled.cpp"
        features = BF16_FEATURES + (AMX_FEATURES if has_amx() else ())
    else:
        return None
    library = load_library(Path(__file__).with_name(source), features)
    if library is not None and not _matches_torch(library, dtype):
        log.warning(
            "The C++ attention kernel failed its self-check, so torch's slower attention is used. "
            "Rewards are still correct, and no action is needed."
        )
        return None
    return library


@torch.inference_mode()
def _matches_torch(library: ctypes.CDLL, dtype: torch.dtype) -> bool:
    """Compare the kernel with torch on two responses to one prompt and an unrelated sequence."""
    rng = np.random.default_rng(0)
    prompt, *rest = (rng.integers(0, 99, n, dtype=np.int32) for n in (150, 40, 20, 70))
    responses = [Encoding(np.concatenate([prompt, own])) for own in rest[:2]]
    batch = pack([*responses, Encoding(rest[2])])
    generator = torch.Generator().manual_seed(0)
    states = torch.randn(3, batch.n_unique_tokens, 6, 64, generator=generator)
    query, key, value = states.to(dtype).transpose(1, 2)
    key = key[:2]
    value = value[:2]
    layer = LayerAttention(0.125, window=170)
    actual = _KernelCall(library, batch, 3, dtype)(query, key, value, layer).float()
    attend = blockwise.prepare(batch, query.device)
    with torch.autocast("cpu", enabled=False):  # The kernel's first use may be in mixed precision.
        expected = attend(query.float(), key.float(), value.float(), layer)
    return torch.allclose(actual, expected, TOLERANCE[dtype], TOLERANCE[dtype])
