"""Decides when a failed sample may get a configured fallback reward instead of an error.

The fallback, called a substitute, is set by a client's `failed` argument or a reward's `if_failed`
setting. It is used under two conditions. The code that raised the error must have identified the
sample as the cause (`RewardError.sample_fault`), and the circuit breaker must be closed. The
breaker opens when nearly every sample fails, because the cause is then a broken backend or setting.
"""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Sequence
from typing import Any

from cluster.errors import ConfigError, RewardError, error_of
from cluster.types import Component

MAX_FAILURE_RATE = 0.9
MAX_FAILURE_RATE_VARIABLE = "REWARD_CLUSTER_MAX_FAILURE_RATE"
WINDOW_SAMPLES = 128
"""Number of recent samples over which the failure rate is measured."""
MIN_SAMPLES = 32
"""The fewest samples from which the circuit breaker may conclude that scoring is broken.

A shorter run of failures may come from the responses to a single hard prompt.
"""


class CircuitBreaker:
    """Detects that nearly all samples fail, which suggests a fault in the service or its config.

    While the breaker is open, a failed sample gets its error instead of a substitute reward.
    Samples are still scored, so the breaker closes again when they succeed. It is thread-safe, and
    a pickled copy starts without history.

    Args:
        max_failure_rate: The breaker opens above this rate, so 1 disables it. Defaults to
            `REWARD_CLUSTER_MAX_FAILURE_RATE`, or 0.9.
        setting: The name under which error messages refer to `max_failure_rate`.
    """

    def __init__(
        self, max_failure_rate: float | None = None, setting: str = MAX_FAILURE_RATE_VARIABLE
    ) -> None:
        self._max_rate = _read_max_failure_rate() if max_failure_rate is None else max_failure_rate
        self._setting = setting
        self._recent: list[bool] = []
        self._lock = threading.Lock()

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._max_rate, self._setting)

    def record(self, failures: Sequence[bool]) -> str:
        """Record the outcome of a batch and check whether the breaker is open.

        Args:
            failures: For each sample of the batch, whether it failed.

        Returns:
            The reason why this batch must not get substitutes, or "" if it may.
        """
        with self._lock:
            recent = [*self._recent, *failures][-max(WINDOW_SAMPLES, len(failures)) :]
            self._recent = recent[-WINDOW_SAMPLES:]
        n_failed = sum(recent)
        if len(recent) < MIN_SAMPLES or n_failed <= self._max_rate * len(recent):
            return ""
        return (
            f"no substitute is used because {n_failed} of the last {len(recent)} samples failed; "
            f"fix the cause, or set {self._setting} to 1 if this is expected"
        )


def _read_max_failure_rate() -> float:
    text = os.environ.get(MAX_FAILURE_RATE_VARIABLE)
    try:
        rate = float(text or MAX_FAILURE_RATE)
    except ValueError:
        rate = math.nan
    if not 0 <= rate <= 1:
        raise ConfigError(f"{MAX_FAILURE_RATE_VARIABLE} must be a number from 0 to 1, got {text!r}")
    return rate


def component_error(component: Component) -> RewardError:
    """Return the exception for a failed part of a composite reward, from its code and message."""
    return error_of(component.code, component.message, component.sample_fault)
