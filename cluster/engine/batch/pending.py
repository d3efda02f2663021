"""The scores of a call that a device may still be computing. This module does not import torch."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from cluster.errors import RewardError
from cluster.types import Score


class PendingScores(NamedTuple):
    """The result of `Engine.start_scoring`.

    Attributes:
        wait: Waits for the device. Any thread may call it. It is None if the device has finished.
        finish: Returns the scores. Only the thread that uses the engine may call it.
    """

    wait: Callable[[], None] | None
    finish: Callable[[], list[Score | RewardError]]
