"""The queue that gathers the samples of all callers into a function's batches.

A batch always has the sample whose turn it is. Its other samples have the same priority, step and
field names, and a similar length, because a model pads a batch to its longest text.
"""

from __future__ import annotations

import asyncio
import time
from collections import OrderedDict, defaultdict
from collections.abc import Hashable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from operator import attrgetter
from threading import Lock

from cluster.data.response import Response
from cluster.data.trainer_values import STEP, split_trainer_values
from cluster.rewards.functions.step import STEP_PARAMETER
from cluster.rewards.workers.process import Result
from cluster.rewards.workers.token_estimate import estimate_tokens

SORTED_BATCHES = 32
"""How many batches' worth of the oldest samples are sorted by length."""
QUIET_S = 0.25
"""The time without a new sample after which a burst counts as complete."""


@dataclass(eq=False, slots=True)
class Caller:
    """A coroutine that waits for results, and gets them by index in `parts`."""

    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    parts: asyncio.Queue[dict[int, Result]] = field(default_factory=asyncio.Queue)
    has_left: bool = False


@dataclass(eq=False, slots=True)
class Job:
    """The response at `index` of a call. `rank` is its arrival time, less its head start."""

    response: Response
    caller: Caller
    index: int
    rank: float
    n_tokens: float


def deliver(results: Iterable[tuple[Job, Result]]) -> None:
    """Send results to their callers, from any thread."""
    parts: dict[Caller, dict[int, Result]] = defaultdict(dict)
    for job, result in results:
        parts[job.caller][job.index] = result
    for caller, part in parts.items():
        with suppress(RuntimeError):  # The loop has closed.
            caller.loop.call_soon_threadsafe(caller.parts.put_nowait, part)


class BatchQueue:
    """The waiting samples of one function. Any thread may use it."""

    def __init__(self) -> None:
        self._lanes: dict[Hashable, OrderedDict[Job, None]] = defaultdict(OrderedDict)
        self._n_jobs = 0
        self._put_at = time.monotonic()
        self._lock = Lock()

    def __len__(self) -> int:
        return self._n_jobs

    def put(self, responses: Sequence[Response], caller: Caller, head_start_s: float) -> None:
        """Add the responses of one call; see `priority_queue.py` for `head_start_s`."""
        keys = [(head_start_s, _describe_arguments(response)) for response in responses]
        lengths = [estimate_tokens(response.text) for response in responses]
        with self._lock:
            self._put_at = time.monotonic()
            rank = self._put_at - head_start_s
            for i, response in enumerate(responses):
                job = Job(response, caller, i, rank, lengths[i])
                self._lanes[keys[i]][job] = None
            self._n_jobs += len(responses)

    def is_filling(self, size: int) -> bool:
        """Return whether samples are arriving that could make the next batch more uniform."""
        has_room = self._n_jobs < SORTED_BATCHES * size
        return has_room and time.monotonic() < self._put_at + QUIET_S

    def take(self, size: int) -> list[Job]:
        """Remove and return up to `size` jobs, without waiting for more to arrive."""
        with self._lock:
            while self._lanes:
                key = min(self._lanes, key=lambda each: next(iter(self._lanes[each])).rank)
                lane = self._lanes[key]
                jobs = _select_like_first(list(islice(lane, SORTED_BATCHES * size)), size)
                for job in jobs:
                    del lane[job]
                if not lane:
                    del self._lanes[key]
                self._n_jobs -= len(jobs)
                if wanted := [job for job in jobs if not job.caller.has_left]:
                    return wanted
            return []


def _select_like_first(jobs: list[Job], size: int) -> list[Job]:
    """Sort `jobs` into batches by length, and return the one that has the first job."""
    if len(jobs) <= size:
        return jobs
    ordered = sorted(jobs, key=attrgetter("n_tokens"), reverse=True)
    start = min(ordered.index(jobs[0]) // size * size, len(jobs) - size)
    return ordered[start : start + size]


def _describe_arguments(response: Response) -> Hashable:
    """Return a value that is equal for responses that one call of a function can take."""
    own, values = split_trainer_values(response.fields)
    # A column can stand in for the step. Only a function that takes trainer values may need it.
    column = repr(own.get(STEP_PARAMETER)) if values else ""
    return frozenset(own), frozenset(values), repr(values.get(STEP)), column
