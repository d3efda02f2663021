"""The attention backend `tree`: one Triton kernel that reads each key where it lies.

A key is a row of the batch or a slot of the prefix cache. The keys of a chain (see `chains`) are
consecutive rows, and a table has the place of each key before it. Chains with the same parent share
their table, and no key is gathered.

The kernel's unit of work is the span: up to `SPAN_TOKENS` tokens of one segment. A span reads no
key beyond its own end, and all its tokens belong to the same chats, so a NaN cannot reach another.

Shape legend: T tokens, S spans, C entries of all tables, L layers, H query heads, K key/value
heads, D head size.
"""

from __future__ import annotations

from functools import cache
from math import gcd
from typing import Generic, NamedTuple, TypeVar

import numpy as np
import torch
from torch import Tensor

from cluster.engine.batch.packing import Batch, IntArray
from cluster.engine.device.transfers import ALIGNMENT, upload_together
from cluster.engine.kernels import gpu
from cluster.engine.kernels.attention import AttentionFn, LayerAttention
from cluster.engine.kernels.attention.chains import list_context_ranges, split_into_chains
from cluster.errors import ConfigError

SPAN_TOKENS = 128
MAX_HEAD_SIZE = 512
STORE_VALUES = 1024
"""The most values of one token's keys that one program of the kernel `store` copies."""
DEPTH_STEP = 1024
"""Spans run in descending order of their depth divided by this number. The longest then start
first, and neighbours, which read the same keys, stay together."""

Array = TypeVar("Array", np.ndarray, Tensor)


class Tiles(NamedTuple):
    """The kernel's sizes: query rows per tile, keys per block, warps and pipeline stages."""

    n_rows: int
    n_keys: int
    n_warps: int
    n_stages: int


HOPPER_TILES = {
    64: Tiles(128, 64, 4, 3),
    128: Tiles(128, 64, 8, 3),
    256: Tiles(128, 64, 8, 3),
    512: Tiles(32, 32, 4, 2),
}
SMALL_TILES = {
    64: Tiles(128, 64, 4, 3),
    128: Tiles(128, 64, 8, 2),
    256: Tiles(64, 32, 4, 2),
    512: Tiles(32, 16, 4, 2),
}
"""By the largest head size. These fit the 99 KiB of shared memory of an L4. There is no autotuning,
because the block size determines the order of sums."""


class CacheSlots(NamedTuple):
    """Where a batch reads and writes the prefix cache.

    Attributes:
        read: The slot of each of the batch's cached tokens.
        write: The slot of each computed token, without the padding. It may be empty.
        addresses: The address of each layer's pool, or 0.
    """

    read: IntArray
    write: IntArray
    addresses: IntArray


class TreeIndex(NamedTuple, Generic[Array]):
    """All that the kernels need to know about a batch, on the host or on the device.

    Attributes:
        pools_L: `CacheSlots.addresses`.
        slots_T: The slot to which each token's keys are written, or -1.
        spans_S5: Each span's first row, position and length, and its table's start and length.
        table_C: The place of each key: a row, or -1 minus a slot.
    """

    pools_L: Array
    slots_T: Array
    spans_S5: Array
    table_C: Array


def prepare(batch: Batch, device: torch.device, slots: CacheSlots | None = None) -> AttentionFn:
    """Return the attention function of one batch. Without `slots`, it serves only layer 0."""
    slots = slots or make_empty_slots(1)
    index = upload_together(build_index(batch, slots), device)
    return bind(TreeIndex(*index), writes=len(slots.write) > 0)


