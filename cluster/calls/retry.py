"""Retry policy: which failures are retried, and with what backoff. It has no state."""

from __future__ import annotations

import asyncio
import math
import random
import time

from ray.exceptions import (
    ActorDiedError,
    ActorUnavailableError,
    LocalRayletDiedError,
    NodeDiedError,
    ObjectLostError,
    RaySystemError,
    RayTaskError,
    RpcError,
    WorkerCrashedError,
)

from cluster.calls.progress import DEFAULT_PATIENCE_S
from cluster.errors import MAX_RETRY_AFTER_S, Overloaded, RewardError

PROCESS_DIED: tuple[type[Exception], ...] = (
    ActorDiedError,
    ActorUnavailableError,
    LocalRayletDiedError,
    NodeDiedError,
    ObjectLostError,  # and its subclasses: OwnerDiedError, ObjectFetchTimedOutError, ...
    RpcError,
    WorkerCrashedError,
)
"""Ray's errors for a lost process, node or response. Scoring is idempotent, so a retry is safe."""

SERVE_LOST_ERRORS = frozenset({"ReplicaUnavailableError", "RequestCancelledError"})
SERVE_BUSY_ERRORS = frozenset({"BackPressureError", "DeploymentUnavailableError"})
"""Serve's errors for lost requests and for backpressure. They are matched by name, because some Ray
versions lack them and a trainer's process may be unable to import Serve."""


class IncompleteResponse(Exception):
    """A call ended with neither a result for every item nor an error."""


MAYBE_TRANSIENT: tuple[type[Exception], ...] = (RaySystemError, IncompleteResponse)
"""Errors that are transient after a node or process is lost, but permanent if a bug causes them.
They get at most `MAYBE_TRANSIENT_ATTEMPTS` attempts."""
MAYBE_TRANSIENT_ATTEMPTS = 3


def is_process_lost(error: BaseException) -> bool:
    """Return whether the error means that the responding process was lost."""
    return isinstance(error, PROCESS_DIED) or _is_serve_error(error, SERVE_LOST_ERRORS)


def is_retryable(error: BaseException, attempt: int = 0) -> bool:
    """Return whether a retry may succeed. `attempt` counts the earlier failures."""
    if isinstance(error, RewardError):
        return error.retryable
    if isinstance(error, MAYBE_TRANSIENT):
        return attempt + 1 < MAYBE_TRANSIENT_ATTEMPTS
    # Serve raises CancelledError for a request whose task was cancelled. The caller must first
    # check `is_being_cancelled`.
    return isinstance(error, asyncio.CancelledError) or _is_lost(error)


def unwrap_ray_error(error: BaseException) -> BaseException:
    """Return the cause inside nested RayTaskErrors if it is a RewardError or a lost request.

    A request is lost if its process, node or response was lost, or if Serve did not accept it. Any
    other `error` is returned unchanged.
    """
    inner: BaseException | None = error
    while isinstance(inner, RayTaskError):
        cause: BaseException | None = getattr(inner, "cause", None)
        if cause is not None and (isinstance(cause, RewardError) or _is_lost(cause)):
            return cause
        inner = cause
    return error


def is_being_cancelled() -> bool:
    """Return whether the current task is being cancelled, as opposed to a call that it awaits."""
    task = asyncio.current_task()
    return task is not None and task.cancelling() > 0


def compute_backoff_s(error: BaseException, attempt: int) -> float:
    """Return the seconds to back off before the next attempt, with jitter.

    For `Overloaded`, this is the error's `retry_after_s`, capped at MAX_RETRY_AFTER_S because
    capacity may free up sooner. For other errors it doubles from 50 ms to 2 s.
    """
    if isinstance(error, Overloaded):
        return min(MAX_RETRY_AFTER_S, max(0.02, error.retry_after_s)) * random.uniform(0.5, 1.0)
    return min(2.0, 0.05 * 2.0 ** min(attempt, 6)) * random.uniform(0.5, 1.0)


def compute_retry_limit(deadline: float | None, patience_s: float | None) -> float:
    """Return the `time.monotonic` value until which a reward that fails now is retried.

    A call without a limit is retried for as long as a hook's is by default.
    """
    if patience_s is None or patience_s == math.inf:
        patience_s = DEFAULT_PATIENCE_S
    return deadline or time.monotonic() + patience_s


def _is_lost(error: BaseException) -> bool:
    """Return whether `error` means that a process or response was lost, or Serve refused a call."""
    return is_process_lost(error) or _is_serve_error(error, SERVE_BUSY_ERRORS)


def _is_serve_error(error: BaseException, names: frozenset[str]) -> bool:
    classes = type(error).__mro__
    return any(c.__name__ in names and c.__module__ == "ray.serve.exceptions" for c in classes)
