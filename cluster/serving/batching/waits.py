"""Which models and rewards the calls of this process are waiting for."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import contextmanager

MODEL = ""
Stage = tuple[str, str]
"""An application, and the name of one of its rewards or `MODEL`."""


class Waits:
    """Counts the requests in flight by stage. Use it from one event loop.

    Attributes:
        result_at: The `time.monotonic` value of the last result, by application and deployment.
    """

    def __init__(self) -> None:
        self._counts: Counter[Stage] = Counter()
        self.result_at: dict[tuple[str, str], float] = {}

    @contextmanager
    def track(self, stages: Collection[Stage]) -> Iterator[None]:
        """Count a request as waiting for `stages` within the block."""
        self._counts.update(stages)
        try:
            yield
        finally:
            self._counts.subtract(stages)

    def note_result(self, app: str, deployment: str) -> None:
        """Record that a deployment has just returned a reward."""
        self.result_at[app, deployment] = time.monotonic()

    def list_stages(self) -> set[Stage]:
        """Return the stages that a request is waiting for."""
        return set(+self._counts)


waits = Waits()
"""Shared by all clients in a client actor or an Ingress."""
