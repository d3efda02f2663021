"""The state of a scoring call over HTTP: what to send next and when to retry. Does no I/O.

A call is split into several requests if it is too large for one. A slow request is polled. A
request is retried if it gets no response, the service applies backpressure (429, 503) or a gateway
cannot reach it. The service applies the call's deadline or patience, so the client only checks that
it responds. A request is sent again if a later one shows that the weights or the reward plan have
changed. A running service documents the protocol at `/openapi.json`.
"""

from __future__ import annotations

import copy
import logging
import math
import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from shlex import quote
from types import SimpleNamespace
from typing import Any

from cluster.data.group_ids import check_grouping
from cluster.data.transforms import add_transformed_rewards, parse_transforms, uses_groups
from cluster.errors import (
    DeadlineExceeded,
    InvalidInput,
    NotReady,
    RewardError,
    TooLong,
    TooSlow,
    Unauthorized,
)
from cluster.serving import wire
from cluster.serving.calls import CallOptions, ScoreResult, make_deadline_error
from cluster.serving.client import identity
from cluster.serving.client.http.call_state import CallState
from cluster.serving.client.http.polling import (
    MAX_POLL_GRACE_S,
    MIN_UPLOAD_BYTES_PER_S,
    NO_RESPONSE,
    POLL_BODY,
    POLL_GRACE_S,
    Polling,
    make_cancel_headers,
    parse_progress,
)
from cluster.serving.client.http.request import make_body, serialize_items
from cluster.serving.client.http.request_queue import (
    MAX_BODY_BYTES,
    Request,
    list_indices,
)
from cluster.serving.client.http.response import (
    DEFAULT_RETRY_AFTER_S,
    REWARD_PLAN_PATH,
    HttpResponse,
    list_versions,
    make_missing_path_error,
    parse_results,
)
from cluster.serving.client.http.route_table import (
    STARTING,
    STARTUP_GRACE_S,
    is_starting,
    make_unrouted_error,
)
from cluster.serving.client.http.seen_progress import get_progress, note_progress
from cluster.serving.client.http.upload_window import MIN_BODY_BYTES, Upload, UploadWindow
from cluster.serving.deadline import GRACE_S, check_deadline
from cluster.serving.progress import DEFAULT_PATIENCE_S, MAX_CHECK_INTERVAL_S, Progress, StallTimer
from cluster.serving.runtime.job_entry import raise_if_job_ended
from cluster.types import Conversation, Score

logger = logging.getLogger(__name__)

DEFAULT_URL = "http://127.0.0.1:8000"
"""The default address of `reward-cluster serve`."""
DEFAULT_TIMEOUT_S = DEFAULT_PATIENCE_S
SCORE_PATH = "/v1/score"
SLEEP_ROUTE = ("POST", "/sleep")
WAKE_ROUTE = ("POST", "/wake_up")
IS_SLEEPING_ROUTE = ("GET", "/is_sleeping")
READY_ROUTE = ("GET", "/readyz")
MODEL_ROUTE = ("GET", "/v1/model")
STATUS_ROUTE = "GET", "/v1/status"
REWARD_PLAN_ROUTE = ("GET", REWARD_PLAN_PATH)
FUNCTION_INPUTS_ROUTE = "GET", "/v1/function_inputs"
REWARD_STATE_ROUTE = "GET", "/v1/reward_state"
JSON_HEADERS = {"Content-Type": "application/json"}
TIMEOUT_MESSAGES = {
    SLEEP_ROUTE: "timed out waiting for the replicas to sleep; they continue in the background",
    WAKE_ROUTE: "timed out waiting for the replicas to wake; they continue in the background",
    REWARD_PLAN_ROUTE: "timed out waiting for the reward plan; check `reward-cluster status`",
}
"""Maps an HTTP route to the error message to use when the caller's `deadline_s` expires."""
CONNECT_TIMEOUT_S = 10.0
MIN_TIMEOUT_S = 1.0
"""The minimum timeout of an HTTP request, in seconds, however little time the caller has left."""
SMALL_BODY_BYTES = 2**20
"""The body size above which a request that got no response is split in half for the retry.

A missing response may mean that the body was too large: a server that rejects a body before reading
it can break the connection, and the client then never sees the rejection.
"""
STREAM_REQUEST_ITEMS = 128
"""The maximum conversations per request in `stream`. Smaller requests return results sooner."""
GATEWAY_STATUSES = (408, 429, 502, 503, 504)
"""The statuses with which a reverse proxy reports a temporary failure, in a body of its own."""
PROXY_ERROR_BODY = b"Internal Server Error"
"""Without `proxy_errors.py`, as under `serve run`, Serve's proxy reports a dead Ingress so."""
MAX_LOST_REQUESTS = 60
"""The retries after that error or `too_slow`. Any other server may also answer with that body."""
CHECK_INTERVAL_S = 1.0
CHUNK_BYTES = 2**17
"""A larger body is written in chunks of this size, each of which restarts its timeout."""
CANCEL_TIMEOUT_S = 1.0
_PLAIN_500_MESSAGE = (
    "it returned a plain 500, so its Ingress has died or it is not a reward service"
)


