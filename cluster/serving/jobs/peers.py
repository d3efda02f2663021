"""Tells whether a TCP connection comes from this user on this machine, by asking the kernel."""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

ESTABLISHED = "01"
"""The only state in which the table's owner is reliable. A closed socket is listed as root's."""
N_READS = 3
"""The kernel can skip a row while other sockets open and close."""
Endpoint = tuple[str, int]


class Peers:
    """Concurrent questions share a read of the table, if that began after they were asked."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._owners: dict[tuple[str, str], int] = {}
        self._read_at = 0.0

    async def is_own_user(self, client: Endpoint, server: Endpoint) -> bool:
        """Return whether this user owns the client's end of an IPv4 connection."""
        with suppress(OSError):
            connection = _format(client), _format(server)
            for _ in range(N_READS):
                owner = (await self._read()).get(connection)
                if owner is not None:
                    return owner == os.geteuid()
        return False

    async def _read(self) -> dict[tuple[str, str], int]:
        asked_at = time.monotonic()
        async with self._lock:
            if self._read_at <= asked_at:
                self._read_at = time.monotonic()
                self._owners = {}
                self._owners = await asyncio.to_thread(_list_owners)
            return self._owners


def _list_owners() -> dict[tuple[str, str], int]:
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines()[1:])
    return {(row[1], row[2]): int(row[7]) for row in rows if row[3] == ESTABLISHED}


def _format(endpoint: Endpoint) -> str:
    return f"{int.from_bytes(socket.inet_aton(endpoint[0]), sys.byteorder):08X}:{endpoint[1]:04X}"
