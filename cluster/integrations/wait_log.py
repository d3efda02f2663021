"""Tells a trainer's log that its hook is waiting for the service, why, and when the wait ends.

The wait is measured in the trainer's process, so it covers every transport and every cause.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress

from cluster.errors import InvalidInput, RewardError
from cluster.serving.client.contract import Client
from cluster.serving.reward_state import request_reward_state
from cluster.types import Score

logger = logging.getLogger(__name__)

FIRST_WARNING_S = 20.0
WARNING_INTERVAL_S = 60.0
REASON_TIMEOUT_S = 5.0
POLL_INTERVAL_S = 1.0


class WaitLog:
    """Warns while calls are pending and none returns: once for all of them, not for each."""

    def __init__(self) -> None:
        self._service = "the reward service"
        self._client: Client | None = None
        self._lock = threading.Lock()
        self._n_calls = self._n_warnings = 0
        self._since = 0.0
        self._has_warned = False
        self._reason = ""
        self._watcher: threading.Thread | None = None
        self._probe: threading.Thread | None = None

    def set_service(self, where: str, client: Client) -> None:
        """Set the service's place in messages, and the client that asks it for the reason."""
        self._service = f"the reward service {where}"
        self._client = client

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count a call as pending within the block."""
        with self._lock:
            if not self._n_calls:
                self._since = time.monotonic()
                self._n_warnings = 0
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
            now = time.monotonic()
            if self._has_warned:
                logger.warning(
                    "Rewards arrive again from %s, after %.0f s.", self._service, now - self._since
                )
            self._since = now
            self._n_warnings = 0
            self._has_warned = False

    def _watch(self) -> None:
        while True:
            time.sleep(POLL_INTERVAL_S)
            reason = self._find_reason() if self._is_due() else ""
            with self._lock:
                if not self._n_calls:
                    self._watcher = None
                    return
                if reason and self._is_due():
                    self._n_warnings = self._n_warnings + 1
                    self._has_warned = True
                    logger.warning(
                        "Waiting for %s, which has returned no reward for %.0f s: %s.",
                        *(self._service, time.monotonic() - self._since, reason),
                    )

    def _is_due(self) -> bool:
        due_s = FIRST_WARNING_S + self._n_warnings * WARNING_INTERVAL_S
        return self._n_calls > 0 and time.monotonic() - self._since >= due_s

    def _find_reason(self) -> str:
        """Ask the service in another thread, because the question can hang like the calls."""
        client = self._client
        if client is None:
            return "the hook is still connecting; check `reward-cluster status`"

        def ask() -> None:
            self._reason = _describe_state(client)

        if self._probe is None or not self._probe.is_alive():
            self._reason = "it does not respond; check `reward-cluster status`"
            self._probe = threading.Thread(target=ask, name="wait-log-probe", daemon=True)
            self._probe.start()
        self._probe.join(REASON_TIMEOUT_S)
        return self._reason


def _describe_state(client: Client) -> str:
    try:
        with suppress(InvalidInput):  # A service without a model cannot sleep.
            if client.is_sleeping():
                return "it is asleep until a client calls `wake`, as `reward-cluster wake` does"
        if client.ready():
            with suppress(RewardError):  # An earlier release does not report outages.
                outages = request_reward_state(client, REASON_TIMEOUT_S).describe_outages()
                if outages:
                    return "; ".join(outages)
            return "it is running, so the samples are probably queued; see `reward-cluster status`"
    except Exception as error:  # Ray has many types for a lost process.
        return str(error).strip().partition("\n")[0].rstrip(".") or type(error).__name__
    return "no replica is ready; check `reward-cluster status`"
