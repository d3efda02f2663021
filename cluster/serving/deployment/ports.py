"""Port checks and reservations for a service that starts on this machine."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import contextmanager

from ray.serve.schema import ServeDeploySchema

from cluster.errors import ConfigError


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
    host, port = schema.http_options.host, schema.http_options.port
    try:
        held = bind_free_port(host, port)
    except OSError as error:
        raise ConfigError(
            f"cannot listen on {host}:{port} ({error.strerror}); stop the program that uses this "
            "port, or choose another port with --port or http_options.port"
        ) from None
    with held:
        yield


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
