"""What the start-up of one model finds: the options that it rejects, and each check's time."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Concatenate, ParamSpec, TypeVar

from cluster.engine.weights.loaded_model import LoadedModel

log = logging.getLogger(__name__)

Candidate = TypeVar("Candidate")
Arguments = ParamSpec("Arguments")


@dataclass(eq=False, slots=True)
class Startup:
    """Runs the self-checks of one model, and keeps their record.

    Attributes:
        max_tokens: The length of the longest conversation that the model will receive.
        fallbacks: A message for each faster option that is not used, with the reason.
        check_s: The total seconds of each self-check, by name.
    """

    architecture: str
    max_tokens: int
    fallbacks: list[str] = field(default_factory=list)
    check_s: dict[str, float] = field(default_factory=dict)

    @classmethod
    def of(cls, model: LoadedModel, max_tokens: int) -> Startup:
        return cls(type(model.module).__name__, max_tokens)

    def check(
        self,
        check: Callable[Concatenate[Candidate, Arguments], str | None],
        candidate: Candidate,
        /,
        *args: Arguments.args,
        **kwargs: Arguments.kwargs,
    ) -> str | None:
        """Return why `candidate` fails the self-check `check`, or None if it passes."""
        started = time.monotonic()
        try:
            return check(candidate, *args, **kwargs)
        finally:
            self.add_seconds(check.__name__.removeprefix("check_").replace("_", " "), started)

    def add_seconds(self, name: str, started: float) -> None:
        """Count the time since `started`, a reading of `time.monotonic`, towards `name`."""
        self.check_s[name] = self.check_s.get(name, 0.0) + time.monotonic() - started

    def record_fallback(self, message: str) -> None:
        """Log why an optimization is disabled, and keep the message for `reward-cluster status`."""
        self.fallbacks.append(message)
        log.warning("%s: %s", self.architecture, message)
