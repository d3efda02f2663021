"""Which user owns a TCP socket of this machine, according to the kernel.

Each question is one lookup in the kernel's hash table, through sock_diag(7). It needs no privilege,
and takes the same time however many sockets are open. A kernel without it, such as gVisor, is asked
for its whole table in /proc/net/tcp instead. This module imports only the standard library, because
trainers' processes use it.
"""

from __future__ import annotations

import errno
import functools
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

Endpoint = tuple[str, int]

TABLES = Path("/proc/net")
NETLINK_SOCK_DIAG = 4
SOCK_DIAG_BY_FAMILY = 20
NLM_F_REQUEST = 1
NLMSG_ERROR = 2
TCP_LISTEN = 10
CONNECTED_STATES = frozenset({1, 4, 5, 8})
"""`ESTABLISHED`, `FIN_WAIT1`, `FIN_WAIT2` and `CLOSE_WAIT`, in which a socket can get a reply."""
_HEADER = struct.Struct("=IHH8x")
"""`nlmsghdr`: length, type and flags."""
_REQUEST = struct.Struct("!BB6xHH16s16s4x8s")
"""`inet_diag_req_v2`: family, protocol, both ports, both addresses and a cookie."""
_REPLY = struct.Struct("=xB62xII")
"""`inet_diag_msg`: state, user and inode."""
_ERROR = struct.Struct("=i")
_NO_COOKIE = b"\xff" * 8
_IPV4_PREFIX = bytes(10) + b"\xff\xff"
_WILDCARDS = {"0.0.0.0": "127.0.0.1", "::": "::1"}
"""A connection to a wildcard address goes to loopback."""


class _Socket(NamedTuple):
    state: int
    user: int
    inode: int


class _Row(NamedTuple):
    local: tuple[bytes, int]
    remote: tuple[bytes, int]
    socket: _Socket


def find_listener_owners(host: str, port: int) -> set[int]:
    """Return the ids of the users whose sockets could accept a connection to `host` and `port`.

    A name such as `localhost` has several addresses, each with a listener of its own. The result
    is empty if nothing listens, or if `host` is another machine.

    Raises:
        OSError: `host` cannot be resolved, or this system does not report the owners of sockets.
    """
    owners = set()
    for *_, endpoint in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM):
        address = str(endpoint[0])
        address = _WILDCARDS.get(address, address)
        if _is_local(address):
            owners |= {listener.user for listener in _find_listeners((address, port))}
    return owners


def find_caller(client: Endpoint, server: Endpoint) -> int | None:
    """Return the id of the user who owns the client's end of a connection.

    The result is None if that end is on another machine, or if its process has closed it.

    Raises:
        OSError: An address is not numeric, or this system does not report the owners of sockets.
    """
    # A closed socket has no inode, and is reported as root's.
    found = _find_connections(client, server)
    users = {each.user for each in found if each.state in CONNECTED_STATES and each.inode}
    # gVisor lists all network namespaces, so several users can have the same addresses.
    return users.pop() if len(users) == 1 else None


def _find_listeners(local: Endpoint) -> list[_Socket]:
    """Return the listeners that could accept a connection to `local`."""
    if _has_sock_diag():
        return _ask_sock_diag(local, (local[0], 0))
    address = _pack(local[0])
    accepting = {address, _pack("::")}
    if address.startswith(_IPV4_PREFIX):
        accepting.add(_pack("0.0.0.0"))
    return [
        row.socket
        for row in _read_tables(local[1])
        if row.socket.state == TCP_LISTEN and row.local[0] in accepting
    ]


def _find_connections(local: Endpoint, remote: Endpoint) -> list[_Socket]:
    """Return the sockets from `local` to `remote`. Without one, a listener may be returned."""
    if _has_sock_diag():
        return _ask_sock_diag(local, remote)
    ends = [(_pack(host), port) for host, port in (local, remote)]
    return [row.socket for row in _read_tables(local[1]) if [row.local, row.remote] == ends]


@functools.cache
def _has_sock_diag() -> bool:
    """Return whether sock_diag finds a socket. Linux without `tcp_diag` answers, but finds none."""
    if not hasattr(socket, "AF_NETLINK"):
        return False
    try:
        with socket.create_server(("127.0.0.1", 0)) as probe:
            return bool(_ask_sock_diag(probe.getsockname(), ("127.0.0.1", 0)))
    except OSError:
        return False


def _ask_sock_diag(local: Endpoint, remote: Endpoint) -> list[_Socket]:
    """Return the one socket that would get a packet from `remote` to `local`, if there is one."""
    family = _get_family(local[0])
    addresses = [socket.inet_pton(family, host) for host, _ in (local, remote)]
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, local[1], remote[1], *addresses, _NO_COOKIE)
    header = _HEADER.pack(_HEADER.size + len(request), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(header + request)
        reply = kernel.recv(1024)  # The kernel has queued it during `send`.
    _, kind, _ = _HEADER.unpack_from(reply)
    if kind != NLMSG_ERROR:
        return [_Socket(*_REPLY.unpack_from(reply, _HEADER.size))]
    code = -_ERROR.unpack_from(reply, _HEADER.size)[0]
    if code != errno.ENOENT:
        raise OSError(code, os.strerror(code))
    return []


def _read_tables(port: int) -> Iterator[_Row]:
    """Yield the TCP sockets whose local port is `port`."""
    text = (TABLES / "tcp").read_text()
    with suppress(FileNotFoundError):  # The kernel has no IPv6.
        text += (TABLES / "tcp6").read_text()
    suffix = f":{port:04X}"
    for line in text.splitlines():
        if suffix not in line:
            continue
        _, local, remote, state, _, _, _, user, _, inode, *_ = line.split()
        if local.endswith(suffix):
            found = _Socket(int(state, 16), int(user), int(inode))
            yield _Row(_parse_endpoint(local), _parse_endpoint(remote), found)


def _parse_endpoint(text: str) -> tuple[bytes, int]:
    """Read an entry such as `0100007F:1F40`, whose words have the machine's byte order."""
    host, port = text.split(":")
    words = [int(host[start : start + 8], 16) for start in range(0, len(host), 8)]
    address = struct.pack(f"={len(words)}I", *words)
    return _to_ipv6(address), int(port, 16)


def _pack(address: str) -> bytes:
    return _to_ipv6(socket.inet_pton(_get_family(address), address))


def _to_ipv6(address: bytes) -> bytes:
    """Map an IPv4 address, because the two ends of a connection can be of either family."""
    return _IPV4_PREFIX + address if len(address) == 4 else address


def _is_local(address: str) -> bool:
    """Return whether this machine has `address`. A listener on a wildcard would match any."""
    try:
        with socket.socket(_get_family(address), socket.SOCK_DGRAM) as probe:
            probe.bind((address, 0))
    except OSError:
        return False
    return True


def _get_family(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET
