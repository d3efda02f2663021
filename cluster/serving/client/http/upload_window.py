"""The upload window: flow control for the request bodies of one HTTP client. Does no I/O.

A body is in the window from the start of its upload until the service accepts it. To learn that
early, the request asks for its poll token at once. The window has two limits:

- Its *size* follows the link, so that concurrent uploads end well within the service's time limit.
- After a 429, its *room* is the bytes that the service held for this client. A further body then
  waits for an earlier request to end, instead of being uploaded and rejected again.

Invariant: a body never waits for one of a lower rank, and any body is sent if there is no other.
"""

from __future__ import annotations

import bisect
import itertools
import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

MIN_BODY_BYTES = 16 * 2**10
"""A smaller body bypasses the window."""
UNPACED_BYTES = 2 * 2**20
"""The bytes that a client may send beside the window, which saves a poll for each request."""
FIRST_SIZE = 4 * 2**20
MAX_SIZE = 16 * 2**20
TARGET_UPLOAD_S = 2.0
"""The size grows to what the link carries in this time."""
MAX_UPLOAD_S = 10.0
"""Only a longer upload shrinks it, because a busy service also delays its tokens."""
TRIAL_BYTES_PER_S = 128 * 2**10
"""The traffic with which a client finds out whether others have left it more room."""
FIRST_TRIAL_S = 2.0
TRIAL_BACKOFF = 3
"""The first trials come sooner: after this multiple of the time that the service has been full."""
NO_TOKENS_S = 600.0
"""How long a client does without early tokens, once they have proved useless."""

_polls_fail_until: dict[str, float] = {}
"""The same time for each URL at which polls fail. Clients share it, because finding out is slow."""
_polled_urls: set[str] = set()
"""The URLs that have given a token to any client of this process."""


class Stage(Enum):
    WAITING = auto()
    UNPACED = auto()
    SENDING = auto()
    REJECTED = auto()
    """It stays in the window until its retry, for which the service reserves room."""
    ACCEPTED = auto()
    OUTSIDE = auto()


class Rank(NamedTuple):
    """The urgency of a body. It is overdue after half of its deadline or its patience."""

    priority: int
    is_overdue: bool = False


@dataclass(eq=False, slots=True)
class Upload:
    """One request body. `wake` is called, from any thread, when it stops waiting."""

    n_bytes: int
    rank: Rank
    wake: Callable[[], object]
    stage: Stage = Stage.OUTSIDE
    number: int = 0
    started_at: float = 0.0
    n_concurrent: int = 1
    is_beyond_room: bool = False


class Failure(NamedTuple):
    at: float = -math.inf
    reason: str = ""


