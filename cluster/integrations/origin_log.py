"""Tells a trainer's log which service and rewards its hook uses, and when they change.

It reads only the scores, so it adds no request to a call.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Iterable

from cluster.errors import RewardError, escape_controls
from cluster.forks import ForkSafeLock
from cluster.types import Score

logger = logging.getLogger(__name__)

MAX_WARNINGS = 3
"""For each subject, because a trainer may update the reward model's weights in every step."""


class OriginLog:
    """Remembers what has produced the rewards of one hook.

    Attributes:
        service: Where the service is, such as `at http://host:8000`.
    """

    def __init__(self) -> None:
        self.service = ""
        self._lock = ForkSafeLock()
        self._origins: dict[str, str] = {}
        self._n_warnings: dict[str, int] = {}

    def record(self, results: Iterable[Score | RewardError]) -> None:
        """Log the first origin, and warn about a later one that differs."""
        kinds = {tuple(each.components): each for each in results if isinstance(each, Score)}
        origins = {key: value for each in kinds.values() for key, value in _describe(each).items()}
        with self._lock:
            if origins and not self._origins:
                self._announce(kinds.values())
            changes = []
            for subject, new in origins.items():
                old = self._origins.get(subject, new)
                if old != new:
                    self._n_warnings[subject] = self._n_warnings.get(subject, 0) + 1
                    if self._n_warnings[subject] <= MAX_WARNINGS or "revision" not in subject:
                        changes.append(f"{subject}, from {old} to {new}")
            self._origins |= origins
        if changes:
            logger.warning(
                "The rewards of the service %s have changed during this run: %s. If you did not "
                "ask for that, another job may have replaced the service; `reward-cluster run` "
                "gives each job its own.",
                *(self.service, escape_controls("; ".join(changes))),
            )

    def _announce(self, scores: Iterable[Score]) -> None:
        parts: dict[str, None] = {}
        for score in scores:
            named = [f"{name} ({each.source})" for name, each in score.components.items()]
            parts |= dict.fromkeys(named or [f"{score.model}@{score.revision}"])
        line = escape_controls(f"Using the reward service {self.service}: {', '.join(parts)}.")
        inform(logger, line)


def inform(log: logging.Logger, line: str) -> None:
    """Log at the level INFO, or print the line if the trainer's logging would drop it."""
    if log.isEnabledFor(logging.INFO) and log.hasHandlers():
        log.info("%s", line)
    else:  # Most trainers leave Python's logging at its default, which shows only warnings.
        print(line, file=sys.stderr, flush=True)


def _describe(score: Score) -> dict[str, str]:
    origins = {"the settings in `rewards` and `total`": score.plan or "none"}
    if score.model:
        origins[f"the settings of {score.model}"] = score.origin[2]
    if not score.components:
        origins["the model"] = score.model
        origins["the model's revision"] = score.revision
    for name, each in score.components.items():
        if each.value is not None:
            source, _, revision = each.source.partition("@")
            origins[f"the reward {name!r}"] = f"{source} {each.settings}".strip()
            origins[f"the revision of {name!r}"] = each.revision or revision or "none"
    return origins