class OutOfPatience(Exception):
    """The cause of the `NotReady` with which a call stops retrying."""


class NotMergeable(Exception):
    """The merged calls cannot share one request. Sent in turn, one would wait for another."""


class OnlySinglesMerge(NotMergeable):
    """The service is from before 0.8.0, and does not know the key `calls`."""


class ScoreCall:
    """Tracks the HTTP requests, retries and results of one scoring call. Does no I/O.

    The client loops: wait until `check_window` returns 0, send `build_next_body()`, pass the
    outcome to `handle_response` or `handle_failure`, and sleep for `pause_s`. It runs the same loop
    concurrently for each result of `branch`. When `build_next_body()` has returned None in all of
    them, `collect_results()` returns every result.

    Args:
        url: The service's address, for error messages.
        conversations: The conversations to score.
        options: The call's options. Reward transforms are applied here, because the members of a
            group without ids can be in different requests.
        retry_timeout_s: The client's `patience_s`.
        max_items: The maximum number of conversations per request.
        clock: The source of `time.monotonic` values.
        on_outage: Gets the reason of each retry, except for backpressure. The call then logs none,
            and takes the address to be right.
        window: The upload window of the client.
        overlaps: Whether `branch` may start further requests.

    Raises:
        InvalidInput: A transform is invalid.
        NotMergeable: See that class. The methods that handle an outcome raise it too.
    """

    pause_s: float
    _request: Request
    _n_lost: int
    _is_waiting: bool
    _held_retry: Callable[[], None] | None
    _polling: Polling
    _timer: StallTimer
    _resend_until: float | None

    def __init__(
        self,
        url: str,
        conversations: Sequence[Conversation],
        options: CallOptions,
        retry_timeout_s: float | None,
        max_items: int | None = None,
        clock: Callable[[], float] = time.monotonic,
        on_outage: Callable[[str], None] | None = None,
        window: UploadWindow | None = None,
        overlaps: bool = False,
    ) -> None:
        parse_transforms(options.transforms or ())
        self._on_outage = on_outage
        self._url = url
        self._clock = clock
        self._window = window or UploadWindow()
        self._overlaps = overlaps and retry_timeout_s != 0
        self._patience_s = retry_timeout_s
        self._retry_timeout_s = DEFAULT_TIMEOUT_S if retry_timeout_s is None else retry_timeout_s
        self._conversations = conversations
        self._options = options
        self._deadline = options.deadline
        self._limit_s = self._retry_timeout_s if self._deadline is None else math.inf
        items = serialize_items(self._conversations, options.fields)
        self._state = CallState(items, options, max_items, self._limit_s, clock)
        self._queue = self._state.queue
        if options.calls and len(self._queue) > 1:
            raise NotMergeable
        self._upload = Upload(lambda: None)
        self._unrouted_s = self._sent_at = self._silent_at = self._wait_s = 0.0
        self._sent_tick = 0
        # A service from before 0.4.0 responds only when it has finished, so a request is cut short
        # once at most, and not if that could make it miss its deadline.
        left_s = DEFAULT_PATIENCE_S if self._deadline is None else self._deadline - clock()
        self._expects_poll = left_s > 10 * (MAX_CHECK_INTERVAL_S + POLL_GRACE_S)
        self._has_polled = False
        self._poll_grace_s = POLL_GRACE_S
        self._take_next_request()

    def check_window(self, wake: Callable[[], object]) -> float:
        """Return 0 if the next body may be built, or else the seconds until the next check.

        `wake` is called if the wait ends sooner. Pass the same one in all checks of a branch.

        Raises:
            NotReady: The uploads before this one have failed for all of its patience.
        """
        left_s = math.inf if self._deadline is None else self._deadline - self._clock()
        if self.is_finished or self._polling.token or self._held_retry or left_s <= 0:
            return 0.0
        if self._is_waiting:
            self._timer.update(Progress(max(self._window.moved_at, get_progress(self._url).at)))
            failure = self._window.failure
            if failure.at > self._clock() + self._timer.left_s:
                raise self._give_up(failure.reason) from OutOfPatience()
        self._upload.wake = wake
        self._is_waiting = not self._window.try_send(self._upload, self._fit_to_link())
        return min(left_s, CHECK_INTERVAL_S) if self._is_waiting else 0.0

    def branch(self) -> ScoreCall | None:
        """Return a copy that sends the next request, if there is to be one."""
        if self.is_finished or not self._overlaps:
            return None
        request = self._state.add_branch()
        if not request:
            return None
        other = copy.copy(self)
        other._request = request
        other._upload = Upload(lambda: None)
        other.reset_retries()
        return other

    def withdraw(self) -> bool:
        """End this branch and leave its request to the others. Return False if there are none."""
        if not self._state.remove_branch(self._request):
            return False
        self._request = []
        self.reset_retries()
        return True

    def abandon(self) -> None:
        """Make all branches end without their results."""
        self._state.is_abandoned = True

    def close(self) -> list[dict[str, str]]:
        """Leave the window. After `abandon`, return the headers of polls that cancel the call."""
        self._window.leave(self._upload)
        tokens = self._state.pop_tokens() if self._state.is_abandoned else ()
        return [JSON_HEADERS | make_cancel_headers(token) for token in tokens]

    def build_next_body(self) -> bytes | None:
        """Return the next request body, or None when every item has a result."""
        left_s = None if self._deadline is None else self._deadline - self._clock()
        # The service reports the expiry of a request that it has, with the finished results.
        grace_s = GRACE_S if self._polling.token else 0
        is_late = left_s is not None and left_s <= -grace_s
        while is_late and not self.is_finished:
            self._expire()
        if self.is_finished:
            return None
        body = POLL_BODY
        if not (self._polling.token or self._held_retry):
            options = self._options.select(list_indices(self._request))
            body = make_body(self._queue.build_items(self._request), options, left_s)
            self._sent_tick = self._state.tick()
        self._sent_at = self._clock()
        self._wait_s = self._timer.interval_s
        self._silent_at = self._sent_at + self.timeout_s
        return body

    def build_headers(self) -> dict[str, str]:
        """Return the headers for the body that `build_next_body` has returned."""
        if self._held_retry:
            return dict(JSON_HEADERS)
        phase = {identity.PHASE_HEADER: self._options.phase} if self._options.phase else {}
        return {
            **JSON_HEADERS,
            **phase,
            **self._polling.build_headers(self._wait_s),
            identity.ATTEMPT_HEADER: self._options.attempt or identity.find_attempt(),
            identity.SAMPLE_ID_HEADER: str(self._queue.get_first_sample_id(self._request)),
        }

    @property
    def is_finished(self) -> bool:
        """Whether this branch has no request left to send."""
        return not self._request or self._state.is_abandoned

    @property
    def is_obsolete(self) -> bool:
        """Whether an upload should stop, because its call has ended or is past its deadline."""
        is_late = self._deadline is not None and self._clock() > self._deadline
        return is_late or self._state.is_abandoned

    @property
    def time_left_s(self) -> float:
        """The seconds until the service must have reported the deadline."""
        return math.inf if self._deadline is None else self._deadline - self._clock() + GRACE_S

    @property
    def has_response(self) -> bool:
        """Whether a request has been answered since the last `pop_results`."""
        return self._state.has_response

    @property
    def timeout_s(self) -> float:
        """The timeout of the next HTTP request, in seconds.

        It ends a little after the call's deadline, so that the service can report the expiry first.
        """
        seconds = self._retry_timeout_s
        if seconds == math.inf:  # A silent connection must still be given up.
            seconds = DEFAULT_TIMEOUT_S
        if self._deadline is not None:
            seconds = self._deadline - self._clock() + GRACE_S
        if self._held_retry:
            seconds = min(seconds, POLL_GRACE_S)
        elif self._polling.is_on and (self._has_polled or self._expects_poll):
            grace_s = min(self._poll_grace_s, max(self._timer.left_s, POLL_GRACE_S))
            if self._has_large_body:
                spare_s = min(max(self._timer.left_s, 0.0), DEFAULT_PATIENCE_S) / 2
                grace_s += min(self._upload.n_bytes / MIN_UPLOAD_BYTES_PER_S, spare_s)
            seconds = min(seconds, self._timer.interval_s + grace_s)
        return max(seconds, MIN_TIMEOUT_S)

    @property
    def _has_large_body(self) -> bool:
        return not self._polling.token and self._upload.n_bytes >= MIN_BODY_BYTES

    @property
    def _late_s(self) -> float:
        """How long ago a response was due, had the body arrived at once."""
        if not (self._has_large_body and self._polling.is_on):
            return 0.0
        return max(0.0, self._clock() - self._sent_at - self._wait_s)

    def handle_response(self, response: HttpResponse) -> None:
        """Record the results in the response to the last request, or schedule a retry.

        Raises:
            Unauthorized: The service rejected the API key.
            NotReady: The server is not a reward service, or the retry timeout has expired.
            RewardError: The service rejected the whole call.
        """
        if self._held_retry:
            self._end_probe(
                response.status == 200
                or wire.get_error_record(response.parse_json()).get("code") == "overloaded"
            )
            return
        if self._clock() - self._sent_at < self._timer.interval_s + POLL_GRACE_S:
            self._poll_grace_s = POLL_GRACE_S
        indices = list_indices(self._request)
        body = response.parse_json()
        error = wire.get_error_record(body)
        if response.status in (401, 403):
            reason = error.get("message", "not authorized")
            raise Unauthorized(f"{self._url}: {reason}; pass the service's API key")
        if progress := parse_progress(body, self._clock()):
            self._handle_progress(response.status, progress)
        if uses_groups(listed := body.get("transforms")):
            # Not parsed: the service has validated them, and a trainer may lack pydantic.
            self._state.service_transforms = [SimpleNamespace(**step) for step in listed or ()]
        if self._handle_polling(response.status, body, indices):
            return
        entries = body.get("results")
        results = parse_results(entries) if isinstance(entries, list) else []
        if plan := body.get("reward_plan"):
            results = [
                replace(r, plan=r.plan or plan) if isinstance(r, Score) else r for r in results
            ]
        if len(results) != len(indices):
            self._handle_rejection(response, error)
            return
        self._window.accept(self._upload)
        self._window.release(self._upload)
        if self._resends_failed_items(results, body, response):
            return
        if any(map(_has_unknown_key, results)) and self._queue.drop_new_keys():
            return
        self._store(dict(zip(indices, results, strict=True)))
        self._state.finish(self._request, list_versions(body, results), self._sent_tick)
        self._take_next_request()

    def handle_missing_route(self, response: HttpResponse, table: HttpResponse) -> None:
        """Retry after `response`, a 404 from Serve's proxy, whose route table is `table`.

        A table with only other applications may mean a wrong URL, so that wait is short.

        Raises:
            NotReady: The route has not appeared in time.
        """
        if self._held_retry:
            self._end_probe(False)
            return
        if is_starting(response, table):
            self._schedule_retry(STARTING)
            return
        error = make_unrouted_error(self._url, SCORE_PATH, response, table)
        if self._unrouted_s >= STARTUP_GRACE_S and not self._on_outage:
            raise error
        self._schedule_retry(str(error))
        if not (self._unrouted_s or self._on_outage):
            logger.warning("%s. Retrying for up to %g s.", error, STARTUP_GRACE_S)
        self._unrouted_s += self.pause_s

    def handle_failure(self, error: Exception) -> None:
        """Schedule the retry of a request that got no response.

        A large request is also split in half, because the connection breaks if the service rejects
        a large body before reading it.

        Raises:
            NotReady: The retry timeout has expired, or the job's own service has ended.
        """
        raise_if_job_ended(self._url, error)
        if self._state.is_abandoned:
            self.pause_s = 0.0
            return
        if self._held_retry:
            self._end_probe(False)
            return
        if (overdue_s := self._clock() - self._silent_at) >= 0:
            self._expects_poll = False
            if self._has_polled:  # Giving up on a busy service's responses would add to its load.
                self._poll_grace_s = min(2 * self._poll_grace_s, MAX_POLL_GRACE_S)
            self._timer.extend(overdue_s)  # An async client's event loop may have been blocked.
        self._schedule_retry(str(error) or type(error).__name__)

    def collect_results(self) -> list[ScoreResult]:
        """Return all results in order, after any requested post-processing, such as clipping."""
        results = [self._state.results[i] for i in range(len(self._conversations))]
        return self.transform(self._conversations, results, self._options)

    def transform(
        self, conversations: Sequence[Any], results: list[ScoreResult], options: CallOptions
    ) -> list[ScoreResult]:
        """Apply the transforms of a whole call: this one, or one of the merged calls.

        If the service's default transforms compare rewards, they are applied again, because the
        service may have seen only part of the call, or other calls with it.
        """
        own = parse_transforms(options.transforms or ())
        steps = own or self._state.service_transforms
        # Never an error, because a caller that requested no transforms may only want raw rewards.
        if steps and not own:
            warning = check_grouping(conversations, options.groups, strict=False)
            if warning:
                warnings.warn(f"the service applies `http.transforms`, and {warning}", stacklevel=5)
        return add_transformed_rewards(conversations, results, steps, options.groups)

    def pop_results(self) -> list[tuple[int, ScoreResult]]:
        """Remove and return the `(index, result)` pairs that have arrived so far, for a stream."""
        results = self._state.pop_results()
        if self._state.service_transforms:  # they compared only the rewards of one request
            return [
                (i, replace(one, transformed_reward=None) if isinstance(one, Score) else one)
                for i, one in results.items()
            ]
        return list(results.items())

    def _split(self, divide_group: bool) -> bool:
        if self._options.calls:
            raise NotMergeable
        half = self._state.split(self._request, divide_group)
        self._request = half or self._request
        return bool(half)

    def _fit_to_link(self) -> int:
        """Halve this request until it fits the window, and return its size."""
        max_bytes = min(self._queue.max_bytes, self._window.limit)
        while (n_bytes := self._queue.count_bytes(self._request)) > max_bytes:
            if not self._split(divide_group=n_bytes > MAX_BODY_BYTES):
                break
        return n_bytes

    def _handle_progress(self, status: int, progress: Progress) -> None:
        if not self._polling.token:  # A request that is sent again may reach another release.
            self._polling.service_has_patience = progress.cause == NO_RESPONSE
        if progress.cause != NO_RESPONSE:
            note_progress(self._url, progress)
        if status == 202 and self._polling.service_has_patience:
            # The report covers other callers' rewards too, so it must not end this call.
            progress = Progress(self._clock(), NO_RESPONSE)
        self._timer.update(progress)

    def _handle_polling(self, status: int, body: Mapping[str, Any], indices: list[int]) -> bool:
        """Update the polling state, and return whether the response says nothing else."""
        polling = self._polling
        self.pause_s = 0.0
        if status == 202 and isinstance(body.get("poll"), str):
            entries = body.get("finished", [])
            self._has_polled = True
            is_new = not polling.token
            polling.accept(body["poll"], len(entries))
            if is_new:
                self._window.accept(self._upload)
                self._state.note_accepted(polling)
            self._n_lost = 0
            self._store({indices[e["item"]]: wire.result_from_record(e) for e in entries})
            if self._deadline is None and self._timer.left_s <= 0:  # The service is of 0.4.0.
                self._expire(self._timer.make_error())
        elif polling.token and body.get("results") == []:
            polling.lose()
            self._window.release(self._upload)
        else:
            # After a gateway's own error, the service may still have the request.
            if status not in GATEWAY_STATUSES or "results" in body:
                polling.token = ""
            return False
        return True

    def _handle_rejection(self, response: HttpResponse, record: Mapping[str, Any]) -> None:
        """Handle an error response without per-item results: split the request, retry or give up.

        `record` is the `error` object of the response body.
        """
        if response.status == 404:
            raise make_missing_path_error(self._url, SCORE_PATH, record)
        error = wire.error_from_record(record) if "code" in record else None
        if isinstance(error, InvalidInput) and "unknown keys 'calls'" in error.message:
            raise OnlySinglesMerge
        is_from_proxy = response.body == PROXY_ERROR_BODY or self._on_outage
        is_ingress_dead = error is None and response.status == 500 and is_from_proxy
        if (is_ingress_dead or isinstance(error, TooSlow)) and self._n_lost < MAX_LOST_REQUESTS:
            self._n_lost += 1
            self._schedule_retry(str(error or _PLAIN_500_MESSAGE), response, error)
            return
        if error is None or type(error) is RewardError:  # No error of the service has this code.
            if response.status in GATEWAY_STATUSES:
                self._schedule_retry(f"a gateway returned {response.status}", response)
                return
            if response.status == 413:
                error = TooLong(f"a gateway before {self._url} rejected the body; raise its limit")
        if error is None and self._options.calls and not is_ingress_dead:
            raise NotMergeable  # A gateway may object to one call's content.
        if error is None:
            raise NotReady(
                f"{self._url} is not a reward service: it returned {response.status} with an "
                "unexpected body; check the URL and any proxy"
            )
        if isinstance(error, TooLong):
            if self._split(divide_group=True):
                self.reset_retries()
            else:
                self._state.fail(self._request, error)
                self._take_next_request()
        elif error.retryable:
            self._schedule_retry(str(error), response, error)
        elif not isinstance(error, DeadlineExceeded) or self._deadline is None:
            raise error
        else:
            self._expire()

    def _resends_failed_items(
        self, results: Sequence[ScoreResult], body: Mapping[str, Any], response: HttpResponse
    ) -> bool:
        """Send a request with retryable errors again, unless the service has retried them."""
        if body.get("retried") or not any(getattr(each, "retryable", False) for each in results):
            return False
        pause_s = response.parse_retry_after()
        now = self._clock()
        self._resend_until = self._resend_until or self._deadline or now + self._retry_timeout_s
        self.pause_s = pause_s if now + pause_s < self._resend_until else 0.0
        return bool(self.pause_s)

    def _store(self, results: Mapping[int, ScoreResult]) -> None:
        if any(isinstance(result, Score) for result in results.values()):
            note_progress(self._url, Progress(self._clock()))
        self._state.store(results)

    def _take_next_request(self) -> None:
        self.reset_retries()
        self._request, self.pause_s = self._state.take_next()

    def _schedule_retry(
        self, reason: str, response: HttpResponse | None = None, error: RewardError | None = None
    ) -> None:
        """Prepare the next attempt after a failed one, and halve a body that took too long.

        `error` is the service's own. A gateway's 429 has none, and says nothing about its room.
        """
        status = response.status if response else None
        if self._on_outage and status != 429:
            self._on_outage(reason)
        pause_s = DEFAULT_RETRY_AFTER_S if response is None else response.parse_retry_after()
        if self._polling.token:
            self._set_pause(pause_s, reason)
            return

        def retry() -> None:
            self._window.fail(self._upload, reason)
            self._set_pause(pause_s, reason)
            n_bytes = self._queue.count_bytes(self._request)
            if status is None and n_bytes > SMALL_BODY_BYTES:
                self._split(divide_group=n_bytes > MAX_BODY_BYTES)
            elif status == 504 and error is None:
                self._split(divide_group=False)

        if status == 429:
            if late_s := self._late_s:
                self._timer.extend(late_s)
                self._window.accept(self._upload)
            if error is not None:
                self._timer.update(Progress(get_progress(self._url).at))
                self._window.reject(self._upload)
        elif status == 408:
            self._slow_down()
        elif self._late_s:
            self._held_retry = retry
            self.pause_s = 0.0
            return
        retry()

    def _end_probe(self, is_answered: bool) -> None:
        retry = self._held_retry
        self._held_retry = None
        if is_answered:
            self._slow_down()
        assert retry
        retry()

    def _slow_down(self) -> None:
        is_halved = self._window.halve(self._upload)
        if is_halved:
            self._timer.update(Progress(self._clock()))
        if self._window.limit < self._upload.n_bytes:
            self._queue.max_bytes = min(self._queue.max_bytes, self._window.limit)

    def _set_pause(self, pause_s: float, reason: str) -> None:
        """Set `pause_s`, or raise NotReady if the retry timeout would expire during the pause."""
        if self._deadline is not None:
            pause_s = min(pause_s, max(0.0, self._deadline - self._clock()))
            if not pause_s:
                self._polling.token = ""
        elif pause_s > self._timer.left_s:
            raise self._give_up(reason) from OutOfPatience()
        self.pause_s = pause_s

    def _give_up(self, reason: str) -> NotReady:
        return NotReady(
            f"gave up on the reward service at {self._url} after retrying for "
            f"{self._retry_timeout_s:.0f} s: {reason}; check it with `reward-cluster doctor "
            f"{quote(self._url)}`"
        )

    def reset_retries(self) -> None:
        """Begin the retries and the patience of the next request."""
        self._window.leave(self._upload)
        self._n_lost = 0
        self._is_waiting = False
        self._held_retry = None
        self.pause_s = 0.0
        self._resend_until = None
        patience_s = self._patience_s if self._deadline is None else None
        self._polling = Polling(patience_s, self._options.is_merged)
        self._timer = StallTimer(self._limit_s, self._clock)

    def _expire(self, error: DeadlineExceeded | None = None) -> None:
        error = error or make_deadline_error(0)
        self._state.fail(self._request, error)
        self._state.expire(error)
        self._take_next_request()


def _has_unknown_key(result: ScoreResult) -> bool:
    """Return whether the service has rejected an item's keys, in the words of any release."""
    message = result.message if isinstance(result, RewardError) else ""
    return message.startswith("an item must ") and "; found " in message


def to_request_timeout(deadline_s: float | None) -> float | None:
    """Validate a caller's `deadline_s`, and return it as a timeout of at least `MIN_TIMEOUT_S`."""
    check_deadline(deadline_s)
    return None if deadline_s is None else max(deadline_s, MIN_TIMEOUT_S)
