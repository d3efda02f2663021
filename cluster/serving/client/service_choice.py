"""Which service `connect` means: an application on the caller's Ray, or an HTTP endpoint.

The search is that of the hooks, except that an application on the caller's Ray precedes the
variables. Under `reward-cluster run`, only the job's own service is found.
"""

from __future__ import annotations

import logging
import os
import signal
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial

import ray

from cluster.errors import NotReady
from cluster.serving.client.contract import PROBE_TIMEOUT_S
from cluster.serving.client.driver_variables import adopt_driver_variables
from cluster.serving.client.http_actor import Endpoint, call_beside_driver
from cluster.serving.client.identity import find_attempt
from cluster.serving.client.locate import find_local_url, is_app_served
from cluster.serving.client.named_actors import find_actor, make_actor_name
from cluster.serving.names import APP, APP_VARIABLE, KEY_VARIABLE, URL_VARIABLE
from cluster.serving.runtime.connected_ray import reject_inherited_ray
from cluster.serving.runtime.job_entry import JobEntry, get_own_job, resolve_app
from cluster.serving.runtime.ray_private import (
    delete_gcs_value,
    get_gcs_value,
    get_worker_mode,
    put_gcs_value,
)
from cluster.serving.runtime.ray_session import join
from cluster.serving.runtime.versions import has_supported_ray

logger = logging.getLogger(__name__)

INIT_HINT = "call `ray.init()` before `connect()`, which then reaches the service over HTTP"
FOUND_PREFIX = "found-service/"
"""Keeps in the GCS what a Ray job has found, so that its workers agree during an outage."""
QUICK_SEARCH_S = 0.5


class DefaultApp(str):
    """An application that the caller has not named, so the variables of the hooks apply."""

    __slots__ = ()


DEFAULT_APP = DefaultApp(APP)


@dataclass(frozen=True, slots=True)
class Search:
    """A Ray job's search for an application that its Ray does not serve yet.

    Attributes:
        app: The application on the job's Ray, after which the client actor is named.
        wanted: The application to look for first, which a variable may have named.
    """

    app: str
    wanted: str
    key: str | None = field(repr=False)
    attempt: str = field(default_factory=find_attempt)

    def begin(self) -> None:
        """Tell the job's other processes that its actor is one that searches. Raises NotReady."""
        url = self._recall("url")
        if url and is_app_served(self.app):
            raise NotReady(
                f"this job's futures go to {url}, but its Ray cluster now has the application "
                f"{self.app!r} too; pass `url`, or call `disconnect()` to use that application"
            )
        put_gcs_value(_make_marker(self.app), self.wanted.encode())

    def resume(self) -> Search | None:
        """Return the search that the job has begun, unless that has ended on this Ray."""
        wanted = get_gcs_value(_make_marker(self.app))
        if not wanted:
            return None
        search = replace(self, wanted=wanted.decode())
        if search._recall("app") == self.app:
            return None
        return search if search._recall("url") or not is_app_served(self.app) else None

    def find_endpoint(self) -> Endpoint | None:
        """Return the service on the driver's machine."""
        url = self._recall("url") or call_beside_driver(partial(_search_machine, self.wanted))
        return Endpoint.parse(self._keep("url", url), self.key) if url else None

    def repeat(self) -> str | Endpoint | None:
        """Search again, on the driver's machine. A restarted actor gets the same service."""
        app = self._recall("app")
        url = self._recall("url")
        if not (app or url):
            app = self._find_on_ray()
        if not (app or url):
            url = _search_machine(self.wanted, QUICK_SEARCH_S)
            app = self._find_on_ray() if url else None  # That port may be this Ray's own.
        if app:
            return self._keep("app", app)
        return Endpoint.parse(self._keep("url", url), self.key) if url else None

    def _find_on_ray(self) -> str | None:
        return next(filter(is_app_served, (self.app, self.wanted)), None)

    def _recall(self, kind: str) -> str | None:
        value = get_gcs_value(self._make_key(kind))
        return value.decode() if value else None

    def _keep(self, kind: str, value: str) -> str:
        put_gcs_value(self._make_key(kind), value.encode())
        return value

    def _make_key(self, kind: str) -> str:
        return f"{FOUND_PREFIX}{self.attempt}/{self.wanted}/{kind}"


