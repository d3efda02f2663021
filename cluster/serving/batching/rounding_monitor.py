"""Warns when a batcher gets rewards of the same weights from two arithmetics."""

from __future__ import annotations

import logging

from cluster.serving.arithmetic import name_differences, promises_equal_bits
from cluster.serving.protocol import Source

logger = logging.getLogger("ray.serve.reward_cluster")


class RoundingMonitor:
    """Logs each pair of arithmetics once, however often the weights change afterwards.

    Unlike `status`, it also notices a replica that differs from one that has ended.
    """

    def __init__(self) -> None:
        self._latest: dict[str, Source] = {}  # by model
        self._logged: set[frozenset[str]] = set()

    def observe(self, source: Source) -> None:
        """Compare the source of a reward with that of the same model's previous reward."""
        previous = self._latest.get(source.model, source)
        self._latest[source.model] = source
        if previous.arithmetic == source.arithmetic or not promises_equal_bits(source.numerics):
            return
        if (previous.revision, previous.numerics) != (source.revision, source.numerics):
            return
        pair = frozenset((previous.arithmetic, source.arithmetic))
        if pair in self._logged:
            return
        self._logged.add(pair)
        before, now = name_differences([previous.arithmetic, source.arithmetic])
        logger.warning(
            "Rewards of %s at revision %s were computed %s, and now %s, so their last bits may "
            "differ. Unless you changed the engine's settings, the likely cause is a fallback for "
            "lack of memory, mixed devices or thread counts. Scoring continues; `reward-cluster "
            "status --once --all` shows the replicas' plans and fallbacks, and the remedy.",
            *(source.model, source.revision, before, now),
        )
