"""Tracing of the request path: timestamps at the start and end of each hop, in every process.

`install` runs first in each Ray worker and wraps the functions in `POINTS`. Each call then appends
two lines to the file named by the `FILE` environment variable. `time.monotonic_ns` is the same
clock in all processes of a machine. The service's code contains no tracing.
"""

from __future__ import annotations

import functools
import importlib
import inspect
import os
import time
from collections.abc import Callable
from functools import reduce
from typing import Any

FILE = "REWARD_CLUSTER_TRACE"
"""The environment variable that holds the path of the trace file."""
POINTS: dict[str, tuple[str, str]] = {
    "proxy": ("cluster.serving.http.proxy_errors", "ProxyErrors.__call__"),
    "ingress": ("cluster.serving.http.app", "RequestMiddleware.__call__"),
    "scorer": ("cluster.serving.http.ingress", "ServiceScorer.score"),
    "submit": ("cluster.serving.scoring.batcher_client", "_score_batch"),
    "batcher": ("cluster.serving.batching.batcher", "Batcher.score_batch"),
    "dispatch": ("cluster.serving.batching.dispatcher", "InFlightBatches.wait_for_response"),
    "replica": ("cluster.serving.replica.replica", "Replica.score"),
    "engine": ("cluster.serving.replica.replica", "_start_scoring"),
}
"""Maps each trace point's name to the module and the function whose calls it timestamps."""


def install() -> None:
    """Wrap each function listed in `POINTS` so that its calls in this process are timestamped.

    Raises AttributeError if one of the functions does not exist.
    """
    for name, (module, path) in POINTS.items():
        *owners, attribute = path.split(".")
        owner = reduce(getattr, owners, importlib.import_module(module))
        setattr(owner, attribute, _wrap(getattr(owner, attribute), name))


def check_trace_points() -> None:
    """Raise AttributeError if a function to be traced (see `POINTS`) does not exist.

    Without this check, every Ray worker process would crash at startup while wrapping the function,
    and Serve would wait for the workers forever.
    """
    for module, path in POINTS.values():
        reduce(getattr, path.split("."), importlib.import_module(module))


def _wrap(call: Callable[..., Any], name: str) -> Callable[..., Any]:
    if inspect.iscoroutinefunction(call):

        @functools.wraps(call)
        async def awaited(*args: Any, **kwargs: Any) -> Any:
            _write_event(f"{name}.start")
            try:
                return await call(*args, **kwargs)
            finally:
                _write_event(f"{name}.end")

        return awaited

    @functools.wraps(call)
    def called(*args: Any, **kwargs: Any) -> Any:
        _write_event(f"{name}.start")
        try:
            return call(*args, **kwargs)
        finally:
            _write_event(f"{name}.end")

    return called


def _write_event(event: str) -> None:
    """Append one line in one write, so that lines of several processes do not mix."""
    os.write(_open_trace_file(), f"{time.monotonic_ns()} {event}\n".encode())


@functools.cache
def _open_trace_file() -> int:
    return os.open(os.environ[FILE], os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
