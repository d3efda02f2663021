"""The worker processes of a function with `batch` or `gpus`, which share one queue."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial

from cluster.data.response import Response
from cluster.errors import NotReady
from cluster.rewards.blame.gateway import GatewayCheck, Scorers, is_gateway_error
from cluster.rewards.capacity import Capacity
from cluster.rewards.functions.sources import Sources, digest_sources
from cluster.rewards.workers.batch_queue import Caller
from cluster.rewards.workers.batch_worker import BatchWorker, SharedState
from cluster.rewards.workers.limits import FirstCall
from cluster.rewards.workers.main import WorkerConfig
from cluster.rewards.workers.pool import make_late_error
from cluster.rewards.workers.process import Result, WorkerProcess


class BatchPool:
    """Scores the responses of all calls in batches. `WorkerPool` describes the interface.

    `devices` has the GPUs of each process. If it is empty, they see those of this process.
    """

    capacities: Sequence[Capacity] = ()

    def __init__(
        self,
        config: WorkerConfig,
        processes: int,
        on_result: Callable[[], None],
        devices: Sequence[Sequence[str]] = (),
    ) -> None:
        self._devices = devices or [()] * processes
        self._config = config
        self._create_process = partial(WorkerProcess, on_result=on_result, first_call=FirstCall())
        self._shared = SharedState(config.call, config.batch or 1, processes)
        self._workers = [BatchWorker(self._shared) for _ in range(processes)]
        self._gateway = GatewayCheck(self._shared.controls)
        self.n_processes = processes
        self.backlog = self._shared.backlog
        self.sources: Sources = config.sources or {}
        self.digest = ""
        self.inputs: Sequence[str] = ()

    def warm_up(self) -> None:
        """Start all processes, so that no batch waits for a model to load. Raises ConfigError."""
        first, *others = self._workers
        process = first.warm_up(self._make_starter(self._config, 0)).result()
        self.inputs = process.inputs
        self.sources = process.sources or self.sources
        self.digest = digest_sources(self.sources)
        pinned = replace(self._config, sources=self.sources)
        first.start_process = self._make_starter(pinned, 0)
        starts = [
            worker.warm_up(self._make_starter(pinned, i)) for i, worker in enumerate(others, 1)
        ]
        for start in starts:
            start.result()

    def _make_starter(self, config: WorkerConfig, index: int) -> Callable[[], WorkerProcess]:
        return partial(self._create_process, replace(config, devices=tuple(self._devices[index])))

    async def set_sleep_level(self, level: int) -> None:
        """Put all processes to sleep, or wake them at level 0. Raises NotReady."""
        await asyncio.gather(*(worker.set_sleep_level(level) for worker in self._workers))

    async def results(
        self,
        responses: Sequence[Response],
        deadline: float | None,
        emit: Callable[[Mapping[int, Result]], None] = lambda _: None,
        calls: Sequence[int | None] = (),
        head_start_s: float = 0.0,
    ) -> list[Result]:
        """Return a reward or an error for each response, and `emit` them by index as they come."""

        def emit_final(part: Mapping[int, Result]) -> None:
            emit({i: result for i, result in part.items() if not is_gateway_error(result)})

        async def score_one(response: Response) -> Result:
            [result] = await self._score([response], deadline, head_start_s, lambda _: None)
            return result

        async def confirm(i: int, error: NotReady) -> None:
            scorers = Scorers(score_one, score_one)
            results[i] = await self._gateway.confirm(responses[i], error, scorers, deadline)
            emit({i: results[i]})

        results = await self._score(responses, deadline, head_start_s, emit_final)
        outages = {i: each for i, each in enumerate(results) if isinstance(each, NotReady)}
        await asyncio.gather(*(confirm(i, e) for i, e in outages.items() if is_gateway_error(e)))
        return results

    async def _score(
        self,
        responses: Sequence[Response],
        deadline: float | None,
        head_start_s: float,
        emit: Callable[[Mapping[int, Result]], None],
    ) -> list[Result]:
        caller = Caller()
        self._shared.queue.put(responses, caller, head_start_s)
        for worker in self._workers:
            worker.notify()
        results: dict[int, Result] = {}
        try:
            async with asyncio.timeout_at(deadline):
                while len(results) < len(responses):
                    part = await caller.parts.get()
                    results |= part
                    emit(part)
        except TimeoutError:
            late = {i: make_late_error() for i in range(len(responses)) if i not in results}
            results |= late
            emit(late)
        finally:
            caller.has_left = True
        return [results[i] for i in range(len(responses))]
