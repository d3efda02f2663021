"""Prefix cache (KV cache): the keys and values of recent tokens, kept between forward passes.

A conversation reuses its longest cached prefix, whether that is a system prompt, an earlier turn
or a whole prompt. Attention does not depend on where a sequence is split, so in `invariant`
numerics a hit is bitwise equal to a miss.

Each layer has one pool tensor with a slot per token. `tree` attention reads the pool in place. For
other backends, a layer reads it with one gather and writes it with one scatter. All of that runs in
the order of its launch, so a slot may be reused while the device still reads it. The cache is not
thread-safe.

Shape legend: C cached tokens of a batch, T computed tokens, K key/value heads, D head size.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import prod
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from cluster.engine.batch.packing import Batch, IntArray, Segment
from cluster.engine.device.transfers import upload
from cluster.engine.forward.prefix_tree import Node, PrefixTree, match_prefix
from cluster.engine.kernels.attention import AttentionFn, LayerAttention
from cluster.engine.kernels.attention.tree import CacheSlots
from cluster.types import Encoding, PromptCacheStats, TokenIds

RECOVERY_CALLS = 64
"""After a lack of memory has shrunk the cache, it regains its size after this many calls of
`recover`. The wait doubles with each attempt, because a change of size clears the cache."""
MAX_RECOVERY_CALLS = 4096


class SlotFormat(NamedTuple):
    """The shape, dtype and device of one token's cached keys and values in one layer."""

    shape: tuple[int, int]
    dtype: torch.dtype
    device: torch.device


Layout = Mapping[int, SlotFormat]
"""Maps each layer index to the shape, dtype and device of one token's KV cache entry."""


def count_bytes_per_token(layout: Layout) -> int:
    return sum(prod(slot.shape) * slot.dtype.itemsize for slot in layout.values())


@dataclass(eq=False, slots=True)
class _Storage:
    """The memory that the caches of a model and its adapters share."""

    max_bytes: int
    layout: Layout = field(default_factory=dict)
    tree: PrefixTree = field(default_factory=lambda: PrefixTree(0))
    pools: dict[int, Tensor] = field(default_factory=dict)
    counters: PromptCacheStats = field(default_factory=PromptCacheStats)
    withheld_bytes: int = 0
    recovery_calls: int = RECOVERY_CALLS
    calls_since_shrinking: int = 0
    n_forwards: int = 0

    def reset(self) -> None:
        self.tree.drop_since(0)
        self.pools = {}
        self.tree = PrefixTree(
            self.max_bytes // count_bytes_per_token(self.layout) if self.layout else 0
        )

    def allocate(self) -> None:
        """Allocate each layer's KV tensor, unless that has been done.

        Each tensor has one extra slot, to which tokens that do not fit the cache are written.
        """
        if not self.pools:
            n_slots = self.tree.capacity + 1
            self.pools = {
                layer: torch.empty(n_slots, *slot.shape, dtype=slot.dtype, device=slot.device)
                for layer, slot in self.layout.items()
            }


