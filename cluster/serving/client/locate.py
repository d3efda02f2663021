"""Finds a running service: on a Ray cluster, or over HTTP on this machine.

A service that is found over HTTP under an application's name is that application, and not whichever
one has the port. This module works without Ray.
"""

from __future__ import annotations

import json
import logging
import os
import socket
import time
from urllib.parse import urlsplit

from cluster.errors import NotReady
from cluster.serving.client.contract import PROBE_TIMEOUT_S
from cluster.serving.client.http.response import HttpResponse
from cluster.serving.client.http.routes import DEFAULT_URL as DEFAULT_URL
from cluster.serving.names import APP, JOB_PREFIX
from cluster.serving.names import URL_VARIABLE as URL_VARIABLE
from cluster.serving.runtime.connected_ray import (
    get_connected_ray,
    is_ray_inherited,
    reject_inherited_ray,
)
from cluster.serving.runtime.job_entry import JobEntry, get_own_job, list_local_jobs
from cluster.serving.runtime.registry import list_services
from cluster.serving.runtime.versions import has_supported_ray, require_supported_ray

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.5


def find_service(
    app: str | None = None, address: str | None = None, url: str | None = None
) -> str | None:
    """Return the URL of the service that a command addresses, or join its Ray and return None.

    Without `url` and `address`, the service is the first of: the application on a Ray cluster that
    this process can join; `REWARD_CLUSTER_URL`, unless `app` is given; the application over HTTP on
    this machine, unless `RAY_ADDRESS` names a cluster. If there is none, the process may have
    joined a cluster without the application. The service of this process's job, or of a job that
    `app` names, precedes all of these.

    Raises:
        NotReady: There is neither a service nor a Ray cluster that can be joined.
    """
    if url is not None:
        return url
    if address is None and (job := get_own_job()) and (own := job.find_app(app)):
        return job.get_url(own)
    for job in list_local_jobs() if address is None else ():
        if app and app in job.apps.values():
            return job.get_url(app)
    name = app or APP
    named_url = None if app else os.environ.get(URL_VARIABLE)
    failure = None
    try:
        require_supported_ray()
        from cluster.serving.runtime.ray_session import join, list_applications

        join(address, app=name, quiet=True, is_command=True)
    except NotReady as error:
        failure = error
    else:
        if address is not None:
            return None
        if name in list_applications():
            if named_url:
                logger.warning(
                    "Using the application %r on Ray. For %s (%s), pass --url.",
                    *(name, URL_VARIABLE, named_url),
                )
            return None
    found = None if address else named_url
    if not (found or address) and os.environ.get("RAY_ADDRESS", "") in ("", "auto"):
        found = find_local_url(name, PROBE_TIMEOUT_S)
    if found is None and failure is not None:
        if not (address or os.environ.get("RAY_ADDRESS") or has_supported_ray()):
            raise NotReady(
                f"no service {name!r} runs on this machine; start one with `reward-cluster serve`. "
                f"For a service elsewhere, set {URL_VARIABLE} or pass its URL"
            )
        hint = "" if address else f". For a service elsewhere, set {URL_VARIABLE} or pass its URL"
        raise NotReady(failure.message + hint)
    return found


def is_app_served(app: str) -> bool:
    """Return whether this process is connected to a Ray cluster that serves `app`.

    Ray is not imported unless the process has already imported it.
    """
    if not get_connected_ray() or not has_supported_ray():
        return False
    reject_inherited_ray()  # Another service may answer over HTTP, so this must not guess.
    from cluster.serving.client.named_actors import find_actor
    from cluster.serving.runtime.ray_session import list_applications

    # The service creates this actor.
    return find_actor(app) is not None or app in list_applications()


def list_jobs() -> list[JobEntry]:
    """Return the user's jobs on this machine, and the jobs on this process's Ray cluster."""
    jobs = list_local_jobs()
    if get_connected_ray() and not is_ray_inherited():
        from cluster.serving.runtime.ray_private import get_gcs_value, list_gcs_keys

        records = filter(None, map(get_gcs_value, list_gcs_keys(JOB_PREFIX)))
        jobs += [JobEntry.from_record(json.loads(each)) for each in records]
    return list({job.name: job for job in jobs}.values())


def find_local_url(app: str | None, timeout_s: float) -> str | None:
    """Return the URL of the application `app` on this machine, or None.

    With None for `app`, any reward service at the default URL counts. The function waits up to
    `timeout_s` seconds while Serve has no application yet. The service need not be ready.
    """
    own = [entry.http for entry in list_services() if app in entry.apps and entry.http]
    if len(own) > 1 and DEFAULT_URL not in own:
        raise NotReady(
            f"several services on this machine have an application {app!r}; set {URL_VARIABLE} to "
            f"one of {', '.join(own)}"
        )
    found = _probe(own[0] if len(own) == 1 else DEFAULT_URL, app, timeout_s)
    if found and len(own) != 1 and (others := list_other_urls(app)):
        logger.warning(
            "Using the service at %s, although you serve at %s. To choose one, set %s.",
            *(found, ", ".join(others), URL_VARIABLE),
        )
    return found


def list_other_urls(app: str | None = None) -> list[str]:
    """Return the URLs of the user's services on this machine, except at the default port."""
    own = [each.http for each in list_services() if each.http and app in (None, *each.apps)]
    return [url for url in own if urlsplit(url).port != urlsplit(DEFAULT_URL).port]


def find_only_url() -> str | None:
    """Return the URL of the user's only service, unless another is starting at the default port."""
    if len(urls := list_other_urls()) != 1 or _is_reserved(DEFAULT_URL):
        return None
    return _probe(urls[0], None, PROBE_TIMEOUT_S)


def _is_reserved(url: str) -> bool:
    """Return whether a service that is starting has bound the URL's port, and will listen later."""
    address = urlsplit(url).hostname, urlsplit(url).port
    with socket.socket() as probe, socket.socket() as caller:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(address)
        except OSError:
            caller.settimeout(PROBE_TIMEOUT_S)
            return caller.connect_ex(address) != 0
    return False


def _probe(url: str, app: str | None, timeout_s: float) -> str | None:
    from cluster.serving.client.address import httpx  # Hooks on Ray work without it.

    end = time.monotonic() + timeout_s
    with httpx.Client(base_url=url, timeout=PROBE_TIMEOUT_S, trust_env=False) as client:
        while time.monotonic() < end:
            try:
                routes = client.get("/-/routes")
                ready = client.get("/readyz") if app is None else None
            except httpx.ReadTimeout:  # Serve holds a request until the Ingress has started.
                continue
            except httpx.HTTPError:
                return None
            if ready is not None:
                body = HttpResponse(ready.status_code, ready.content).parse_json()
                if ready.status_code == 200 or (ready.status_code == 503 and "error" in body):
                    return url
            elif routes.status_code == 200:
                for prefix, name in HttpResponse(200, routes.content).parse_json().items():
                    if name == app:
                        return url + prefix.rstrip("/")
            if routes.status_code != 503 and routes.content != b"{}":
                return None
            time.sleep(POLL_INTERVAL_S)
    return None
