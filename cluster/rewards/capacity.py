"""Adaptive concurrency: finds how many requests a judge's or an async function's backend can take.

As in TCP's congestion control, successes raise the limit and overload lowers it. A failure alone is
no evidence of overload, because some backends reject a share of any load and some samples hang
under any load. The limit always grows back, in the phases of `Growth`. Above the initial limit, it
stays under the ceiling up to which throughput grows (`throughput.py`).
"""

from __future__ import annotations

import bisect
import math
import statistics
import time
from collections import deque
from enum import Enum, auto
from typing import NamedTuple

from cluster.rewards.backlog import Backlog
from cluster.rewards.throughput import ThroughputSearch

MIN_LIMIT = 2
LONG_RUN = 6
"""The number of requests, sent one after another, whose rejection shows overload."""
SHORT_RUN = 3
"""The same for timeouts, and for rejections soon after `CALM_REQUESTS` that met none."""
CALM_REQUESTS = 32
MIN_EVIDENCE = 16
"""Timeouts among fewer requests than this, and than the limit, say nothing about capacity."""
REJECTION_FACTOR = 0.5
QUICK_SHARE = 0.4
"""A reply within this share of the timeout would also be in time under twice the load."""
CAUTIOUS_GROWTH = 0.125
"""The growth in each round of slow replies, which may be slow under any load."""
ACCELERATION = 0.5
"""Above the limit that was last rejected, each round adds this share of the excess."""
RECOVERY_S = 60.0
"""The time in which the limit returns to one that was rejected, as limits are per minute."""
STALL_S = 1.0
"""A limit that rejections have lowered grows by one whenever no request could be sent this long."""
SLOW_SHARE = 0.7
"""A reply beyond this share of the timeout suggests a queue, if others time out."""
MIN_FINISHED_SHARE = 0.75
"""A backend that finishes less of its load within the timeout is overloaded."""
DRAIN_FACTOR = 0.25
"""The share of its target that an overloaded backend gets while it finishes abandoned requests."""
NEAR_TIMEOUT_FACTOR = 1.25
"""Above this multiple of the limit that an overload suggested, slow replies may soon time out."""
QUEUE_FACTOR = 1.1
"""A reply that takes this much longer than those under the lowest load may have been queued."""
N_REPLY_TIMES = 16
"""The number of replies from which a usual reply time is estimated."""
N_REMEMBERED_FAILURES = 64


class Growth(Enum):
    """The phases in which the limit grows. A *round* is as many replies as the limit."""

    START = auto()
    """There has been no overload. The quicker the replies, the sooner it reaches the ceiling."""
    RECOVERY = auto()
    """Doubles in each round, because the backend is known to take more."""
    APPROACH = auto()
    """Returns to a rejected limit within `RECOVERY_S`."""
    EXPLORATION = auto()
    """Passes the limit of the last overload, faster and faster while replies show no queue."""
    CAUTION = auto()
    """Adds at most one in each round, because twice the load might time out."""


class Ticket(NamedTuple):
    """The state in which a request was sent."""

    number: int
    sent_at: float
    n_in_flight: int
    n_successes: int
    limit: int = 0


