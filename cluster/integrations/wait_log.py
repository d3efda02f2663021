"""Tells a trainer's log whether the service works or stands still while its hook waits.

The wait is measured in the trainer's process, so it covers every transport and every cause. The
service counts as working only if it has reported progress.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from cluster.calls.progress import Progress
from cluster.calls.reward_state import request_reward_state
from cluster.client.contract import Client
from cluster.errors import InvalidInput, RewardError
from cluster.forks import ForkSafeLock, watch_forks
from cluster.integrations.origin_log import inform
from cluster.types import Score

logger = logging.getLogger(__name__)

FIRST_WARNING_S = 20.0
"""Seconds without progress after which a service that is unreachable or asleep gets a warning.

One that is ready gets twice that time, because its reports of progress arrive late.
"""
WARNING_INTERVAL_S = 60.0
REASON_TIMEOUT_S = 5.0
POLL_INTERVAL_S = 1.0
CHECK_STATUS = "check `reward-cluster status`"


class WaitLog:
    """Reports a wait in which no call returns: once for all pending calls, not for each."""

    def __init__(self) -> None:
        self._service = "the reward service"
        self._client: Client | None = None
        self._lock = ForkSafeLock()
        self._n_calls = 0
        self._since = 0.0
        self._progress_at = -math.inf
        self._asked_at = -math.inf
        self._warned_at = self._logged_at = -math.inf
        self._has_warned = False
        self._answer = ""
        self._watcher: threading.Thread | None = None
        self._probe: threading.Thread | None = None
        watch_forks(self)

    def set_service(self, where: str, client: Client) -> None:
        """Set the service's place in messages, and the client that asks it for its state."""
        self._service = f"the reward service {where}"
        self._client = client

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count a call as pending within the block."""
        with self._lock:
            if not self._n_calls:
                self._begin_wait()
            self._n_calls += 1
            if self._watcher is None or not self._watcher.is_alive():  # A fork has no threads.
                self._watcher = threading.Thread(target=self._watch, name="wait-log", daemon=True)
                self._watcher.start()
        try:
            yield
        finally:
            with self._lock:
                self._n_calls -= 1

    def record(self, results: Iterable[Score | RewardError]) -> None:
        """End the wait, unless `results` are only errors that an outage can cause."""
        if not any(isinstance(each, Score) or each.sample_fault for each in results):
            return
        with self._lock:
            if self._has_warned:
                waited_s = time.monotonic() - self._since
                logger.warning(
                    "Rewards arrive again from %s, after %.0f s.", self._service, waited_s
                )
            self._has_warned = False
            self._begin_wait()

    def _reset_after_fork(self) -> None:
        self._n_calls = 0
        self._has_warned = False

    def _begin_wait(self) -> None:
        self._since = self._progress_at = time.monotonic()
        self._warned_at = -math.inf

    def _watch(self) -> None:
        while True:
            time.sleep(POLL_INTERVAL_S)
            with self._lock:
                if not self._n_calls:
                    self._watcher = None
                    return
                since = self._since
            now = time.monotonic()
            if now - max(since, self._asked_at) < FIRST_WARNING_S:
                continue
            self._asked_at = now
            if stall := self._find_stall():
                self._warn(since, stall)
            else:
                self._note_work(since)

    def _find_stall(self) -> str:
        """Return why the service stands still, or "" if it does not, or not yet for long."""
        if self._client is None:
            return f"the hook is still connecting; {CHECK_STATUS}"
        progress = _read_progress(self._client)
        self._progress_at = max(self._progress_at, progress.at)
        idle_s = time.monotonic() - self._progress_at
        if idle_s < FIRST_WARNING_S:
            return ""
        is_long = idle_s >= 2 * FIRST_WARNING_S
        obstacle = self._ask(partial(_describe_obstacle, self._client, is_long))
        if obstacle or not is_long:
            return obstacle
        return f"{progress.cause}; {CHECK_STATUS}"

    def _ask(self, question: Callable[[], str]) -> str:
        """Ask the service in another thread, because the question can hang like the calls."""

        def ask() -> None:
            self._answer = question()

        if self._probe is None or not self._probe.is_alive():
            self._answer = f"it does not respond; {CHECK_STATUS}"
            self._probe = threading.Thread(target=ask, name="wait-log-probe", daemon=True)
            self._probe.start()
        self._probe.join(REASON_TIMEOUT_S)
        return self._answer

    def _warn(self, since: float, stall: str) -> None:
        with self._lock:
            now = time.monotonic()
            if not self._is_waiting(since) or now - self._warned_at < WARNING_INTERVAL_S:
                return
            self._warned_at = self._logged_at = now
            self._has_warned = True
            logger.warning(
                "Waiting for %s, which has returned no reward for %.0f s: %s.",
                *(self._service, now - since, stall),
            )

    def _note_work(self, since: float) -> None:
        quiet_since = max(since, self._logged_at)
        if self._client is None or self._progress_at <= quiet_since:
            return
        if time.monotonic() - quiet_since < WARNING_INTERVAL_S:
            return
        # Any reply of a judge counts as progress, even one that its server has aborted.
        outages = _describe_outages(self._client)
        state = f"is retrying samples: {outages}" if outages else "is working"
        with self._lock:
            if self._is_waiting(since):
                self._logged_at = time.monotonic()
                waited_s = self._logged_at - since
                inform(logger, f"Waited {waited_s:.0f} s for {self._service}, which {state}.")

    def _is_waiting(self, since: float) -> bool:
        return self._n_calls > 0 and self._since == since


def _read_progress(client: Client) -> Progress:
    read = getattr(client, "_read_progress", None)
    try:
        return read(REASON_TIMEOUT_S) if read else Progress()
    except Exception:  # The actor is swamped or lost.
        return Progress()


def _describe_obstacle(client: Client, is_long: bool) -> str:
    """Return what keeps the service from scoring, or "" if it names nothing."""
    try:
        with suppress(InvalidInput):  # Only a model or a function with `gpus` can sleep.
            if client.is_sleeping():
                return "it is asleep until a client calls `wake`, as `reward-cluster wake` does"
        if not client.ready():
            return f"no replica is ready; {CHECK_STATUS}"
    except Exception as error:  # Ray has many types for a lost process.
        return str(error).strip().partition("\n")[0].rstrip(".") or type(error).__name__
    # Until then, a reward that fails for some samples may be scoring the others.
    return _describe_outages(client) if is_long else ""


def _describe_outages(client: Client) -> str:
    try:
        return "; ".join(request_reward_state(client, REASON_TIMEOUT_S).describe_outages())
    except Exception:  # The pending calls report what is wrong with the service.
        return ""
