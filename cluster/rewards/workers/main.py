"""The program that runs in a worker process: it loads one rule or function and scores responses."""

from __future__ import annotations

import asyncio
import ctypes
import inspect
import os
import resource
import signal
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable, Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import Connection
from operator import attrgetter
from socket import gaierror
from typing import Any

import psutil

from cluster.config import RewardConfig, RuleConfig
from cluster.data.response import Response
from cluster.errors import (
    ConfigError,
    NotReady,
    RewardError,
    ScoringFailed,
    escape_controls,
    get_sample_kind,
    iter_causes,
)
from cluster.rewards.functions.binding import BoundFunction, bind_function
from cluster.rewards.functions.children import SignalShield
from cluster.rewards.functions.outcomes import to_finite
from cluster.rewards.functions.sleep_methods import find_sleep_methods
from cluster.rewards.functions.sources import PinnedImporter, Sources
from cluster.rewards.functions.user_modules import is_user_file
from cluster.rewards.rules import make_rule
from cluster.rewards.workers.batch_loop import BatchLoop
from cluster.rewards.workers.result_pipe import send_result
from cluster.types import ErrorKind

MAX_BATCH = 64
"""The maximum number of responses that a process has at once."""
PR_SET_PDEATHSIG = 1
CONNECTION_ERRORS = (ConnectionRefusedError, ConnectionResetError, ConnectionAbortedError, gaierror)
BUSY_STATUSES = (429, 503)
GATEWAY_STATUSES = (502, 504)
RAISED = "it raised {}; the log of the deployment Rewards says more"
"""The error message for a reward function that raised; `{}` is the exception's class name.

Scored output files store this text, and a resumed run must reproduce it, so do not reword it.
"""
IndexedResult = tuple[int, float | RewardError | None]
"""A pair of a response's index in its batch and its result. The result is a reward, an error, or
None if an async reward function timed out or was cancelled."""


@dataclass(frozen=True, slots=True)
class WorkerConfig:
    """What a reward subprocess runs, and its time and memory limits.

    It runs the built-in `rule` if that is set. Otherwise it runs the Python function that `call`
    names, with the reward's `kwargs`, `group` and `batch`. Its code is `sources`, or else read from
    disk. With `has_gpus`, it can sleep. It sees the GPUs `devices`, or else its parent's.
    """

    rule: RuleConfig | None
    call: str
    timeout_s: float
    memory_mib: int
    kwargs: Mapping[str, Any] | None = None
    group: bool = False
    sources: Sources | None = None
    batch: int | None = None
    has_gpus: bool = False
    devices: tuple[str, ...] = ()

    @property
    def needs_batch_pool(self) -> bool:
        """Whether it runs in a `BatchPool`, which never starts a process to test a failure."""
        return bool(self.batch) or self.has_gpus

    @classmethod
    def from_reward(cls, reward: RewardConfig, sources: Sources | None = None) -> WorkerConfig:
        """Return the config of a rule's or a function's workers."""
        return cls(
            reward.rule,
            reward.call or "",
            reward.timeout_s,
            reward.memory_mib,
            reward.kwargs,
            reward.group,
            sources,
            reward.batch,
            reward.gpus > 0,
        )


def main(connection: Connection, parent: int) -> None:
    """Serve requests until the parent closes the connection or exits.

    The worker first receives a `WorkerConfig`. It replies with whether its results will arrive in
    order, `BoundFunction.inputs` and the files that it read, or with a ConfigError. It then
    receives pairs of the extra seconds for loading and responses by index, and sends one
    `IndexedResult` for each response. With `batch`, a list of responses may take the place of one,
    and its result has `members`. Standard output and standard error are the parent's.
    """
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        return
    config: WorkerConfig = connection.recv()
    send = partial(send_result, connection.fileno())
    importer = PinnedImporter(config.call, config.sources)
    shield = SignalShield()
    if config.rule is None:
        shield.install()
        importer.install()
    try:
        function, inputs, target = (
            bind_function(config.call, config.kwargs, config.group, bool(config.batch))
            if config.rule is None
            else BoundFunction(make_rule(config.rule))
        )
        methods = find_sleep_methods(config.call, target) if config.has_gpus else {}
    except ConfigError as error:
        send(error)
        return
    if config.rule is not None:  # a function could catch the error, so its parent watches it
        _limit_further_memory(config.memory_mib * 2**20)
    is_async = inspect.iscoroutinefunction(function) and not config.needs_batch_pool
    shield.finish_loading()
    send((not is_async, inputs, importer.finish_loading()))
    if config.needs_batch_pool:
        BatchLoop(function, methods, importer.calling, _to_reward_error).serve(connection, send)
        return
    if is_async:
        _AsyncCalls(function, config.timeout_s, send, importer.calling).serve(connection)
        return
    calling = importer.calling if config.rule is None else nullcontext
    while True:
        try:
            _, responses = connection.recv()
        except EOFError:
            return
        for i, response in responses.items():
            with calling():
                result = _call_function(function, response)
            send((i, result))


def _limit_further_memory(n_bytes: int) -> None:
    """Let this process reserve `n_bytes` more. What its imports reserved depends on the machine."""
    limit = psutil.Process().memory_info().data + n_bytes
    _, inherited = resource.getrlimit(resource.RLIMIT_DATA)
    if n_bytes <= inherited < limit:  # A still lower `ulimit -d` fails the start, and no sample.
        limit = inherited
    resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))


def _call_function(function: Callable[[Response], Any], response: Response) -> float | RewardError:
    try:
        return to_finite(function(response))
    except BaseException as error:
        return _to_reward_error(error)


