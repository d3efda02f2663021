"""How a hook finds its service.

Hooks run in processes that the user did not start. Unless the service is specified in code, it is
discovered on the first call, in this order:

1. The service of the process's job, under `reward-cluster run`.
2. The URL in `REWARD_CLUSTER_URL`.
3. The application `REWARD_CLUSTER_APP` (default `reward`) in the process's Ray cluster.
4. That application over HTTP on this machine. If none is named, any service on port 8000, or
   after a wait the user's only one.
"""

from __future__ import annotations

import logging
import os
import time

from cluster.errors import ConfigError, NotReady
from cluster.serving.client import locate
from cluster.serving.client.contract import PROBE_TIMEOUT_S
from cluster.serving.client.driver_variables import adopt_driver_variables
from cluster.serving.client.http.route_table import STARTUP_GRACE_S
from cluster.serving.client.locate import POLL_INTERVAL_S, URL_VARIABLE, find_local_url
from cluster.serving.client.locate import is_app_served as is_app_served
from cluster.serving.names import APP, APP_VARIABLE, KEY_VARIABLE
from cluster.serving.runtime.connected_ray import (
    get_connected_ray,
    is_ray_inherited,
)
from cluster.serving.runtime.job_entry import get_own_job
from cluster.serving.runtime.versions import has_supported_ray

logger = logging.getLogger(__name__)

TURNS_VARIABLE = "REWARD_CLUSTER_ASLEEP"
"""Identifies the service that sleeps whenever this worker of `verl_turns` runs."""


def identify_service(url: str | None, app: str | None) -> str:
    """Return the URL or the application that a hook's arguments select, without a search."""
    job = get_own_job()
    if not url and job and job.find_app(app):
        return job.name
    if not (url or app):
        url = os.environ.get(URL_VARIABLE)
    if not url:
        return app or os.environ.get(APP_VARIABLE) or APP
    if job and _normalize(url).startswith(_normalize(job.url)):
        return job.name
    return _normalize(url)


def _normalize(url: str) -> str:
    return url.removeprefix("http://").replace("localhost:", "127.0.0.1:").rstrip("/") + "/"


class Discovery:
    """The search for the service that a hook's `url`, `app` and `key` describe."""

    def __init__(self, url: str | None, app: str | None, key: str | None) -> None:
        self._arguments = (url, app, key)
        self._wait_until: float | None = None

    def find(self, patience_s: float) -> tuple[str | None, str, str | None]:
        """Return the service's URL, Serve application name and API key.

        The URL is None if the service is to be called through Ray instead of HTTP.
        """
        adopt_driver_variables()
        url, app, key = self._arguments
        asleep = os.environ.get(TURNS_VARIABLE)
        if asleep and asleep == identify_service(url, app):
            raise ConfigError(
                "a reward function, manager or agent loop calls the service during generation, "
                "when verl_turns keeps it asleep; remove that call, because verl_turns adds the "
                "service's total itself, or run verl.trainer.main_ppo"
            )
        job = None if url else get_own_job()
        own_app = job.find_app(app) if job else None
        if job and own_app:
            is_on_ray = not (job.token_file or is_ray_inherited()) and is_app_served(own_app)
            own_url = None if is_on_ray else job.get_url(own_app)
            return own_url, own_app, os.environ.get(KEY_VARIABLE)
        name = app or os.environ.get(APP_VARIABLE) or None
        if not url and not app:
            url = os.environ.get(URL_VARIABLE)
        if not url and app and has_supported_ray():
            # The Ray client joins the application's cluster, or waits for it on this one.
            is_elsewhere = get_connected_ray() and not is_app_served(app)
            url = find_local_url(app, PROBE_TIMEOUT_S) if is_elsewhere else None
        elif not url:
            url = self._wait_for_service(name, patience_s)
        return url, name or APP, key or os.environ.get(KEY_VARIABLE)

    def _wait_for_service(self, app: str | None, patience_s: float) -> str | None:
        """Return the local service's URL, or None once this process's Ray cluster serves `app`.

        A service that was started together with the trainer does not listen yet.
        """
        while not is_app_served(app or APP):
            url = find_local_url(app, patience_s)
            if url:
                return url
            others = [] if app else locate.list_other_urls()
            error = _make_not_found_error(app, others)
            if self._wait_until is None:  # Set once, or each waiting thread would start over.
                self._wait_until = time.monotonic() + STARTUP_GRACE_S
                if len(others) == 1:
                    logger.warning(
                        "Waiting %g s for a service at %s, and then using yours at %s. To use it "
                        "at once, set %s.",
                        *(STARTUP_GRACE_S, locate.DEFAULT_URL, others[0], URL_VARIABLE),
                    )
                else:
                    logger.warning("%s. Retrying for %g s.", error, STARTUP_GRACE_S)
            if time.monotonic() >= self._wait_until:
                url = locate.find_only_url() if others else None
                if url:
                    return url
                raise error
            time.sleep(POLL_INTERVAL_S)
        return None


def _make_not_found_error(app: str | None, other_urls: list[str]) -> NotReady:
    none = "none of that name" if app else "none"
    message = (
        f"no reward service found: this process's Ray cluster has no application "
        f"{app or APP!r}, and {none} responds at "
        f"{locate.DEFAULT_URL}; start a service with `reward-cluster serve`, or set "
        f"{URL_VARIABLE} (and {KEY_VARIABLE} if it requires a key)"
    )
    if other_urls:
        message += f". You serve at {', '.join(other_urls)}"
    return NotReady(message)
