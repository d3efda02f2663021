"""Ray Serve's switches for speed, throughput mode and HAProxy, on a Ray that this process starts.

Invariant: without a switch, no variable changes.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from cluster.serving.runtime.ray_variables import only_for_own_ray

THROUGHPUT = "RAY_SERVE_THROUGHPUT_OPTIMIZED"
HAPROXY = "RAY_SERVE_ENABLE_HA_PROXY"
DIRECT_INGRESS = "RAY_SERVE_ENABLE_DIRECT_INGRESS"
GRPC = "RAY_SERVE_USE_GRPC_BY_DEFAULT"
PROXY_GRPC = "RAY_SERVE_PROXY_USE_GRPC"

NO_PROXY_VARIABLES = {HAPROXY: "0", DIRECT_INGRESS: "0"}
"""With direct ingress, which throughput mode turns on, Serve starts a proxy that is `Disabled`.
With HAProxy, its default host is every interface, for which an Ingress requires keys."""
DEFAULTS = (
    # Serve's proxy would fail a response of over 4 MiB.
    ((THROUGHPUT, GRPC, PROXY_GRPC), "RAY_SERVE_REPLICA_GRPC_MAX_MESSAGE_LENGTH", str(2**31 - 1)),
    # Each stop would wait 30 s for a cloud's load balancer.
    ((THROUGHPUT, DIRECT_INGRESS, HAPROXY), "RAY_SERVE_DIRECT_INGRESS_MIN_DRAINING_PERIOD_S", "2"),
    # After two checks of over 5 s, HAProxy would send a busy Ingress's step to the Python proxy.
    ((HAPROXY,), "RAY_SERVE_HAPROXY_HEALTH_CHECK_FALL", "20"),
    # The terminal and the service's log get warnings and loading progress from this stream.
    ((THROUGHPUT,), "RAY_SERVE_LOG_TO_STDERR", "1"),
)
"""The switches that call for a variable, its name, and its value unless the user has set one."""


def is_on(switch: str, variables: Mapping[str, str]) -> bool:
    """Return whether Serve takes `switch` to be on."""
    return variables.get(switch) == "1"


@contextmanager
def fitting_switches(variables: Mapping[str, str], has_proxy: bool) -> Iterator[None]:
    """Fit a Ray cluster that starts in this block to the user's switches.

    Args:
        variables: The environment that Serve's controller would get.
        has_proxy: Whether Serve is to listen for HTTP.
    """
    with only_for_own_ray():
        for switches, name, value in DEFAULTS:
            if any(is_on(switch, variables) for switch in switches):
                os.environ.setdefault(name, value)
    affects_proxy = any(is_on(switch, variables) for switch in (THROUGHPUT, *NO_PROXY_VARIABLES))
    overrides = NO_PROXY_VARIABLES if affects_proxy and not has_proxy else {}
    before = {name: os.environ[name] for name in overrides if name in os.environ}
    os.environ.update(overrides)
    try:
        yield
    finally:
        for name in overrides:
            del os.environ[name]
        os.environ.update(before)
