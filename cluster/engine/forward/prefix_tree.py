"""The index of the prefix cache: a radix tree from token prefixes to slots of the KV pool.

Invariants: a slot is free, reserved by a forward pass that is being launched, or in exactly one
node; and a node was used at least as recently as its children, so evicting the oldest leaf is LRU
eviction.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection
from dataclasses import dataclass, field

import numpy as np

from cluster.data.common_prefix import count_common_prefix
from cluster.engine.batch.packing import IntArray
from cluster.types import TokenIds

MAX_NODES = 2**16
"""The node count above which nodes are evicted. It bounds the tree's host memory for a small model,
whose cache has room for very many tokens."""


@dataclass(eq=False, slots=True)
class Node:
    """A radix tree node: consecutive cached tokens and the KV cache slot of each.

    A root has no tokens. `children` maps each child's first token id to that child. `serial` is
    the number of the forward pass that computed the tokens, which is never below the parent's.
    """

    ids: TokenIds = field(default_factory=lambda: np.zeros(0, np.int32))
    slots: IntArray = field(default_factory=lambda: np.zeros(0, np.int64))
    parent: Node | None = None
    serial: int = 0
    children: dict[int, Node] = field(default_factory=dict)


def match_prefix(root: Node, ids: TokenIds) -> tuple[list[Node], int]:
    """Return the nodes along the longest cached prefix of `ids`, and the length of that prefix.

    The prefix may end inside the last node.
    """
    path: list[Node] = []
    node = root
    length = 0
    while length < len(ids) and (child := node.children.get(int(ids[length]))):
        shared = count_common_prefix(child.ids, ids[length:])
        path.append(child)
        node = child
        length = length + shared
        if shared < len(child.ids):
            break
    return path, length


class PrefixTree:
    """A radix tree of cached token prefixes, which manages `capacity` KV cache slots.

    The least recently used prefixes are evicted first. Each LoRA adapter has its own root node.
    """

    def __init__(self, capacity: int) -> None:
        self.capacity = capacity
        # A small model on a large GPU has millions of slots, so unused ones are only counted.
        self._free = np.empty(capacity, dtype=np.int64)
        self._n_free = self._n_never_used = capacity
        self._nodes: OrderedDict[Node, None] = OrderedDict()

    def __len__(self) -> int:
        return len(self._nodes)

    @property
    def n_used(self) -> int:
        return self.capacity - self._n_free

    def touch(self, path: list[Node]) -> None:
        """Mark the nodes of a path from the root as the most recently used ones."""
        for node in reversed(path):
            self._nodes[node] = None
            self._nodes.move_to_end(node)

    def reserve(self, n_slots: int, pinned: Collection[Node]) -> IntArray:
        """Reserve and return up to `n_slots` KV cache slots, each of which holds one token.

        To make room, tokens are evicted from the ends of the least recently used prefixes.

        Args:
            pinned: Nodes that must not be evicted. They must be the most recently used ones.
        """
        while self._nodes and (self._n_free < n_slots or len(self._nodes) > MAX_NODES):
            oldest = next(iter(self._nodes))
            if oldest in pinned:
                break
            missing = n_slots - self._n_free
            self._truncate(oldest, max(0, len(oldest.ids) - missing) if missing > 0 else 0)
        taken = min(n_slots, self._n_free)
        self._n_free -= taken
        if self._n_free < self._n_never_used:
            positions = np.arange(self._n_free, self._n_never_used)
            self._free[positions] = self.capacity - 1 - positions
            self._n_never_used = self._n_free
        return self._free[self._n_free : self._n_free + taken][::-1].copy()

    def release(self, slots: IntArray) -> None:
        self._free[self._n_free : self._n_free + len(slots)] = slots[::-1]
        self._n_free += len(slots)

    def insert(self, root: Node, ids: TokenIds, slots: IntArray, serial: int) -> None:
        """Add the token sequence `ids` to the prefix cache, under `root`.

        `slots` are reserved KV cache slots that hold the last `len(slots)` tokens of `ids`. If one
        of those tokens is already cached, its duplicate slot is released. If the earlier tokens of
        `ids` are not all cached, nothing is added and all `slots` are released.
        """
        path, length = match_prefix(root, ids)
        n_known = length - (len(ids) - len(slots))
        if n_known < 0 or length == len(ids):
            self.release(slots)
            return
        self.release(slots[:n_known])
        if unmatched := sum(len(node.ids) for node in path) - length:
            path[-1] = self._split(path[-1], len(path[-1].ids) - unmatched)
        parent = path[-1] if path else root
        leaf = Node(ids[length:].copy(), slots[n_known:].copy(), parent, serial)
        parent.children[int(leaf.ids[0])] = leaf
        self.touch([*path, leaf])

    def drop_since(self, serial: int) -> None:
        """Drop the tokens of the forward pass `serial` and of all later ones."""
        for node in [node for node in self._nodes if node.serial >= serial]:
            self._truncate(node, 0)

    def _split(self, node: Node, length: int) -> Node:
        """Move the first `length` tokens of `node` into a new parent, and return that parent."""
        assert node.parent is not None
        head = Node(node.ids[:length].copy(), node.slots[:length].copy(), node.parent, node.serial)
        node.parent.children[int(head.ids[0])] = head
        node.ids = node.ids[length:].copy()
        node.slots = node.slots[length:].copy()
        node.parent = head
        head.children[int(node.ids[0])] = node
        return head

    def _truncate(self, leaf: Node, length: int) -> None:
        assert leaf.parent is not None
        self.release(leaf.slots[length:])
        if length:
            leaf.ids = leaf.ids[:length].copy()
            leaf.slots = leaf.slots[:length].copy()
        else:
            del leaf.parent.children[int(leaf.ids[0])], self._nodes[leaf]