class UploadWindow:
    """Decides when each body is sent. It is thread-safe.

    Attributes:
        moved_at: When the service last accepted a body.
        failure: The latest failure of an upload.
        has_seen_token: Whether the service has shown that it supports polling.
    """

    def __init__(self, url: str, allows_tokens: bool = True) -> None:
        self.moved_at = -math.inf
        self.failure = Failure()
        self.has_seen_token = False
        self._url = url
        self._lock = threading.RLock()
        self._numbers = itertools.count()
        self._queue: list[Upload] = []
        self._uploads: dict[Stage, set[Upload]] = {stage: set() for stage in Stage}
        self._size: float = FIRST_SIZE
        self._room = math.inf
        self._rejected_at = -math.inf
        self._full_since = math.inf
        self._no_tokens_until = -math.inf if allows_tokens else math.inf

    @property
    def uses_tokens(self) -> bool:
        """Whether requests should ask for their tokens at once."""
        polls_fail_until = _polls_fail_until.get(self._url, -math.inf)
        return time.monotonic() >= max(self._no_tokens_until, polls_fail_until)

    def note_token(self) -> None:
        """Note that the service has given a token."""
        self.has_seen_token = True
        _polled_urls.add(self._url)

    def note_gateway_limit(self) -> None:
        """Note a gateway's 429, which the polls of any client may have caused."""
        if self._url in _polled_urls:
            self.note_failing_polls()

    def note_failing_polls(self) -> None:
        """Note that polls reach separate services, or exceed a gateway's rate limit."""
        _polls_fail_until[self._url] = time.monotonic() + NO_TOKENS_S

    def suspend_tokens(self) -> None:
        """Note that the service gives no tokens."""
        self._no_tokens_until = time.monotonic() + NO_TOKENS_S

    def enter(self, upload: Upload, needs_token: bool) -> None:
        """Queue a new body. It may be sent once its stage is not `WAITING`."""
        if upload.n_bytes < MIN_BODY_BYTES:
            return
        with self._lock:
            if not any(self._uploads.values()):
                self._room = math.inf
                self._full_since = math.inf
            upload.number = next(self._numbers)
            n_unpaced = sum(each.n_bytes for each in self._uploads[Stage.UNPACED])
            is_light = n_unpaced + upload.n_bytes <= min(UNPACED_BYTES, self._size)
            is_unpaced = is_light and self._room == math.inf and not needs_token
            self._move(upload, Stage.UNPACED if is_unpaced else Stage.WAITING)
            self._admit_waiting()

    def refresh(self, upload: Upload, is_overdue: bool) -> None:
        """Check again whether a waiting or rejected body may be sent. It keeps its place."""
        with self._lock:
            if upload.stage in (Stage.WAITING, Stage.REJECTED):
                upload.rank = upload.rank._replace(is_overdue=is_overdue)
                self._move(upload, Stage.WAITING)
                self._admit_waiting()

    def accept(self, upload: Upload, is_confirmed: bool = True) -> None:
        """Note that the service has the body. Without a token, it is only known to be sent."""
        with self._lock:
            if upload.stage not in (Stage.UNPACED, Stage.SENDING):
                return
            if is_confirmed:
                self.moved_at = time.monotonic()
            if is_confirmed and upload.stage is Stage.SENDING:
                self._resize(upload)
                self._widen_room(upload)
            self._move(upload, Stage.ACCEPTED)
            self._admit_waiting()

    def reject(self, upload: Upload, reason: str) -> None:
        """Note that the service is full. Call `refresh` before the retry."""
        with self._lock:
            if upload.stage is Stage.OUTSIDE:
                return
            self._move(upload, Stage.REJECTED)
            self._room = sum(each.n_bytes for each in self._uploads[Stage.ACCEPTED])
            self._rejected_at = time.monotonic()
            self._full_since = min(self._full_since, self._rejected_at)
            self.failure = Failure(self._rejected_at, reason)

    def fail(self, upload: Upload, reason: str, was_slow: bool) -> None:
        """Remove a body that has not arrived. After a slow one, the next is sent alone."""
        with self._lock:
            if upload.stage is Stage.OUTSIDE:
                return
            self.failure = Failure(time.monotonic(), reason)
            if was_slow:
                self._size = 0
            self.leave(upload)

    def leave(self, upload: Upload) -> None:
        """Remove a body, whatever its stage."""
        with self._lock:
            self._move(upload, Stage.OUTSIDE)
            self._admit_waiting()

    def _resize(self, upload: Upload) -> None:
        seconds = max(time.monotonic() - upload.started_at, 1e-6)
        # Concurrent connections get equal shares of a link.
        n_shares = min(upload.n_concurrent, len(self._uploads[Stage.SENDING]))
        bytes_per_s = n_shares * upload.n_bytes / seconds
        size = min(bytes_per_s * TARGET_UPLOAD_S, MAX_SIZE)
        # Growth is gradual, because a service that fills up rejects all that is in the window.
        size = min(size, self._size + upload.n_bytes / 2)
        self._size = size if seconds > MAX_UPLOAD_S else max(size, self._size)

    def _widen_room(self, upload: Upload) -> None:
        if self._room == math.inf:
            return
        n_accepted = sum(each.n_bytes for each in self._uploads[Stage.ACCEPTED])
        if upload.is_beyond_room:
            self._room += upload.n_bytes
            self._full_since = math.inf
        self._room = max(self._room, n_accepted + upload.n_bytes)

    def _admit_waiting(self) -> None:
        while self._queue and self._may_send(self._queue[0]):
            upload = self._queue[0]
            upload.is_beyond_room = not self._fits_room(upload)
            self._move(upload, Stage.SENDING)
            upload.started_at = time.monotonic()
            upload.n_concurrent = len(self._uploads[Stage.SENDING])
            upload.wake()

    def _may_send(self, upload: Upload) -> bool:
        n_in_window = self._count_bytes(upload.rank, Stage.SENDING, Stage.REJECTED)
        if n_in_window:
            return n_in_window + upload.n_bytes <= self._size and self._fits_room(upload)
        if self._fits_room(upload) or not self._count_bytes(upload.rank, Stage.ACCEPTED):
            return True
        full_s = self._rejected_at - self._full_since
        backoff_s = max(FIRST_TRIAL_S, TRIAL_BACKOFF * full_s)
        wait_s = min(backoff_s, upload.n_bytes / TRIAL_BYTES_PER_S)
        return time.monotonic() >= self._rejected_at + wait_s

    def _fits_room(self, upload: Upload) -> bool:
        if self._room == math.inf:
            return True
        n_taken = self._count_bytes(upload.rank, Stage.SENDING, Stage.REJECTED, Stage.ACCEPTED)
        return n_taken + upload.n_bytes <= self._room

    def _count_bytes(self, min_rank: Rank, *stages: Stage) -> int:
        uploads = (each for stage in stages for each in self._uploads[stage])
        return sum(each.n_bytes for each in uploads if each.rank >= min_rank)

    def _move(self, upload: Upload, stage: Stage) -> None:
        if upload.stage is Stage.WAITING:
            self._queue.remove(upload)
        self._uploads[upload.stage].discard(upload)
        upload.stage = stage
        if stage is not Stage.OUTSIDE:
            self._uploads[stage].add(upload)
        if stage is Stage.WAITING:
            bisect.insort(self._queue, upload, key=_get_place)


def _get_place(upload: Upload) -> tuple[int, bool, int]:
    return -upload.rank.priority, not upload.rank.is_overdue, upload.number