def choose_service(
    app: str, url: str | None, key: str | None, name: str | None, wait: bool
) -> str | Endpoint | Search:
    """Return the service for these arguments of `connect`, and connect to Ray if needed.

    If none is found and the caller may wait, this is the search that its actor continues.
    """
    reject_inherited_ray()
    adopt_driver_variables(only_under_run=not url)
    if url:
        if not ray.is_initialized():
            raise NotReady(f"futures need a Ray cluster; {INIT_HINT}")
        return Endpoint.parse(url, key)
    on_ray = str(resolve_app(app))
    if not ray.is_initialized():
        try:
            _join_beside_trainer(on_ray)
        except NotReady as error:
            raise NotReady(f"{error.message}. For a service elsewhere, {INIT_HINT}") from None
    if job := get_own_job():
        return _choose_for_job(job, on_ray)
    if _has_actor(on_ray, name):
        return _make_search(app, on_ray, key).resume() or on_ray
    if (wait and has_supported_ray()) or is_app_served(on_ray):
        if isinstance(app, DefaultApp) and os.environ.get(URL_VARIABLE):
            logger.warning(
                "Using the application %r of this Ray cluster for futures. To use %s instead, pass "
                "it as `url`.",
                on_ray,
                URL_VARIABLE,
            )
        delete_gcs_value(_make_marker(on_ray))  # The next actor does not search.
        return on_ray
    found = _search_elsewhere(app, on_ray, key)
    may_wait = wait or get_worker_mode() != ray.SCRIPT_MODE
    return found or (_make_search(app, on_ray, key) if may_wait else on_ray)


def _make_marker(app: str) -> str:
    return f"{FOUND_PREFIX}{find_attempt()}/{app}"


def _make_search(app: str, on_ray: str, key: str | None) -> Search:
    variable = os.environ.get(APP_VARIABLE) if isinstance(app, DefaultApp) else None
    return Search(on_ray, variable or str(app), key or os.environ.get(KEY_VARIABLE))


def _join_beside_trainer(app: str) -> None:
    """Join Ray, which would replace the handler with which a preempted trainer saves."""
    handler = signal.getsignal(signal.SIGTERM)
    try:
        join(app=app)
    finally:
        if handler not in (None, signal.SIG_DFL):
            with suppress(ValueError):  # Only the main thread can set a handler.
                signal.signal(signal.SIGTERM, handler)


def _choose_for_job(job: JobEntry, app: str) -> str | Endpoint:
    if not job.find_app(app) or ray.get_runtime_context().gcs_address == job.address:
        return app
    if not job.token_file and is_app_served(app):
        return app
    return Endpoint.parse(job.url if app == job.name else f"{job.url}/{app}", None)


def _has_actor(app: str, name: str | None) -> bool:
    """Return whether an earlier `connect` has chosen `app`, which may be redeployed right now."""
    return any(find_actor(make_actor_name(app, name, per_node)) for per_node in (False, True))


def _search_elsewhere(app: str, on_ray: str, key: str | None) -> str | Endpoint | None:
    adopt_driver_variables()
    if isinstance(app, DefaultApp):
        if url := os.environ.get(URL_VARIABLE):
            return Endpoint.parse(url, key)
        named = os.environ.get(APP_VARIABLE)
        if named and is_app_served(named):
            return named
    return _make_search(app, on_ray, key).find_endpoint()


def _search_machine(app: str, timeout_s: float = PROBE_TIMEOUT_S) -> str | None:
    try:
        return find_local_url(app, timeout_s)
    except ModuleNotFoundError:  # Without httpx, only a service on Ray can be meant.
        return None
