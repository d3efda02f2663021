"""Weights in CPU memory: copied out of the checkpoint's files, and converted to float32.

A CPU without bf16 instructions computes in float32. If memory is short, matrices stay in 16 bits
and each is converted just before its matmul. The matmul then gets the same values in the same
layout, so rewards do not depend on how much memory was free at load.
"""

from __future__ import annotations

import ctypes
import mmap
import threading

import torch
from torch import Tensor, nn
from torch.nn.functional import linear

ALIGNMENT = 64
MADV_PAGEOUT = 21
MIN_RELEASE_BYTES = 2**23

_scratch = threading.local()
"""Each thread's buffer for a weight in float32. It is reused, because faulting in new pages costs
more than the conversion."""


class UpcastLinear(nn.Linear):
    """A linear layer with a 16-bit weight and float32 arithmetic."""

    def forward(self, input: Tensor) -> Tensor:
        return linear(input, self.convert_weight(), self.bias)

    def convert_weight(self) -> Tensor:
        """Return the weight in float32, in a buffer that this thread's next conversion reuses."""
        weight = self.weight
        # A view of a merged matrix has gaps, and the converted copy keeps them.
        extent = max(n * stride for n, stride in zip(weight.shape, weight.stride(), strict=True))
        if len(getattr(_scratch, "buffer", ())) < extent:
            with torch.inference_mode(False):
                _scratch.buffer = torch.empty(extent, dtype=torch.float32)
        converted: Tensor = _scratch.buffer.as_strided(weight.shape, weight.stride())
        return converted.copy_(weight)


class UpcastEmbedding(nn.Embedding):
    """An embedding with a 16-bit table and float32 outputs."""

    def forward(self, input: Tensor) -> Tensor:
        return super().forward(input).float()


def defer_upcast(body: nn.Module) -> None:
    """Keep the linear layers and embeddings of `body` in 16 bits, but compute in float32.

    They convert their values on each use. LoRA layers and subclasses of these layers are skipped.
    """
    for path, layer in body.named_modules():
        if ".lora_" in path:
            continue
        if type(layer) is nn.Linear:
            layer.__class__ = UpcastLinear
        elif type(layer) is nn.Embedding:
            layer.__class__ = UpcastEmbedding
            replace_data(layer.weight, layer.weight.data.clone())


def find_deferred_weights(module: nn.Module) -> dict[int, Tensor]:
    """Return the 16-bit weights that are converted to float32 on each use, keyed by `id()`."""
    layers = (part for part in module.modules() if isinstance(part, UpcastLinear | UpcastEmbedding))
    return {id(layer.weight): layer.weight for layer in layers}


def upcast(module: nn.Module) -> None:
    """Convert `module` to float32 in place, except weights that `defer_upcast` keeps in 16 bits."""
    deferred = find_deferred_weights(module)
    for tensor in (*module.parameters(), *module.buffers()):
        is_half = tensor.dtype in (torch.bfloat16, torch.float16)
        if is_half and id(tensor) not in deferred:
            replace_data(tensor, tensor.data.float())


def copy_mapped_weights(module: nn.Module) -> None:
    """Copy memory-mapped tensors into RAM, because their checkpoint file may be overwritten.

    Each copy keeps the tensor's alignment, because the rounding of CPU matmuls depends on it.
    """
    for tensor in (*module.parameters(), *module.buffers()):
        if tensor.is_cpu and tensor.is_contiguous() and not tensor.untyped_storage().resizable():
            offset = tensor.data_ptr() % ALIGNMENT // tensor.itemsize
            copied = tensor.data.new_empty(offset + tensor.numel())[offset:].view(tensor.shape)
            replace_data(tensor, copied.copy_(tensor.data))


def replace_data(tensor: Tensor, data: Tensor) -> None:
    """Set `tensor.data`, and release the pages of the checkpoint file that held the old data.

    A file stays mapped while any of its tensors is alive, so the model would otherwise be resident
    twice. Paging out is only a hint and never changes data.
    """
    old = tensor.data
    tensor.data = data
    if old.is_cpu and old.nbytes >= MIN_RELEASE_BYTES and not old.untyped_storage().resizable():
        start = ctypes.c_void_p(old.data_ptr() // mmap.PAGESIZE * mmap.PAGESIZE)
        ctypes.CDLL(None).madvise(start, ctypes.c_size_t(old.nbytes), MADV_PAGEOUT)