class PrefixCache:
    """A KV cache of at most `max_bytes`, which evicts the least recently used tokens first.

    Args:
        layout: The shape, dtype and device of one token's keys and values in each layer. If it is
            not given, the first forward pass records it and caches nothing.
        share_with: The cache of another adapter of the same model. The two share their memory and
            statistics, but neither matches the other's prefixes.
    """

    def __init__(
        self, max_bytes: int, layout: Layout | None = None, share_with: PrefixCache | None = None
    ) -> None:
        self._root = Node()
        self._enabled = max_bytes > 0
        self._storage: _Storage = share_with._storage if share_with else _Storage(max_bytes)
        if layout:
            self._set_layout_once(layout)

    @property
    def max_bytes(self) -> int:
        return self._storage.max_bytes if self._enabled else 0

    @property
    def layout(self) -> Layout:
        return self._storage.layout

    @property
    def stats(self) -> PromptCacheStats:
        tree = self._storage.tree
        n_bytes = tree.n_used * count_bytes_per_token(self.layout)
        return replace(
            self._storage.counters, prompts=len(tree), bytes=n_bytes, max_bytes=self.max_bytes
        )

    def match(self, ids: TokenIds) -> int:
        """Return the length of the longest cached prefix of `ids`."""
        return match_prefix(self._root, ids)[1]

    def clear(self) -> None:
        """Drop all prefixes, including those of other adapters, and free the device memory."""
        self._storage.reset()

    def forget(self) -> None:
        """Drop all prefixes, including those of other adapters, but keep the device memory."""
        self.retract(0)

    def retract(self, serial: int) -> None:
        """Drop the tokens of the forward pass with this `CachedForward.serial`, and later ones."""
        self._storage.tree.drop_since(serial)

    def allocate(self, fill: float | None = None) -> None:
        """Take the cache's memory now, instead of at the next batch, and optionally fill it."""
        if self.max_bytes:
            self._storage.allocate()
        if fill is not None:
            for pool in self._storage.pools.values():
                pool.fill_(fill)

    def resize(self, max_bytes: int) -> None:
        """Clear the cache and change its size limit."""
        self._storage.max_bytes = max_bytes
        self._storage.withheld_bytes = 0
        self.clear()

    def shrink(self) -> None:
        """Clear the cache and halve its size, until `recover` restores it."""
        storage = self._storage
        full = storage.max_bytes + storage.withheld_bytes
        half = max(1, storage.max_bytes // 2)
        self.resize(half)
        storage.withheld_bytes = full - half
        storage.calls_since_shrinking = 0

    def recover(self) -> None:
        """Restore the size of a cache that was shrunk long enough ago. Call it between batches."""
        storage = self._storage
        storage.calls_since_shrinking += 1
        if storage.withheld_bytes and storage.calls_since_shrinking >= storage.recovery_calls:
            storage.recovery_calls = min(2 * storage.recovery_calls, MAX_RECOVERY_CALLS)
            self.resize(storage.max_bytes + storage.withheld_bytes)

    @contextmanager
    def use(
        self, batch: Batch, encodings: list[Encoding], store: bool = True
    ) -> Iterator[CachedForward]:
        """Yield the object through which the forward pass of `batch` reads and writes the cache.

        `batch` must have been packed from `encodings`. With `store`, the batch's computed tokens
        are added to the cache when the `with` block ends, unless the block raises. The device may
        still be computing them; see `retract`.
        """
        storage = self._storage
        tree = self._storage.tree
        read_C, pinned = self._look_up(batch, encodings)
        reserved = np.zeros(0, np.int64)
        if store and self._enabled and tree.capacity:
            storage.allocate()
            reserved = tree.reserve(batch.n_unique_tokens, pinned)
        assigned = _assign_slots(batch, reserved)
        write_T = np.full(batch.n_unique_tokens if assigned else 0, tree.capacity, np.int64)
        for segment, slots in assigned:
            row = segment.start - batch.n_cached
            write_T[row : row + len(slots)] = slots
        storage.n_forwards += 1
        forward = CachedForward(storage.pools, read_C, write_T, storage.n_forwards)
        try:
            yield forward
        except BaseException:
            tree.release(reserved)
            raise
        for segment, slots in assigned:
            ids = encodings[segment.sequence].input_ids[: segment.depth + len(slots)]
            tree.insert(self._root, ids, slots, forward.serial)
        self._set_layout_once(forward.layout)
        self._update_stats(batch)

    def _set_layout_once(self, layout: Layout) -> None:
        if layout and not self.layout:
            self._storage.layout = layout
            self._storage.reset()

    def _look_up(self, batch: Batch, encodings: list[Encoding]) -> tuple[IntArray, set[Node]]:
        """Return the KV cache indices of the batch's cached tokens, and their prefix tree nodes."""
        slots_C = np.empty(batch.n_cached, np.int64)
        nodes = set[Node]()
        for segment in batch.cached:
            stop = segment.depth + segment.end - segment.start
            path, _ = match_prefix(self._root, encodings[segment.sequence].input_ids[:stop])
            self._storage.tree.touch(path)
            nodes.update(path)
            slots = np.concatenate([node.slots for node in path])
            slots_C[segment.start : segment.end] = slots[segment.depth : stop]
        return slots_C, nodes

    def _update_stats(self, batch: Batch) -> None:
        n_hits = 0
        if batch.n_cached:
            has_hit: list[bool] = []
            for index, segment in enumerate(batch.segments):
                is_cached = index < batch.n_cached_segments
                has_hit.append(is_cached or (segment.parent >= 0 and has_hit[segment.parent]))
            ends = np.array([segment.end for segment in batch.segments]) - batch.n_cached - 1
            n_hits = int(np.array(has_hit)[np.searchsorted(ends, batch.last_token_N)].sum())
        counters = self._storage.counters
        self._storage.counters = replace(
            counters,
            hits=counters.hits + n_hits,
            misses=counters.misses + (len(batch) - n_hits if self._enabled else 0),
            hit_tokens=counters.hit_tokens + batch.n_cached,
            computed_tokens=counters.computed_tokens + batch.n_unique_tokens,
        )


def _assign_slots(batch: Batch, reserved: IntArray) -> list[tuple[Segment, IntArray]]:
    """Assign the `reserved` KV cache slots, one per token, to the batch's uncached tokens.

    There may be too few slots, so shared prefixes, such as prompts, get theirs first.
    """
    parents = {segment.parent for segment in batch.segments}
    indices = range(batch.n_cached_segments, len(batch.segments))
    assigned = []
    for index in sorted(indices, key=lambda index: index not in parents):
        if not len(reserved):
            break
        segment = batch.segments[index]
        length = segment.end - segment.start
        assigned.append((segment, reserved[:length]))
        reserved = reserved[length:]
    return assigned


class CachedForward:
    """The cache reads and writes of one forward pass.

    Attributes:
        layout: The shape, dtype and device of one token's keys and values in each layer so far.
        serial: The number of this forward pass among those that have used the cache.
    """

    def __init__(
        self, pools: Mapping[int, Tensor], read_C: IntArray, write_T: IntArray, serial: int
    ) -> None:
        self.layout: dict[int, SlotFormat] = {}
        self.serial = serial
        self._pools = pools
        self._read_C = read_C
        self._write_T = write_T

    def locate(self, n_layers: int) -> CacheSlots:
        """Return what `tree` attention needs to read and write the cache in place."""
        pools = self._pools
        addresses = [pools[i].data_ptr() if i in pools else 0 for i in range(n_layers)]
        return CacheSlots(self._read_C, self._write_T, np.array(addresses, np.int64))

    def read(self, layer: int) -> Tensor:
        """Return a row for each of the batch's cached tokens: its keys, then its values."""
        read_C, _ = self._uploaded_slots
        return self._pools[layer].index_select(0, read_C).flatten(1)

    @cached_property
    def _uploaded_slots(self) -> tuple[Tensor, ...]:
        slots = self._read_C, self._write_T
        device = next(iter(self._pools.values())).device
        return torch.split(upload(np.concatenate(slots), device), [*map(len, slots)])

    def wrap(self, attend: AttentionFn, is_in_place: bool = False) -> AttentionFn:
        """Wrap `attend` so that it prepends the cached keys and values, and stores the new ones.

        Args:
            is_in_place: Whether `attend` uses the cache itself, except in recurrent layers. The
                wrapper then only checks that each pool suits its layer.
        """
        unused = dict(self._pools)

        def attend_with_cache(
            query_HTD: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
        ) -> Tensor:
            slot = _describe_slot(key_KTD, value_KTD, layer)
            self.layout[layer.layer] = slot
            if len(self._read_C) or len(self._write_T):
                pool = unused.pop(layer.layer, None)
                if pool is None or (pool.shape[1:], pool.dtype, pool.device) != slot:
                    raise LookupError(
                        f"layer {layer.layer} ran attention twice or has no KV storage; the prefix "
                        "cache requires each layer to call attention exactly once per forward pass"
                    )
                if layer.recurrence is not None or not is_in_place:
                    key_KTD, value_KTD = self._copy(pool, key_KTD, value_KTD, layer)
            return attend(query_HTD, key_KTD, value_KTD, layer)

        return attend_with_cache

    def _copy(
        self, pool: Tensor, key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention
    ) -> tuple[Tensor, Tensor]:
        """Store the new keys and values, and return them after the cached ones."""
        read_C, write_T = self._uploaded_slots
        n_read = len(read_C)
        states = pool.new_empty(n_read + key_KTD.shape[1], *pool.shape[1:])
        if n_read:
            torch.index_select(pool, 0, read_C, out=states[:n_read])
        axis = 1 if layer.recurrence is None else 2
        parts = [key_KTD.transpose(0, 1), value_KTD.transpose(0, 1)]
        torch.cat(parts, axis, out=states[n_read:])
        if len(write_T):
            pool.index_copy_(0, write_T, states[n_read : n_read + len(write_T)])
        key, value = torch.split(states, [part.shape[axis] for part in parts], axis)
        return key.transpose(0, 1), value.transpose(0, 1)


def _describe_slot(key_KTD: Tensor, value_KTD: Tensor, layer: LayerAttention) -> SlotFormat:
    n_kv, _, size = key_KTD.shape
    # A recurrent layer's keys and values have one head each, of different sizes.
    shape = (2 * n_kv, size) if layer.recurrence is None else (n_kv, size + value_KTD.shape[2])
    return SlotFormat(shape, key_KTD.dtype, key_KTD.device)
