"""Selects the *controls* of a reward function: responses that it has scored, and should again.

If they fail now, the function has an outage. Some responses do not need its backend, as one without
code never reaches a sandbox. The response with the highest reward most likely does.

A function may use its backend only from some step on, so controls run at the failed sample's step.
"""

from __future__ import annotations

import math
import time
from collections import deque
from dataclasses import replace
from threading import Lock
from typing import Any, NamedTuple

from cluster.data.response import Response
from cluster.data.trainer_values import STEP, TRAINER_FIELD, split_trainer_values
from cluster.rewards.functions.members import GROUP_FIELD

CONTROL_WINDOW = 128
"""How many of the latest successes count as recent."""
PERIOD_S = 900.0
"""The best of the successes that leave the window is kept at least this long."""
MIN_DROP = 0.5
"""The fall of the best reward, as a share of the recent rewards' range, that suggests an outage."""


class _Success(NamedTuple):
    reward: float
    response: Response


class Controls:
    """The successes of one function. Any thread may use it."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._recent: deque[_Success] = deque()
        self._earlier: deque[_Success] = deque(maxlen=2)
        self._period_end = -math.inf

    def add(self, reward: float, response: Response) -> None:
        with self._lock:
            self._recent.append(_Success(reward, response))
            if len(self._recent) > CONTROL_WINDOW:
                self._keep_if_best(self._recent.popleft())

    def select_recent(self) -> list[Response]:
        """Return the latest success, and the best recent one if that is another."""
        with self._lock:
            if not self._recent:
                return []
            latest = self._recent[-1].response
            best = _find_best(self._recent).response
        return [latest] if best is latest else [latest, best]

    def select_earlier(self) -> Response | None:
        """Return an earlier success if it is much better than all recent ones, or else None.

        During an outage, the window fills with responses that do not need the backend. The earlier
        row may have expired, so it shows an outage only if it fails as the sample did.
        """
        with self._lock:
            if not self._earlier:
                return None
            best = _find_best(self._earlier)
            recent = [success.reward for success in self._recent]
        drop = best.reward - max(recent)
        recent_range = max(recent) - min(recent)
        return best.response if drop > MIN_DROP * recent_range else None

    def _keep_if_best(self, success: _Success) -> None:
        now = time.monotonic()
        if now >= self._period_end:
            self._earlier.append(success)
            self._period_end = now + PERIOD_S
        elif success.reward >= self._earlier[-1].reward:
            self._earlier[-1] = success


def get_step(response: Response) -> Any:
    """Return the training step of a response or a group, or None."""
    first = response.fields.get(GROUP_FIELD, [response])[0]
    _, values = split_trainer_values(first.fields)
    return values.get(STEP)


def move_to_step(control: Response, step: Any) -> Response:
    """Return a response or a group as if it were of `step`. None leaves it as it is."""
    if step is None or get_step(control) == step:
        return control
    if members := control.fields.get(GROUP_FIELD):
        moved = [move_to_step(member, step) for member in members]
        return replace(control, fields={GROUP_FIELD: moved})
    own, values = split_trainer_values(control.fields)
    return replace(control, fields={**own, TRAINER_FIELD: {**values, STEP: step}})


def _find_best(successes: deque[_Success]) -> _Success:
    return max(reversed(successes), key=lambda success: success.reward)
