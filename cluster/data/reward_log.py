"""Warns in the trainer's log about substituted rewards, constant functions and unsuitable settings.

The counts are those of the process, because several hooks are created anew for each call.
"""

from __future__ import annotations

import logging
import re
from collections import Counter, defaultdict
from collections.abc import Iterable
from functools import cache

from cluster.errors import RewardError, TooLong, escape_controls
from cluster.forks import ForkSafeLock
from cluster.types import Component, Score

logger = logging.getLogger(__name__)

CONSTANT_SAMPLES = 256
"""A function that gives one value to its first samples, this many, gets a warning."""
MAX_CAUSES = 16
"""Further wordings of an error code count as one cause. A function may word each one anew."""
_FROM_FIRST_QUOTE = re.compile(r"(?<!reward) ['\"].*", re.DOTALL)


class RewardLog:
    """Logs the 1st, 10th, 100th, ... use of a substitute for each cause. It is thread-safe.

    Args:
        shows_messages: Whether to log an error's message, which may quote the sample.
    """

    def __init__(self, shows_messages: bool = True) -> None:
        self._shows_messages = shows_messages
        self._uses: dict[tuple[str, str], Counter[str]] = defaultdict(Counter)
        self._first_values: dict[tuple[str, str], list[float]] = defaultdict(list)
        self._warnings: set[str] = set()
        self._lock = ForkSafeLock()

    def record_components(self, results: Iterable[Score | RewardError]) -> None:
        """Count the service's uses of `if_failed`, and watch its functions' first values."""
        for result in results:
            self.record_warnings([result])
            for name, one in result.components.items():
                if one.value is None and one.substitute is not None:
                    setting = f"`if_failed: {one.substitute:g}` of the reward {name!r}"
                    self.record_substitute(setting, one)
                elif one.value is not None and one.source.startswith("call "):
                    self._record_value(name, one.source, one.value)

    def record_warnings(self, results: Iterable[Score | RewardError]) -> None:
        """Log the warnings of components that have not been logged yet."""
        for result in results:
            for one in result.components.values():
                if one.warning:
                    self._warn_once(one.warning)

    def record_substitute(self, setting: str, failure: RewardError | Component) -> None:
        """Count a sample that got the value of `setting` because of `failure`."""
        code = failure.code
        message = failure.message
        if not self._shows_messages:
            message = "/v1/score returns the whole error for such a sample"
        cause = re.sub(r"\d+", "", _FROM_FIRST_QUOTE.sub("", message))[:200]
        with self._lock:
            uses = self._uses[setting, code]
            if cause not in uses and len(uses) >= MAX_CAUSES:
                cause = ""
            uses[cause] = n = uses[cause] + 1
        if code == TooLong.code and failure.kind != "body_too_large":
            message += (
                ". A model's limit includes the reasoning, unless `engine.answer_only` is set"
            )
        if n == 1:
            logger.warning("A sample got the substitute %s. Cause (%s): %s", setting, code, message)
        elif str(n).rstrip("0") == "1":
            logger.warning(
                "%d samples in this process have got the substitute %s. Cause of the last (%s): %s",
                *(n, setting, code, message),
            )

    def _warn_once(self, warning: str) -> None:
        with self._lock:
            is_new = warning not in self._warnings
            self._warnings.add(warning)
        if is_new:
            logger.warning("%s", escape_controls(warning))

    def _record_value(self, name: str, source: str, value: float) -> None:
        with self._lock:
            if len(values := self._first_values[name, source]) == CONSTANT_SAMPLES:
                return
            values.append(value)
            if len(values) < CONSTANT_SAMPLES or len(set(values)) > 1:
                return
        logger.warning(
            "The reward %r (%s) has given %g to each of its first %d samples. If it compares "
            "responses, set `group: true`. If it needs the trainer's variables or another form of "
            "the text, leave it in the trainer.",
            *(name, source, value, CONSTANT_SAMPLES),
        )


@cache
def get_reward_log() -> RewardLog:
    """Return this process's log."""
    return RewardLog()
