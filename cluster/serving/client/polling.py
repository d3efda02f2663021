"""The client's side of a scoring request that outlasts its HTTP connection. Does no I/O.

With `WAIT_HEADER`, a request that is unfinished after that time gets 202 and a token, and the
service continues it. The client then polls: it sends the token in `POLL_HEADER`, with an empty list
of conversations. A service that does not know the token, whatever its release, scores that list.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from cluster.serving.progress import Progress, StallTimer

WAIT_HEADER, POLL_HEADER = "X-Reward-Wait-S", "X-Reward-Poll"
POLL_BODY = b'{"conversations":[]}'
MAX_LOSSES = 3
"""A request that was lost this often is sent without polling. A load balancer may be spreading the
polls over separate services."""


class Polling:
    """The polls for one request.

    Args:
        patience_s: The seconds without progress after which the request is cancelled.
        follows_service: Whether the service's `http.deadline_s` applies instead, if it is shorter.
        clock: The source of `time.monotonic` values.

    Attributes:
        token: Identifies the request while the service continues it, and is otherwise "".
        is_cancelling: Whether the service has stalled, so that the next poll cancels the request.
    """

    def __init__(
        self, patience_s: float, follows_service: bool, clock: Callable[[], float]
    ) -> None:
        self._follows_service, self._clock = follows_service, clock
        self._n_losses = 0
        self.timer = StallTimer(patience_s, clock)
        self.token = ""
        self.is_cancelling = False

    def start(self) -> None:
        """Note that the request is sent with its conversations, which starts `http.deadline_s`."""
        if self._follows_service:
            self.timer = StallTimer(self.timer.patience_s, self._clock)

    def build_headers(self) -> dict[str, str]:
        """Return the headers for the request or its next poll."""
        if self.timer.patience_s <= 0 or self._n_losses >= MAX_LOSSES:
            return {}
        wait_s = 0.0 if self.is_cancelling else self.timer.interval_s
        return {WAIT_HEADER: f"{wait_s:.3f}"} | ({POLL_HEADER: self.token} if self.token else {})

    def accept(self, body: Mapping[str, Any]) -> None:
        """Take in the body of a 202 response, after `timer` has been updated with it."""
        self.token = body["poll"]
        if self._follows_service and isinstance(limit := body.get("patience_s"), int | float):
            self.timer.patience_s = min(self.timer.patience_s, limit)
        self.is_cancelling = self.timer.left_s <= 0

    def lose(self) -> None:
        """Note that the service no longer has the request, which must be sent again."""
        self.token, self._n_losses = "", self._n_losses + 1


def parse_progress(body: Mapping[str, Any], now: float) -> Progress | None:
    """Return the progress that a 202 or 429 response reports, if any."""
    cause, idle_s = body.get("cause"), body.get("idle_s")
    if not isinstance(cause, str):
        return None
    return (
        Progress(now - idle_s, cause) if isinstance(idle_s, int | float) else Progress(cause=cause)
    )
