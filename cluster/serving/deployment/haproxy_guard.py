"""A process that ends a service's HAProxy if the service is killed.

A Ray worker that loses its node may exit without ending its children, and HAProxy would then keep
the service's port. This file also runs as the guard's script, so it imports nothing of the package.
Remove it when Ray ties HAProxy's life to its manager's.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil

WORKER_VARIABLE = "RAY_RAYLET_PID"
"""Ray sets this in its workers, so a user's own HAProxy on another address lacks it."""


@contextmanager
def guard_haproxy(port: int) -> Iterator[None]:
    """When the block or this process ends, kill the HAProxy that Ray has started on `port`."""
    command = [sys.executable, "-P", __file__, str(port)]
    # A session of its own spares the guard the signals that end this process's group.
    guard = subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, start_new_session=True
    )
    try:
        yield
    finally:
        guard.communicate(b"\n")  # A fork of this process may keep the pipe open.


def _kill_haproxy(port: int) -> None:
    listeners = (each for each in psutil.net_connections() if each.status == "LISTEN")
    for pid in {each.pid for each in listeners if each.pid and each.laddr.port == port}:
        with suppress(psutil.Error):
            process = psutil.Process(pid)
            if process.name() == "haproxy" and WORKER_VARIABLE in process.environ():
                process.kill()


if __name__ == "__main__":
    sys.stdin.readline()
    _kill_haproxy(int(sys.argv[1]))
