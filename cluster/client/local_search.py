"""Finds the user's own service on this machine, over HTTP. Works without Ray.

A service that is found under an application's name is that application, and not whichever one has
the port.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from cluster.client.contract import PROBE_TIMEOUT_S
from cluster.client.own_url import OwnUrl
from cluster.errors import ConfigError, NotReady
from cluster.runtime.names import APP, DEFAULT_URL, URL_VARIABLE
from cluster.runtime.registry import list_services

if TYPE_CHECKING:
    from httpx import Response

POLL_INTERVAL_S = 0.5


def find_local_url(app: str | None, timeout_s: float) -> OwnUrl | None:
    """Return the URL of the application `app`, or None. The service need not be ready.

    Without `app`, it is the default application, or else the one without a route prefix. The
    function waits up to `timeout_s` seconds while Serve has no application yet.
    """
    # The default port precedes services of other names, since `serve run` registers nothing.
    url = choose_local_url(app or APP)
    if found := _probe_if_own(url, app, timeout_s):
        return found
    other = choose_local_url(app)
    return None if other == url else _probe_if_own(other, app, timeout_s)


def choose_local_url(app: str | None) -> OwnUrl:
    """Return where to look: at the service that `reward-cluster serve` runs, or the default port.

    Raises:
        NotReady: Several services match, and none of them has the default port.
    """
    apps = {each.http: each.apps for each in list_services() if each.http}
    urls = [url for url in apps if (app or APP) in apps[url]]
    if not (urls or app):
        urls = list(apps)
    default_port = urlsplit(DEFAULT_URL).port
    urls = [url for url in urls if urlsplit(url).port == default_port] or urls
    if len(urls) > 1:
        raise NotReady(
            f"you run several services on this machine; set {URL_VARIABLE} to one of "
            f"{', '.join(urls)}"
        )
    return OwnUrl(urls[0] if urls else DEFAULT_URL)


def describe_absence(app: str | None) -> str:
    """Say where `find_local_url` has looked in vain, and what the user can do."""
    wanted = f"application {app!r}" if app else "service"
    return (
        f"no {wanted} of yours responds at {choose_local_url(app)}; start one with "
        f"`reward-cluster serve`. For another user's or another machine's, set {URL_VARIABLE}"
    )


def _probe_if_own(url: OwnUrl, app: str | None, timeout_s: float) -> OwnUrl | None:
    try:
        url.check_owner()
        return _probe(url, app, timeout_s)
    except (ConfigError, ConnectionError):
        return None


def _probe(url: OwnUrl, app: str | None, timeout_s: float) -> OwnUrl | None:
    from cluster.client.address import Address, httpx  # Hooks on Ray work without httpx.

    end = time.monotonic() + timeout_s
    hooks = Address.parse(url, None).make_event_hooks()
    client = httpx.Client(
        base_url=url, timeout=PROBE_TIMEOUT_S, trust_env=False, verify=False, event_hooks=hooks
    )
    with client:
        while True:
            try:
                routes = client.get("/-/routes")
                if (prefix := _find_prefix(routes, app or APP)) is not None:
                    return OwnUrl(url + prefix)
                if app is None and _is_reward_service(client.get("/readyz")):
                    return url
                has_no_routes = routes.status_code == 200 and routes.content == b"{}"
                is_starting = has_no_routes or routes.status_code == 503
            except httpx.ReadTimeout:  # Serve holds a request until the Ingress has started.
                is_starting = True
            except httpx.HTTPError:
                return None
            if not is_starting or time.monotonic() >= end:
                return None
            time.sleep(POLL_INTERVAL_S)


def _find_prefix(routes: Response, app: str) -> str | None:
    table = _parse_object(routes) if routes.status_code == 200 else {}
    return next((prefix.rstrip("/") for prefix, name in table.items() if name == app), None)


def _is_reward_service(ready: Response) -> bool:
    if ready.status_code == 503:
        return "error" in _parse_object(ready)
    return ready.status_code == 200


def _parse_object(response: Response) -> dict[str, Any]:
    try:
        return dict(response.json())
    except (ValueError, TypeError):  # Another program has the port.
        return {}
