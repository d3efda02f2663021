"""Which service `connect` means: an application on the caller's Ray, or an HTTP endpoint.

The search is that of the hooks, except that an application on the caller's Ray precedes the
variables. Under `reward-cluster run`, only the job's own service is found.
"""

from __future__ import annotations

import logging
import os
import signal
from contextlib import suppress
from functools import partial

import ray

from cluster.errors import NotReady
from cluster.serving.client.contract import PROBE_TIMEOUT_S
from cluster.serving.client.driver_variables import adopt_driver_variables
from cluster.serving.client.http_actor import Endpoint, call_beside_driver
from cluster.serving.client.identity import find_attempt
from cluster.serving.client.locate import find_local_url, is_app_served
from cluster.serving.client.named_actors import find_actor, make_actor_name
from cluster.serving.names import APP, APP_VARIABLE, URL_VARIABLE
from cluster.serving.runtime.job_entry import JobEntry, get_own_job, resolve_app
from cluster.serving.runtime.ray_session import join
from cluster.serving.runtime.versions import has_supported_ray

logger = logging.getLogger(__name__)

INIT_HINT = "call `ray.init()` before `connect()`, which then reaches the service over HTTP"
_local_urls: dict[tuple[str, str | None], str] = {}
"""What the search of the driver's machine has found for a Ray job. It must outlast an outage."""


class DefaultApp(str):
    """An application that the caller has not named, so the variables of the hooks apply."""

    __slots__ = ()


DEFAULT_APP = DefaultApp(APP)


def choose_service(
    app: str, url: str | None, key: str | None, name: str | None, wait: bool
) -> str | Endpoint:
    """Return the service for these arguments of `connect`, and connect to Ray if needed.

    If none is found, this is the application's name, for which an actor may wait.
    """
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
        return on_ray
    if (wait and has_supported_ray()) or is_app_served(on_ray):
        if isinstance(app, DefaultApp) and os.environ.get(URL_VARIABLE):
            logger.warning(
                "Using the application %r of this Ray cluster for futures. To use %s instead, pass "
                "it as `url`.",
                on_ray,
                URL_VARIABLE,
            )
        return on_ray
    return _search_elsewhere(app, key) or on_ray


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


def _search_elsewhere(app: str, key: str | None) -> str | Endpoint | None:
    adopt_driver_variables()
    named: str | None = app
    if isinstance(app, DefaultApp):
        if url := os.environ.get(URL_VARIABLE):
            return Endpoint.parse(url, key)
        named = os.environ.get(APP_VARIABLE) or None
        if named and is_app_served(named):
            return named
    search = find_attempt(), named
    url = _local_urls.get(search) or call_beside_driver(partial(_search_machine, named))
    if not url:
        return None
    _local_urls[search] = url
    return Endpoint.parse(url, key)


def _search_machine(app: str | None) -> str | None:
    try:
        return find_local_url(app or APP, PROBE_TIMEOUT_S)
    except ModuleNotFoundError:  # Without httpx, only a service on Ray can be meant.
        return None
