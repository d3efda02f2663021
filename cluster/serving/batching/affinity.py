"""Prefix affinity: which replica probably has which prefix in its prefix cache.

After an eviction or a restart the estimate is wrong, which costs only an ordinary cache miss.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable
from itertools import islice

from cluster.serving.batching.prefixes import PrefixKey, compute_anchors
from cluster.serving.batching.replica_pool import MAX_BATCHES_PER_REPLICA
from cluster.types import Encoding

PREFIXES_PER_REPLICA = 2048
MAX_REPLICAS = 256


class PrefixAffinity:
    """Remembers the token prefixes recently sent to each replica, which it has probably cached."""

    def __init__(self, enabled: bool = True) -> None:
        self.enabled = enabled
        self._batch_tokens: dict[str, list[int]] = {}  # newest first
        self._prefixes: OrderedDict[str, dict[PrefixKey, None]] = OrderedDict()

    def record(self, replica_id: str, encodings: Iterable[Encoding]) -> None:
        """Remember the prefixes of `encodings`, which the replica is about to score and cache."""
        if not self.enabled:
            return
        prefixes = self._prefixes.setdefault(replica_id, {})  # An OrderedDict is slow to iterate.
        self._prefixes.move_to_end(replica_id)
        n_new = 0
        for encoding in encodings:
            anchors = compute_anchors(encoding)
            n_known = next((length for key, length in anchors.items() if key in prefixes), 0)
            n_new += encoding.n_tokens - n_known
            for key in anchors:
                prefixes[key] = prefixes.pop(key, None)
        earlier = self._batch_tokens.get(replica_id, [])
        self._batch_tokens[replica_id] = [n_new, *earlier][:MAX_BATCHES_PER_REPLICA]
        for key in list(islice(prefixes, max(0, len(prefixes) - PREFIXES_PER_REPLICA))):
            del prefixes[key]
        while len(self._prefixes) > MAX_REPLICAS:
            del self._batch_tokens[self._prefixes.popitem(last=False)[0]]

    def count_recent_tokens(self, replica_id: str, n_batches: int) -> int:
        """Estimate the uncached tokens in the last `n_batches` that were sent to the replica."""
        return sum(self._batch_tokens.get(replica_id, ())[:n_batches])

    def get_prefixes(self, replica_id: str) -> Collection[PrefixKey]:
        """Return the hashes of the prefixes recently sent to the replica, oldest first."""
        return self._prefixes.get(replica_id, ())

    def find_replicas(self, encoding: Encoding) -> Collection[str]:
        """Return the replicas that have the longest known prefix of `encoding`."""
        for key in compute_anchors(encoding) if self._prefixes else ():
            if replicas := {name for name, held in self._prefixes.items() if key in held}:
                return replicas
        return set()