class _AsyncCalls:
    """Runs an async function on each response as it arrives, while others are pending."""

    def __init__(
        self,
        function: Callable[[Response], Awaitable[Any]],
        timeout_s: float,
        send: Callable[[IndexedResult], None],
        calling: Callable[[], AbstractContextManager[None]],
    ) -> None:
        self._calling = calling
        self._function = function
        self._timeout_s = timeout_s
        self._send = send
        self._loop = asyncio.new_event_loop()
        self._loop.set_default_executor(ThreadPoolExecutor(MAX_BATCH))
        self._tasks: dict[int, asyncio.Task[None]] = {}
        self._timers: dict[int, asyncio.TimerHandle] = {}
        self._is_loaded = False

    def serve(self, connection: Connection) -> None:
        """Run until the connection closes."""

        def receive() -> None:  # in a thread, so that a blocked loop does not block the parent
            try:
                while True:
                    self._loop.call_soon_threadsafe(self._apply, *connection.recv())
            except EOFError:
                pass
            finally:
                self._loop.call_soon_threadsafe(self._loop.stop)

        asyncio.set_event_loop(self._loop)
        threading.Thread(target=receive, daemon=True).start()
        self._loop.run_forever()

    def _apply(self, load_s: float, changes: Mapping[int, Response | None]) -> None:
        for i, response in changes.items():
            if response is not None:
                self._tasks[i] = self._loop.create_task(self._call(i, response, load_s))
            elif i in self._tasks:
                self._abandon(i)

    async def _call(self, i: int, response: Response, load_s: float) -> None:
        self._set_timer(i, self._timeout_s + (0 if self._is_loaded else load_s))
        task = self._tasks[i]
        result: float | RewardError
        try:
            with self._calling():
                result = to_finite(await self._function(response))
        except BaseException as error:
            if self._tasks.get(i) is not task:
                return
            result = _to_reward_error(error)
        if self._tasks.get(i) is not task:  # The function caught its cancellation.
            return
        self._finish(i, result)
        if not (self._is_loaded or isinstance(result, RewardError)):
            self._is_loaded = True
            for pending in list(self._timers):
                self._set_timer(pending, self._timeout_s)

    def _set_timer(self, i: int, seconds: float) -> None:
        if i in self._timers:
            self._timers[i].cancel()
        self._timers[i] = self._loop.call_later(seconds, self._abandon, i)

    def _abandon(self, i: int) -> None:
        self._tasks[i].cancel()
        self._finish(i, None)

    def _finish(self, i: int, result: float | RewardError | None) -> None:
        del self._tasks[i]
        if timer := self._timers.pop(i, None):
            timer.cancel()
        self._send((i, result))


def make_timeout_error(timeout_s: float) -> ScoringFailed:
    return ScoringFailed(
        f"the rule or function returned no result within {timeout_s:g} s (the reward's "
        "`timeout_s`)",
        kind="timeout",
    )


def make_memory_limit_error() -> ScoringFailed:
    return ScoringFailed(
        "the rule or function exceeded its memory limit (`memory_mib`)", kind="out_of_memory"
    )


def _to_reward_error(error: BaseException) -> RewardError:
    if isinstance(error, RewardError):  # the parent may be unable to unpickle a subclass
        known: type[RewardError] = next(
            c for c in type(error).__mro__ if c.__module__ == RewardError.__module__
        )
        plain = known(error.message).blame_sample(error.sample_fault)
        plain.kind = get_sample_kind(error)  # The function may pass on another service's error.
        return plain
    if isinstance(error, MemoryError):
        return make_memory_limit_error()
    # The exception's text goes only to the log, because it may contain a key or a reference answer.
    line = f"cannot score a response: a reward function raised {_describe_exception(error)}"
    print(escape_controls(line), file=sys.stderr, flush=True)
    chain = (error, error.__cause__ or error.__context__)
    message = RAISED.format(" from ".join(type(one).__name__ for one in chain if one is not None))
    for cause in iter_causes(error):
        if _is_connection_error(cause) or _has_status(cause, BUSY_STATUSES):
            return NotReady(message)
    if any(_has_status(cause, GATEWAY_STATUSES) for cause in iter_causes(error)):
        return NotReady(message, kind="gateway")
    failure = ScoringFailed(message, kind=_find_exception_kind(error))
    return failure.blame_sample(False)  # It may be a bug or an outage.


def _find_exception_kind(error: BaseException) -> ErrorKind | None:
    """Return the kind of an exception that the response's text may have caused."""
    if type(error) is RecursionError:
        return "recursion_error"
    wrapped = error.__cause__ or error.__context__
    return "value_error" if type(error) is ValueError and wrapped is None else None


def _describe_exception(error: BaseException) -> str:
    """Return the class, text and location of an exception on one line."""
    stack = traceback.extract_tb(error.__traceback__)
    frames = [each for each in stack if is_user_file(each.filename)] or stack
    where = f" ({frames[-1].filename}:{frames[-1].lineno})" if frames else ""
    return f"{type(error).__name__}: {error}"[:1000].replace("\n", " ") + where


def _is_connection_error(error: BaseException) -> bool:
    # Not every subclass: a response's own program can cause BrokenPipeError.
    return type(error) is ConnectionError or isinstance(error, CONNECTION_ERRORS)


def _has_status(error: BaseException, statuses: Collection[int]) -> bool:
    """Return whether `error` is an HTTP library's error for one of `statuses`."""
    for path in ("status", "status_code", "response.status_code"):
        with suppress(Exception):  # The attribute may be missing, or a property that raises.
            if attrgetter(path)(error) in statuses:
                return True
    return False


if __name__ == "__main__":
    main(Connection(int(sys.argv[1])), int(sys.argv[2]))
