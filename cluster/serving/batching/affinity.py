"""Prefix affinity: which replica probably has which prefix in its prefix cache.

Affinity is a preference and never causes a wait. Among equally loaded replicas, the one with the
longest known prefix is chosen, and a replica's batch favors the prefixes that it has cached. After
an eviction or a restart the estimate is wrong, which costs only an ordinary cache miss.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection, Iterable

from cluster.serving.batching.prefixes import PrefixKey, compute_anchors
from cluster.types import Encoding

PREFIXES_PER_REPLICA = 2048
MAX_REPLICAS = 256


class PrefixAffinity:
    """Remembers the token prefixes recently sent to each replica, which it has probably cached."""

    def __init__(self, enabled: bool = True) -> None:
        self._enabled = enabled
        self._prefixes: OrderedDict[str, OrderedDict[PrefixKey, None]] = OrderedDict()

    def record(self, replica_id: str, encodings: Iterable[Encoding]) -> None:
        """Remember the prefixes of `encodings`, which the replica is about to score and cache."""
        if not self._enabled:
            return
        prefixes = self._prefixes.setdefault(replica_id, OrderedDict())
        self._prefixes.move_to_end(replica_id)
        for encoding in encodings:
            for key in compute_anchors(encoding):
                prefixes[key] = None
                prefixes.move_to_end(key)
        while len(prefixes) > PREFIXES_PER_REPLICA:
            prefixes.popitem(last=False)
        while len(self._prefixes) > MAX_REPLICAS:
            self._prefixes.popitem(last=False)

    def get_prefixes(self, replica_id: str) -> Collection[PrefixKey]:
        """Return the hashes of the prefixes recently sent to the replica, oldest first."""
        return self._prefixes.get(replica_id, ())

    def find_replicas(self, encoding: Encoding) -> Collection[str]:
        """Return the replicas that have the longest known prefix of `encoding`."""
        for key in compute_anchors(encoding) if self._prefixes else ():
            if replicas := {name for name, held in self._prefixes.items() if key in held}:
                return replicas
        return set()
