"""Request hedging: a batch is also sent to a second replica if the first is unresponsive or slow.

Scoring has no side effects, so the dispatcher uses the first response and discards the other.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Any

from cluster.serving.batching.load_tracker import ReplicaRate
from cluster.serving.batching.replica_pool import ReplicaPool
from cluster.serving.batching.retries import DispatchUnit

logger = logging.getLogger("ray.serve.reward_cluster")

HEDGE_FACTOR = 10.0
MIN_HEDGE_DELAY_S = 10.0
"""A batch is overdue after `HEDGE_FACTOR` times its expected duration, but not before this many
seconds."""


class InFlightBatches:
    """Tracks batches in flight, and sends a copy of a late batch to another replica (hedging).

    A batch is late if it takes far longer than expected, or if its replica is unresponsive.

    Args:
        replicas: The handle of the Replica deployment.
        hedge: Called with a batch that should also be sent to another replica.
        rate: The measured throughput of one replica.
        stuck_after_s: Seconds to wait before sending a copy while the throughput is unknown. Once
            it is known, the wait scales with the expected duration of the replica's batches. It is
            then capped at this value or at twice that duration, whichever is longer.
    """

    def __init__(
        self,
        replicas: Any,
        hedge: Callable[[DispatchUnit], None],
        rate: ReplicaRate,
        stuck_after_s: float,
    ) -> None:
        self.pool = ReplicaPool(replicas, self._hedge_all)
        self._hedge = hedge
        self._rate = rate
        self._stuck_after_s = stuck_after_s
        self._units: dict[str, list[DispatchUnit]] = {}

    def record_start(self, replica_id: str, unit: DispatchUnit, alone: bool) -> None:
        """Record that a batch is sent to a replica. If `alone`, the replica gets no other batch."""
        if alone:
            self.pool.reserve(replica_id)
        unit.replica_ids.add(replica_id)
        self._units.setdefault(replica_id, []).append(unit)
        self.pool.record_sent(replica_id)

    def record_end(self, replica_id: str, unit: DispatchUnit, alone: bool) -> None:
        """Record that a batch has returned or failed. Pass `record_start`'s arguments again."""
        if alone:
            self.pool.release(replica_id)
        unit.replica_ids.discard(replica_id)
        self._units[replica_id].remove(unit)
        if not self._units[replica_id]:
            del self._units[replica_id]
        self.pool.record_finished(replica_id)

    async def wait_for_response(
        self, call: Awaitable[Any], replica_id: str, unit: DispatchUnit
    ) -> Any:
        """Return a replica's response to a batch. If it is overdue, hedge and keep waiting."""
        response = asyncio.ensure_future(_await_call(call))
        try:
            delay_s = self._compute_hedge_delay_s(replica_id)
            done, _ = await asyncio.wait([response], timeout=delay_s)
            if done:
                return await response
            logger.warning(
                "Replica %s is slow, so its batch is also sent to another replica if one is "
                "available. No action is needed unless this repeats.",
                replica_id,
            )
            self.pool.suspend(replica_id)
            self._hedge(unit)
            try:
                return await response
            finally:
                self.pool.resume(replica_id)
        finally:
            response.cancel()

    def _compute_hedge_delay_s(self, replica_id: str) -> float:
        """Return the seconds within which a replica should finish all of its current batches."""
        rate = self._rate.tokens_per_s
        if rate <= 0:
            return self._stuck_after_s
        units = self._units[replica_id]
        tokens = sum(sequence.encoding.n_tokens for unit in units for sequence in unit.sequences)
        expected_s = tokens / rate
        ceiling_s = max(self._stuck_after_s, 2 * expected_s)
        return min(ceiling_s, max(MIN_HEDGE_DELAY_S, HEDGE_FACTOR * expected_s))

    def _hedge_all(self, replica_id: str) -> None:
        logger.warning(
            "Replica %s is unresponsive, so its batches are also sent to other replicas if any are "
            "available. No action is needed unless this repeats.",
            replica_id,
        )
        for unit in self._units.get(replica_id, ()):
            self._hedge(unit)


async def _await_call(call: Awaitable[Any]) -> Any:
    return await call
