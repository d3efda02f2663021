"""Feeds one process with batches, and halves those that fail until the cause is found.

Only a sample that was scored alone gets an error of its own, and `cluster.rewards.blame` tests it
as for any function. A caller's deadline never ends the process, which works for others too.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from threading import Event

from cluster.data.response import Response
from cluster.errors import ConfigError, NotReady, RewardError, ScoringFailed, get_kind
from cluster.rewards.backlog import Backlog
from cluster.rewards.blame.controls import Controls
from cluster.rewards.blame.functions import FunctionBlame, Suspects
from cluster.rewards.functions.outcomes import Outcome
from cluster.rewards.workers.batch_queue import BatchQueue, Job, deliver
from cluster.rewards.workers.batch_size import BatchSize
from cluster.rewards.workers.process import Result, WorkerProcess

logger = logging.getLogger(__name__)

POLL_S = 0.02
"""How often a busy worker looks for a full batch to send ahead."""
_NOT_CANCELLED = Event()


class SharedState:
    """What the workers of one function have in common."""

    def __init__(self, call: str, batch: int, n_workers: int) -> None:
        self.call = call
        self.batch = batch
        self.n_workers = n_workers
        self.queue = BatchQueue()
        self.backlog = Backlog()
        self.controls = Controls()
        self.blame = FunctionBlame(self.controls, is_rule=False)


class BatchWorker:
    """One thread and its process, which ends when this object is collected."""

    def __init__(self, shared: SharedState) -> None:
        self._shared = shared
        self._size = BatchSize(shared.batch)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="rewards")
        self._next: Future[None] | None = None
        self._process: WorkerProcess | None = None
        self._requested_level = 0
        self._level = 0
        self._retries: list[list[Job]] = []
        self._neighbours: list[Response] = []
        """The responses of the latest failed batch, among which controls are chosen."""
        self.start_process: Callable[[], WorkerProcess]

    def warm_up(self, start_process: Callable[[], WorkerProcess]) -> Future[WorkerProcess]:
        """Start the process with `start_process`, which also starts its replacements."""

        def start() -> WorkerProcess:
            self._process = start_process()
            return self._process

        self.start_process = start_process
        return self._thread.submit(start)

    def notify(self) -> None:
        """Make the thread look at the queue."""
        # A drain may last for a whole run, and further ones would pile up behind it.
        if self._next is None or self._next.running() or self._next.done():
            self._next = self._thread.submit(self._drain)

    async def set_sleep_level(self, level: int) -> None:
        """Finish the running batches and free the GPU, or wake at level 0. Raises NotReady."""
        if level == self._requested_level == self._level:
            return
        self._requested_level = level
        await asyncio.wrap_future(self._thread.submit(self._apply_level, level))
        self.notify()

    def _apply_level(self, level: int) -> None:
        process = self._process
        if process and not process.killed:
            if level > 1:
                process.kill()
            elif level != self._level:
                process.run_method("sleep" if level else "wake")
        if not level:
            self._get_process()
        self._level = level

    @property
    def _is_awake(self) -> bool:
        return not (self._requested_level or self._level)

    def _drain(self) -> None:
        while self._is_awake and (jobs := self._take()):
            try:
                if len(jobs) == 1:
                    self._score_lone(jobs[0])
                else:
                    self._score_batches(jobs)
            except Exception as error:  # The function has an outage, or its process cannot start.
                self._fail([jobs, *self._retries], error)
                self._retries.clear()
                self._size.reset()

    def _take(self) -> list[Job]:
        while self._retries:
            if jobs := [job for job in self._retries.pop() if not job.caller.has_left]:
                return jobs
        self._neighbours = []
        return self._shared.queue.take(self._size.limit)

    def _take_ahead(self) -> list[Job]:
        """Return the next batch, unless it could still improve, or serve another process."""
        queue = self._shared.queue
        size = self._size.limit
        is_plenty = len(queue) >= size * self._shared.n_workers
        if self._retries or not is_plenty or queue.is_filling(size) or not self._is_awake:
            return []
        return queue.take(size)

    def _fail(self, batches: list[list[Job]], error: Exception) -> None:
        if not isinstance(error, RewardError):
            logger.exception("The worker of %s failed.", self._shared.call)
            message = f"the function's worker failed: {type(error).__name__}"
            error = ScoringFailed(message).blame_sample(False)
        deliver((job, error) for jobs in batches for job in jobs)

    def _score_batches(self, first: list[Job]) -> None:
        """Score `first`, and further batches for as long as one can be sent ahead."""
        process = self._get_process()
        sent = deque([first])
        try:
            process.send({0: [job.response for job in first]})
            while sent:
                began = time.monotonic()
                result = self._receive(process, sent)
                self._settle(sent[0], result, time.monotonic() - began)
                sent.popleft()
        except Exception as error:
            failure = process.end_after(error)
            failed = sent.popleft()
            self._retries += sent
            self._split(failed, failure)

    def _receive(self, process: WorkerProcess, sent: deque[list[Job]]) -> Result:
        """Return the result of the first batch in `sent`, and meanwhile send the next."""
        process.note_call()
        end = time.monotonic() + process.timeout_s
        while (left_s := end - time.monotonic()) > 0:
            if len(sent) == 1 and (jobs := self._take_ahead()):
                sent.append(jobs)
                process.send({0: [job.response for job in jobs]})
            with suppress(TimeoutError):
                _, result = process.read_result(POLL_S if len(sent) == 1 else left_s)
                assert result is not None
                return result
        raise TimeoutError

    def _settle(self, jobs: list[Job], result: Result, seconds: float) -> None:
        if isinstance(result, RewardError):
            self._split(jobs, result)
            return
        assert isinstance(result, Outcome)
        pairs = list(zip(jobs, result.members, strict=True))
        self._accept([(job, each) for job, each in pairs if isinstance(each, float)], seconds)
        # One sample's NaN can spread to the others of its batch.
        if errors := {job: each for job, each in pairs if isinstance(each, RewardError)}:
            self._split(list(errors), next(iter(errors.values())))

    def _accept(self, rewards: list[tuple[Job, float]], seconds: float) -> None:
        shared = self._shared
        for job, reward in rewards:
            shared.controls.add(reward, job.response)
        deliver(rewards)
        self._size.note_success(len(rewards))
        has_waiting = len(shared.queue) > 0
        shared.backlog.note_work(seconds, shared.n_workers, has_waiting)

    def _split(self, jobs: list[Job], error: RewardError) -> None:
        self._size.note_failure(len(jobs), error)
        if not self._neighbours:
            self._neighbours = [job.response for job in jobs]
            logger.warning(
                "%s failed on %d samples of a batch, which are scored again in halves: %s",
                self._shared.call,
                len(jobs),
                error.message,
            )
        middle = len(jobs) // 2
        self._retries += [jobs[middle:], jobs[:middle]]

    def _score_lone(self, job: Job) -> None:
        began = time.monotonic()
        result = self._score_with_recovery(job.response)
        if isinstance(result, float):
            self._accept([(job, result)], time.monotonic() - began)
        else:
            deliver([(job, result)])

    def _score_with_recovery(self, response: Response) -> Result:
        """Return a response's own result. Raises NotReady if its controls fail too."""
        blame = self._shared.blame
        suspects = Suspects(blame, self._neighbours, self._score_control)
        while True:
            process = self._get_process()
            results: dict[int, Result] = {}
            failure = process.score({0: response}, None, _NOT_CANCELLED, results)
            result = failure or results[0]
            # A trainer on the same GPU may have taken the memory, so this needs controls too.
            if failure is None and get_kind(result) != "device_memory":
                return blame.check_exception(response, result, self._score_control)
            assert isinstance(result, RewardError)
            if suspects.is_at_fault(0, response, result, died=process.died, was_busy=False):
                self._size.reset()
                return result

    def _score_control(self, response: Response) -> Result | None:
        results: dict[int, Result] = {}
        self._get_process().score({0: response}, None, _NOT_CANCELLED, results)
        return results.get(0)

    def _get_process(self) -> WorkerProcess:
        """Return the process, and replace it if it has ended. Raises NotReady."""
        if self._process is None or self._process.killed:
            try:
                self._process = self.start_process()
            except (ConfigError, OSError) as error:  # It has loaded before, so the cause may pass.
                raise NotReady(f"the function could not be loaded again: {error}") from None
        return self._process
