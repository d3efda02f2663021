"""How a hook finds its service.

Hooks run in processes that the user did not start. Unless the service is specified in code, it is
discovered on the first call, in this order:

1. The URL in `REWARD_CLUSTER_URL`.
2. The application `REWARD_CLUSTER_APP` (default `reward`) in the process's Ray cluster.
3. A service on port 8000 of this machine.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from typing import Any

from cluster.errors import NotReady
from cluster.serving.client.contract import PROBE_TIMEOUT_S
from cluster.serving.client.http_call import DEFAULT_URL
from cluster.serving.client.http_response import HttpResponse
from cluster.serving.client.route_table import STARTUP_GRACE_S
from cluster.serving.names import APP

logger = logging.getLogger(__name__)

URL_VARIABLE = "REWARD_CLUSTER_URL"
APP_VARIABLE = "REWARD_CLUSTER_APP"
KEY_VARIABLE = "REWARD_API_KEY"
POLL_INTERVAL_S = 0.5


class Discovery:
    """The search for the service that a hook's `url`, `app` and `key` describe."""

    def __init__(self, url: str | None, app: str | None, key: str | None) -> None:
        self._arguments = (url, app, key)
        self._wait_until: float | None = None

    def find(self, patience_s: float) -> tuple[str | None, str, str | None]:
        """Return the service's URL, Serve application name and API key.

        The URL is None if the service is to be called through Ray instead of HTTP.
        """
        url, app, key = self._arguments
        key = key or os.environ.get(KEY_VARIABLE)
        if not url and not app:
            url = os.environ.get(URL_VARIABLE)
        app_name = app or os.environ.get(APP_VARIABLE) or APP
        if url or app:
            return url or None, app_name, key
        return self._wait_for_service(app_name, patience_s), app_name, key

    def _wait_for_service(self, app: str, patience_s: float) -> str | None:
        """Return the local service's URL, or None once this process's Ray cluster serves `app`.

        A service that was started together with the trainer does not listen yet.
        """
        while not is_app_served(app):
            if wait_for_local_service(DEFAULT_URL, patience_s):
                return DEFAULT_URL
            error = NotReady(
                f"no reward service found: this process's Ray cluster has no application "
                f"{app!r}, and none responds at {DEFAULT_URL}; start a service with "
                f"`reward-cluster serve`, or set {URL_VARIABLE} (and {KEY_VARIABLE} if it "
                "requires a key)"
            )
            if self._wait_until is None:  # Set once, or each waiting thread would start over.
                self._wait_until = time.monotonic() + STARTUP_GRACE_S
                logger.warning("%s. Retrying for %g s.", error, STARTUP_GRACE_S)
            if time.monotonic() >= self._wait_until:
                raise error
            time.sleep(POLL_INTERVAL_S)
        return None


def is_app_served(app: str) -> bool:
    """Return whether this process is connected to a Ray cluster that serves `app`.

    Ray is not imported unless the process has already imported it.
    """
    ray: Any = sys.modules.get("ray")
    if ray is None or not ray.is_initialized():
        return False
    from cluster.serving.client.named_actors import find_actor

    if find_actor(app) is not None:  # created by the service
        return True
    from cluster.serving.runtime.ray_session import fetch_serve_status

    try:
        return app in fetch_serve_status().applications
    except ImportError:  # Ray is installed without Serve's dependencies
        return False


def wait_for_local_service(url: str, timeout_s: float) -> bool:
    """Return whether a reward service is at `url`, waiting while Serve has no application yet.

    The service need not be ready, because the clients retry until it is.
    """
    from cluster.serving.client.address import httpx  # Hooks on Ray work without it.

    end = time.monotonic() + timeout_s
    with httpx.Client(base_url=url, timeout=PROBE_TIMEOUT_S, trust_env=False) as client:
        while time.monotonic() < end:
            try:
                routes, ready = client.get("/-/routes"), client.get("/readyz")
            except httpx.ReadTimeout:  # Serve holds a request until the Ingress has started.
                continue
            except httpx.HTTPError:
                return False
            body = HttpResponse(ready.status_code, ready.content).parse_json()
            if ready.status_code == 200 or (ready.status_code == 503 and "error" in body):
                return True
            if routes.status_code != 503 and routes.content != b"{}":
                return False
            time.sleep(POLL_INTERVAL_S)
    return False
