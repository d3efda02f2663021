"""Whether a request comes from the user who runs this process, on this machine.

The kernel is asked for every request. A remembered answer would outlast its connection, whose port
another user can then take.
"""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import TYPE_CHECKING

from cluster.socket_owners import find_caller

if TYPE_CHECKING:
    from starlette.requests import Request

FORWARDING_HEADERS = frozenset({b"forwarded", b"x-forwarded-for", b"x-real-ip"})
"""A proxy owns the connection, but calls for someone else. Serve's proxy also replaces the client's
address and port with those in `X-Forwarded-For`, which any caller can write."""
UNMAPPED_USER = 65534
"""The id under which a user namespace reports every user whom it does not map."""
ALL_USERS = ["0", "0", "4294967295"]


def is_forwarded(request: Request) -> bool:
    """Return whether a proxy says that it sends `request` for another caller."""
    return any(name in FORWARDING_HEADERS for name, _ in request.scope["headers"])


def is_own_user(request: Request) -> bool:
    """Return whether this user sent `request` directly, and still has its connection open."""
    if request.client is None or is_forwarded(request):
        return False
    try:
        return find_caller(request.client, request["server"]) == os.geteuid()
    except OSError:
        return False


def can_identify_callers() -> bool:
    """Return whether the kernel tells this user from others. Some sandboxes do not."""
    user = os.geteuid()
    try:
        if user == UNMAPPED_USER and Path("/proc/self/uid_map").read_text().split() != ALL_USERS:
            return False
        with (
            socket.create_server(("127.0.0.1", 0)) as server,
            socket.create_connection(server.getsockname()) as client,
        ):
            return find_caller(client.getsockname(), server.getsockname()) == user
    except OSError:
        return False
