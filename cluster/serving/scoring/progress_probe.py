"""Asks the deployments that this process is waiting for about their progress."""

from __future__ import annotations

import asyncio
import math
import time
from functools import cache

from cluster.errors import RewardError
from cluster.serving.batching.app_handle import AppHandle
from cluster.serving.batching.waits import MODEL, Stage, waits
from cluster.serving.names import BATCHER, REWARDS
from cluster.serving.progress import MIN_CHECK_INTERVAL_S, Progress, Stages
from cluster.serving.runtime.cached_call import CachedCall
from cluster.serving.runtime.probes import call_all_replicas

TIMEOUT_S = 5.0


class ProgressProbe:
    """Reads the progress of the models and rewards that this process's calls are waiting for.

    Other stages do not count, whether they work or have stalled. Concurrent callers share one
    query, which bypasses the queues.
    """

    def __init__(self) -> None:
        self._get_handle = cache(AppHandle)
        self._query = CachedCall(self._ask_all, MIN_CHECK_INTERVAL_S)

    async def fetch(self) -> Progress:
        """Return the progress. For a deployment that reports none, only its results here count."""
        return await self._query.get()

    async def _ask_all(self) -> Progress:
        asked_at, stages = time.monotonic(), waits.list_stages()
        if not stages:
            last = max(waits.result_at.values(), default=-math.inf)
            return Progress(last, "samples are waiting to be read or tokenized")
        targets = {(app, BATCHER if name == MODEL else REWARDS) for app, name in stages}
        reports = await asyncio.gather(*(self._ask(*each, stages) for each in sorted(targets)))
        return Progress.of((report for each in reports for report in each), asked_at)

    async def _ask(self, app: str, deployment: str, stages: set[Stage]) -> list[Stages]:
        idle_s = time.monotonic() - waits.result_at.get((app, deployment), -math.inf)
        cause = f"the {deployment} deployment of application {app!r} does not respond"
        try:
            async with self._get_handle(app, deployment).open_call() as handle:
                replies = await call_all_replicas(handle, "progress", timeout_s=TIMEOUT_S)
        except RewardError as error:
            replies, cause = [], error.message
        reports: list[Stages] = [
            {name: reply[name] for name in reply if deployment == BATCHER or (app, name) in stages}
            for reply in replies
            if reply is not None
        ]
        return reports or [{cause: (idle_s, cause)}]
