"""Takes one request through its client's upload window. Does no I/O."""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from cluster.serving.client.http.upload_window import Failure, Rank, Stage, Upload, UploadWindow
from cluster.serving.progress import StallTimer

TOKEN_WAIT_S = 0.001
"""The wait with which a request asks for its token at once. A wait of 0 means a cancellation."""
PROMPT_S = 2.0
"""A token that is lost within this time has not reached the service that gave it."""
SLOW_UPLOAD_S = 20.0
"""If an upload fails after this time, the link may be the cause."""
MIN_BYTES_PER_S = 32 * 2**10
"""A request's timeout allows for an upload at this rate."""
MAX_UPLOAD_GRACE_S = 30.0
"""With this much extra time, the default `http.body_timeout_s` ends an upload first."""
CHECK_INTERVAL_S = 1.0


class Pacing:
    """The place of a request in the window, through all its attempts.

    Attributes:
        asks_for_token: Whether the current attempt asks for its token at once.
    """

    def __init__(self, window: UploadWindow, priority: int) -> None:
        self.asks_for_token = False
        self._window = window
        self._rank = Rank(priority)
        self._upload: Upload | None = None
        self._overdue_at = math.inf
        self._polls = False
        self._started_at = math.inf
        self._token_at = -math.inf

    @property
    def has_entered(self) -> bool:
        return self._upload is not None

    @property
    def stage(self) -> Stage:
        return self._upload.stage if self._upload else Stage.OUTSIDE

    @property
    def leaves_when_sent(self) -> bool:
        return self.stage is Stage.SENDING and not self.asks_for_token

    @property
    def is_slow(self) -> bool:
        """Whether the current attempt should long have had a response, if its body had arrived."""
        is_unanswered = self._polls and self.stage in (Stage.UNPACED, Stage.SENDING)
        return is_unanswered and time.monotonic() - self._started_at >= SLOW_UPLOAD_S

    @property
    def upload_grace_s(self) -> float:
        """The time that the body adds to the timeout of its request."""
        if self._upload is None or self.stage is Stage.ACCEPTED or self.stage is Stage.OUTSIDE:
            return 0.0
        return min(self._upload.n_bytes / MIN_BYTES_PER_S, MAX_UPLOAD_GRACE_S)

    def enter(
        self, n_bytes: int, left_s: float, needs_token: bool, wake: Callable[[], object]
    ) -> None:
        self._upload = Upload(n_bytes, self._rank, wake)
        self._overdue_at = time.monotonic() + left_s / 2
        self._window.enter(self._upload, needs_token)

    def refresh(self, timer: StallTimer) -> Failure:
        """Check again for room, and return the window's latest failure."""
        is_overdue = time.monotonic() >= self._overdue_at or timer.left_s < timer.patience_s / 2
        if self._upload:
            self._window.refresh(self._upload, is_overdue)
        return self._window.failure

    def compute_wait_s(self) -> float:
        until_overdue_s = self._overdue_at - time.monotonic()
        return until_overdue_s if 0 < until_overdue_s < CHECK_INTERVAL_S else CHECK_INTERVAL_S

    def start(self, polls: bool, needs_token: bool) -> None:
        """Begin an attempt."""
        self._started_at = time.monotonic()
        self._polls = polls and self._window.uses_tokens
        self.asks_for_token = self._polls and (needs_token or self.stage is Stage.SENDING)

    def note_sent(self) -> None:
        if self._upload and self.leaves_when_sent:
            self._window.accept(self._upload, is_confirmed=False)

    def note_token(self) -> None:
        self._window.note_token()
        self._token_at = time.monotonic()
        if self._upload:
            self._window.accept(self._upload)

    def note_failed_poll(self) -> None:
        """Note a failure, after which the loss of the token is no sign of a balancer."""
        self._token_at = -math.inf

    def note_lost_token(self) -> None:
        if self.asks_for_token and time.monotonic() - self._token_at < PROMPT_S:
            self._window.note_failing_polls()
        self.leave()

    def note_results(self, has_scores: bool) -> None:
        # Scoring outlasts `TOKEN_WAIT_S`, so the service is from before 0.4.0, or a gateway has
        # removed the headers.
        if self.asks_for_token and has_scores and not self._window.has_seen_token:
            self._window.suspend_tokens()
        if self._upload:
            self._window.accept(self._upload)
        self.leave()

    def note_rejection(self, reason: str) -> None:
        if self._upload:
            self._window.reject(self._upload, reason)

    def note_failure(self, reason: str, was_slow: bool) -> None:
        if self._upload:
            self._window.fail(self._upload, reason, was_slow)
        self._upload = None

    def leave(self) -> None:
        if self._upload:
            self._window.leave(self._upload)
        self._upload = None
