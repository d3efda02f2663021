"""The loop of a worker process whose function takes batches, or runs on a GPU."""

from __future__ import annotations

import asyncio
import inspect
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from multiprocessing.connection import Connection
from queue import SimpleQueue
from typing import Any

from cluster.errors import RewardError, get_kind
from cluster.rewards.functions.outcomes import to_finite
from cluster.rewards.functions.sleep_methods import SleepMethods
from cluster.rewards.workers.device import (
    is_device_broken,
    is_out_of_device_memory,
    make_device_memory_error,
    release_cached_memory,
)


class BatchLoop:
    """Calls a function on one input at a time, in the main thread, even if it is async.

    Args:
        score: Scores a response, or a list of them.
        methods: Each runs when its name arrives as an input. The result is 1, or 0 without it.
        calling: The context of each call.
        to_error: Converts the function's exceptions.
    """

    def __init__(
        self,
        score: Callable[[Any], Any],
        methods: SleepMethods,
        calling: Callable[[], AbstractContextManager[None]],
        to_error: Callable[[BaseException], RewardError],
    ) -> None:
        self._score = score
        self._methods = methods
        self._calling = calling
        self._to_error = to_error
        self._loop = asyncio.new_event_loop()

    def serve(self, connection: Connection, send: Callable[[Any], None]) -> None:
        """Run until the connection closes, or the GPU can no longer be used."""
        for i, work in _receive_ahead(connection):
            with self._calling():
                result = self._run(work)
            if isinstance(result, RewardError) and is_device_broken():
                raise SystemExit("a reward function has left CUDA unusable, so its process ends")
            if get_kind(result) == "device_memory":  # A traceback in a cycle may hold its tensors.
                release_cached_memory()
            send((i, result))

    def _run(self, work: Any) -> float | RewardError:
        try:
            if isinstance(work, str):
                return self._run_method(work)
            return to_finite(self._wait_for(self._score(work)))
        except BaseException as error:
            if is_out_of_device_memory(error):
                return make_device_memory_error()
            return self._to_error(error)

    def _run_method(self, name: Any) -> float:
        if name not in self._methods:
            return 0.0
        self._wait_for(self._methods[name]())
        release_cached_memory()
        return 1.0

    def _wait_for(self, value: Any) -> Any:
        return self._loop.run_until_complete(value) if inspect.isawaitable(value) else value


def _receive_ahead(connection: Connection) -> Iterator[tuple[int, Any]]:
    """Yield the parent's inputs, which a thread reads while the function is still running."""

    def receive() -> None:
        try:
            while True:
                _, inputs = connection.recv()
                received.put(inputs)
        except EOFError:
            pass
        finally:
            received.put(None)

    received: SimpleQueue[dict[int, Any] | None] = SimpleQueue()
    threading.Thread(target=receive, daemon=True).start()
    while (inputs := received.get()) is not None:
        yield from inputs.items()
