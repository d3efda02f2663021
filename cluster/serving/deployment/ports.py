"""Port checks and reservations for a service that is about to start."""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import ray
from ray.exceptions import RayError
from ray.serve.schema import ServeDeploySchema

from cluster.errors import ConfigError
from cluster.serving.runtime.placement import HEAD_RESOURCE, list_nodes, submit_to_node
from cluster.serving.runtime.ray_private import find_serve_controller_id

PROBE_TIMEOUT_S = 60.0
PORT_REMEDY = (
    "stop the program that uses this port, or choose another port with --port or http_options.port"
)


@contextmanager
def reserve_http_port(schema: ServeDeploySchema) -> Iterator[None]:
    """Reserve the config's HTTP port while the block runs.

    Serve's proxies bind with SO_REUSEPORT, so a second service on the same port would silently
    receive half of the requests.

    Raises:
        ConfigError: The port is in use.
    """
    if schema.proxy_location == "Disabled":
        yield
        return
    host = schema.http_options.host
    port = schema.http_options.port
    try:
        held = bind_free_port(host, port)
    except OSError as error:
        raise ConfigError(
            f"cannot listen on {host}:{port} ({error.strerror}); {PORT_REMEDY}"
        ) from None
    with held:
        yield


def check_proxy_ports(schema: ServeDeploySchema) -> None:
    """Raise ConfigError if a new Serve on the connected cluster would share its HTTP port."""
    if schema.proxy_location == "Disabled" or find_serve_controller_id() is not None:
        return
    host = schema.http_options.host
    port = schema.http_options.port

    def is_in_use() -> bool:  # Nested, so that it is pickled by value.
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            with socket.socket(family) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind((host, port))
        except OSError as error:
            return error.errno == errno.EADDRINUSE
        return False

    probes = {
        submit_to_node(node["NodeID"], is_in_use): node["NodeManagerHostname"]
        for node in list_nodes()
        if schema.proxy_location == "EveryNode" or HEAD_RESOURCE in node["Resources"]
    }
    ready, late = ray.wait(list(probes), num_returns=len(probes), timeout=PROBE_TIMEOUT_S)
    for ref in late:
        ray.cancel(ref)
    for ref in ready:
        with suppress(RayError):  # The deployment reports what is wrong with the cluster.
            if ray.get(ref):
                raise ConfigError(
                    f"cannot listen on {host}:{port} of {probes[ref]} (Address already in use); "
                    f"{PORT_REMEDY}"
                )


def check_metrics_port(metrics_port: int) -> None:
    """Raise ConfigError if the port is in use. Ray would only log this and run without metrics."""
    try:
        bind_free_port("127.0.0.1", metrics_port).close()
    except OSError as error:
        raise ConfigError(
            f"cannot export metrics on port {metrics_port} ({error.strerror}); choose another "
            "--metrics-port"
        ) from None


def bind_free_port(host: str, port: int) -> socket.socket:
    """Bind a socket that reserves `port`, so that only Serve's proxies can still bind it.

    Raises:
        OSError: The port is in use.
    """
    family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    with socket.socket(family) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        probe.bind(address)
    held = socket.socket(family)
    try:
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)  # Serve's proxies set it too.
        # SO_REUSEADDR ignores a stopped server's connections in TIME_WAIT. It is cleared after
        # binding, because two sockets that have it and are not listening can share a port.
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind(address)
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 0)
    except OSError:
        held.close()
        raise
    return held