def build_index(batch: Batch, slots: CacheSlots) -> TreeIndex[np.ndarray]:
    """Describe `batch` for the kernels."""
    n_cached = batch.n_cached
    n_rows = batch.n_unique_tokens
    places = np.concatenate([-1 - slots.read, np.arange(n_rows)], dtype=np.int32)
    tables = [places[:1]]  # An empty tensor would have no address.
    table_starts = {-1: 0}
    n_entries = 1
    spans = []
    for chain in split_into_chains(batch):
        first = chain[0]
        if first.parent not in table_starts:
            ranges = list_context_ranges(batch.segments, batch.segments[first.parent])
            tables += [places[start:end] for start, end in ranges]
            table_starts[first.parent] = n_entries
            n_entries += first.depth
        table = table_starts[first.parent], first.depth
        for segment in chain:
            for start in range(segment.start, segment.end, SPAN_TOKENS):
                depth = segment.depth + start - segment.start
                length = min(SPAN_TOKENS, segment.end - start)
                spans.append((start - n_cached, depth, length, *table))
    spans.sort(key=lambda span: -(span[1] // DEPTH_STEP))
    table_C = np.concatenate(tables)
    slots_T = np.full(n_rows, -1, np.int64)
    slots_T[: len(slots.write)] = slots.write
    return TreeIndex(slots.addresses, slots_T, np.array(spans, np.int64), table_C)


def make_empty_slots(n_layers: int) -> CacheSlots:
    """Return the slots of a batch that neither reads nor writes the prefix cache."""
    none = np.zeros(0, np.int64)
    return CacheSlots(none, none, np.zeros(n_layers, np.int64))


def bind(index: TreeIndex[Tensor], writes: bool) -> AttentionFn:
    """Return the attention function of an uploaded index. Its keys are only the batch's own.

    Args:
        writes: Whether the index may have slots to write.
    """

    def attend(
        query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
    ) -> Tensor:
        _require_supported(layer, query_HTD.shape[-1], len(index.pools_L))
        states = query_HTD, key_KTD, value_KTD
        query, key, value = map(_align, states)
        if writes:
            _store(index, key, value, layer)
        return _attend(index, query, key, value, layer)

    return attend


def _align(states_HTD: Tensor) -> Tensor:
    """The kernels find a pool by its distance from the keys, in steps of 16 bytes."""
    if states_HTD.stride(2) == 1 and not states_HTD.data_ptr() % ALIGNMENT:
        return states_HTD
    return states_HTD.clone(memory_format=torch.contiguous_format)


def _require_supported(layer: LayerAttention, head_size: int, n_layers: int) -> None:
    if head_size > MAX_HEAD_SIZE:
        raise ConfigError(f"the head size {head_size} exceeds {MAX_HEAD_SIZE}")
    if layer.scale <= 0:
        raise ConfigError(f"the scale of the attention scores is {layer.scale}, not positive")
    if not 0 <= layer.layer < n_layers:
        raise ConfigError(f"a layer has the index {layer.layer} in a model of {n_layers} layers")


@cache
def select_tiles(device: torch.device, head_size: int) -> Tiles:
    """Return the kernel's sizes, which depend on nothing else."""
    is_hopper = device.type == "cuda" and torch.cuda.get_device_capability(device)[0] == 9
    by_size = HOPPER_TILES if is_hopper and not torch.version.hip else SMALL_TILES
    return next(tiles for largest, tiles in by_size.items() if head_size <= largest)


def _attend(
    index: TreeIndex[Tensor],
    query_HTD: Tensor,
    key_KTD: Tensor,
    value_KTD: Tensor,
    layer: LayerAttention,
) -> Tensor:
    n_heads, n_rows, size = query_HTD.shape
    n_kv = len(key_KTD)
    group = n_heads // n_kv
    tiles = select_tiles(query_HTD.device, size)
    n_tiles = SPAN_TOKENS * group // tiles.n_rows
    out_THD = query_HTD.new_empty(n_rows, n_heads, size)
    arguments = (
        *(query_HTD, key_KTD, value_KTD, out_THD, layer.sinks_H),
        *(index.spans_S5, index.table_C, index.pools_L, layer.layer, n_kv),
        *_list_strides(query_HTD, key_KTD, value_KTD),
        float(layer.scale),
        None if layer.softcap is None else float(layer.softcap),
        layer.window,
    )
    constants = {
        "G": group,
        "D": size,
        "N_TILES": n_tiles,
        "BLOCK_M": tiles.n_rows,
        "BLOCK_N": tiles.n_keys,
        "BLOCK_D": _pad_head_size(size),
        "num_warps": tiles.n_warps,
        "num_stages": tiles.n_stages,
        "STEP": gcd(8, size, *_list_strides(key_KTD, value_KTD)),
    }
    gpu.launch("attend", (len(index.spans_S5) * n_kv * n_tiles,), arguments, constants)
    return out_THD


def _store(
    index: TreeIndex[Tensor], key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
) -> None:
    n_kv, n_rows, size = key_KTD.shape
    padded_size = _pad_head_size(size)
    n_heads = min(gpu.round_up_to_power_of_two(n_kv), STORE_VALUES // padded_size)
    arguments = (
        *(key_KTD, value_KTD, index.slots_T, index.pools_L, layer.layer, n_kv),
        *_list_strides(key_KTD, value_KTD),
    )
    constants = {
        "D": size,
        "HEAD_BLOCK": n_heads,
        "BLOCK_D": padded_size,
        "num_warps": gpu.count_warps(n_heads * padded_size),
    }
    gpu.launch("store", (n_rows, -(-n_kv // n_heads)), arguments, constants)


def _list_strides(*states_HTD: Tensor) -> list[int]:
    """Return the stride between the tokens, and that between the heads, of each tensor."""
    return [stride for x in states_HTD for stride in (x.stride(1), x.stride(0))]


def _pad_head_size(size: int) -> int:
    return max(16, gpu.round_up_to_power_of_two(size))
