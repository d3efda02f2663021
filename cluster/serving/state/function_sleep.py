"""The sleep level of the functions with `gpus`, which the `Rewards` replicas follow.

It has its own record, because a service without a model has no other. The record exists only while
the application has such a function.
"""

from __future__ import annotations

from contextlib import suppress

from cluster.errors import InvalidInput
from cluster.runtime.names import REWARDS
from cluster.serving.state.app_record import AppRecord


class FunctionSleepRecord:
    """The requested level, which is 0 while the functions are awake. All methods block."""

    def __init__(self, app: str) -> None:
        self._record = AppRecord(app, "function-sleep", int, owner=REWARDS)

    def read(self) -> int | None:
        """Return the level, or None if the application has no function on a GPU."""
        with suppress(InvalidInput):  # An update has removed the deployment.
            return self._record.get()
        return None

    def write(self, level: int) -> None:
        self._record.put(level)

    def delete(self) -> None:
        self._record.delete()