class Capacity:
    """The limit on the requests in flight to one backend. Use it from one thread.

    Args:
        initial: The first limit.
        maximum: The highest limit.
        timeout_s: The time within which a request should be answered.

    Attributes:
        at_maximum: The waiting of samples while the limit is at its maximum.
        below_maximum: Their waiting while the backend keeps the limit lower.
    """

    def __init__(self, initial: int, maximum: int, timeout_s: float) -> None:
        self.maximum = maximum
        self.at_maximum = Backlog()
        self.below_maximum = Backlog()
        self._timeout_s = timeout_s
        self._minimum = min(MIN_LIMIT, maximum)
        self._initial = initial
        self._limit = float(initial)
        self._known_good = 0.0
        """The limit that the last overload suggested, or 0 if there has been none."""
        self._rejected_limit = 0.0
        self._n_sent = 0
        self._n_successes = 0
        self._last_succeeded = -1
        self._recent_s: deque[float] = deque(maxlen=N_REPLY_TIMES)
        self._first_after_shrink = 0
        self._has_succeeded_since = True
        self._n_timeouts_at_minimum = 0
        self._last_rejected = 0
        self._calm_until = -math.inf
        self._is_lowered_by_rejections = False
        self._stalled_since = -math.inf
        self._failed: deque[int] = deque(maxlen=N_REMEMBERED_FAILURES)
        self._search = ThroughputSearch(initial, maximum)
        self._unloaded_s: list[float] = []
        """The times of the first replies since the limit fell, in ascending order."""

    @property
    def limit(self) -> int:
        """The number of requests that may be in flight."""
        return int(self._limit)

    def note_sent(self, n_in_flight: int) -> Ticket:
        """Record a request, which is one of `n_in_flight`."""
        self._n_sent += 1
        self._stalled_since = time.monotonic()
        return Ticket(
            self._n_sent - 1, time.monotonic(), n_in_flight, self._n_successes, self.limit
        )

    def note_waiting(self) -> None:
        """Record that the limit holds samples back, so that slow requests cannot block them."""
        now = time.monotonic()
        if self._is_lowered_by_rejections and now >= self._stalled_since + STALL_S:
            self._set_limit(self._limit + 1)
            self._stalled_since = now

    def note_success(self, ticket: Ticket, has_waiting: bool) -> None:
        """Record a reply. The limit grows only while it holds samples back."""
        seconds = time.monotonic() - ticket.sent_at
        self._n_successes += 1
        self._n_timeouts_at_minimum = 0
        self._recent_s.append(seconds)
        self._last_succeeded = max(self._last_succeeded, ticket.number)
        backlog = self.at_maximum if self.limit == self.maximum else self.below_maximum
        for each in [backlog] if has_waiting else [self.at_maximum, self.below_maximum]:
            each.note_work(seconds, self.limit, has_waiting)
        if self._precedes_shrink(ticket):
            return
        self._has_succeeded_since = True
        if len(self._unloaded_s) < N_REPLY_TIMES:
            bisect.insort(self._unloaded_s, seconds)
        if has_waiting or ticket.n_in_flight >= ticket.limit:
            self._measure(ticket, has_succeeded=True)
        if has_waiting:
            self._set_limit(self._limit + self._compute_step(seconds))

    def note_rejection(self, ticket: Ticket) -> None:
        """Record that the backend refused a request as busy.

        The limit falls once until the next success, because a limit per minute rejects any load
        for a while.
        """
        if ticket.number > self._last_rejected + CALM_REQUESTS:
            self._calm_until = ticket.number
        self._last_rejected = max(self._last_rejected, ticket.number)
        if self._precedes_shrink(ticket):
            return
        is_late = self._is_late(ticket)
        if is_late:
            self._measure(ticket, has_succeeded=False)
        was_calm = ticket.number < self._calm_until + 2 * CALM_REQUESTS
        length = SHORT_RUN if was_calm else LONG_RUN
        if not self._ends_run(ticket, length):
            return
        if is_late and ticket.limit > self._initial:  # The queue has outgrown a proxy's limit.
            self._search.retreat(ticket.limit)
            self._shrink(DRAIN_FACTOR * self._initial)
            self._known_good = self._rejected_limit = self._search.ceiling
        elif self._has_succeeded_since:
            self._rejected_limit = self._limit
            self._shrink(REJECTION_FACTOR * self._limit)
            self._known_good = self._limit
            self._is_lowered_by_rejections = True
        elif self._is_lowered_by_rejections:  # Take back what waiting has added.
            self._set_limit(self._known_good)

    def note_timeout(self, ticket: Ticket) -> bool:
        """Record a timeout, and return whether a load above the new limit may have caused it."""
        if self._precedes_shrink(ticket):
            return True
        if self.limit == self._minimum < self._initial:
            self._n_timeouts_at_minimum += 1
            if self._n_timeouts_at_minimum >= self._initial:
                self._start_over()
                return True
        seconds = max(self._timeout_s, time.monotonic() - ticket.sent_at)
        n_finished = (self._n_successes - ticket.n_successes) * self._timeout_s / seconds
        # The responses to one prompt may all hang, but a queue also slows the others, and
        # lets no later request pass.
        is_slow = bool(self._recent_s) and self._recent_s[-1] > SLOW_SHARE * self._timeout_s
        is_queued = self._ends_run(ticket, SHORT_RUN) and self._last_succeeded < ticket.number
        is_overloaded = (
            is_queued and is_slow
        ) or n_finished < MIN_FINISHED_SHARE * ticket.n_in_flight
        if not is_overloaded or ticket.n_in_flight < min(MIN_EVIDENCE, self.limit):
            return False
        # With half of what the backend finishes within the timeout, a reply takes half of it.
        target = n_finished / 2 if n_finished else ticket.n_in_flight / 2
        if max(self._minimum, target) >= min(self.limit, ticket.n_in_flight):
            return False
        if n_finished or self._has_succeeded_since:
            self._known_good = self._rejected_limit = target
        self._search.retreat(ticket.limit)
        self._shrink(DRAIN_FACTOR * target)
        return True

    def undo_growth(self) -> None:
        """Return to the first limit, if the present one is higher."""
        if self._limit > self._initial:
            self._shrink(self._initial)
            self._known_good = self._rejected_limit = self._limit

    def _select_growth(self, seconds: float) -> Growth:
        if self._limit < self._known_good:
            return Growth.RECOVERY
        if self._limit < self._rejected_limit:
            return Growth.APPROACH
        shows_no_queue = self._limit < self._initial and self._is_as_quick_as_unloaded()
        if seconds > QUICK_SHARE * self._timeout_s and not shows_no_queue:
            return Growth.CAUTION
        return Growth.EXPLORATION if self._known_good else Growth.START

    def _compute_step(self, seconds: float) -> float:
        """Return the growth for a reply that took `seconds`."""
        match self._select_growth(seconds):
            case Growth.START:
                return QUICK_SHARE * self._timeout_s / seconds if seconds else math.inf
            case Growth.RECOVERY:
                per_round = self._limit
            case Growth.APPROACH:
                per_round = min(self._limit, max(1, self._known_good * seconds / RECOVERY_S))
            case Growth.EXPLORATION:
                per_round = 1 + ACCELERATION * (self._limit - self._rejected_limit)
            case Growth.CAUTION:
                per_round = (
                    CAUTIOUS_GROWTH if self._limit > NEAR_TIMEOUT_FACTOR * self._known_good else 1
                )
        return per_round / self._limit

    def _is_as_quick_as_unloaded(self) -> bool:
        if len(self._unloaded_s) < N_REPLY_TIMES / 2:
            return False
        seconds = min(self._recent_s[-1], self._recent_s[-2])  # A queue would delay both.
        # The lower quartile, because some of those replies waited behind abandoned requests.
        return seconds <= QUEUE_FACTOR * self._unloaded_s[len(self._unloaded_s) // 4]

    def _is_late(self, ticket: Ticket) -> bool:
        """Return whether a failed request took longer than a usual reply."""
        seconds = time.monotonic() - ticket.sent_at
        return bool(self._recent_s) and seconds > statistics.fmean(self._recent_s)

    def _measure(self, ticket: Ticket, has_succeeded: bool) -> None:
        self._search.note_request(ticket.sent_at, ticket.limit, has_succeeded)
        self._set_limit(self._limit)

    def _set_limit(self, limit: float) -> None:
        self._limit = min(self._search.ceiling, max(self._minimum, limit))

    def _ends_run(self, ticket: Ticket, length: int) -> bool:
        """Record a failure, and return whether it completes a run. They arrive in any order."""
        self._failed.append(ticket.number)
        failed = set(self._failed)
        starts = range(ticket.number - length + 1, ticket.number + 1)
        return any(failed.issuperset(range(start, start + length)) for start in starts)

    def _precedes_shrink(self, ticket: Ticket) -> bool:
        return ticket.number < self._first_after_shrink

    def _start_over(self) -> None:
        """Return to the first limit, because a function may wait until it has a full batch."""
        self._shrink(self._initial)
        self._known_good = self._rejected_limit = 0.0
        self._n_timeouts_at_minimum = 0

    def _shrink(self, limit: float) -> None:
        self._set_limit(limit)
        self._unloaded_s.clear()
        self._first_after_shrink = self._n_sent
        self._has_succeeded_since = False
        self._is_lowered_by_rejections = False
