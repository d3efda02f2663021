"""Which user owns a TCP socket of this machine, according to the kernel.

Each question is one lookup in the kernel's hash table, through sock_diag(7). It needs no privilege,
and takes the same time however many sockets are open, unlike a read of /proc/net/tcp. This module
imports only the standard library, because trainers' processes use it.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from typing import NamedTuple

Endpoint = tuple[str, int]

NETLINK_SOCK_DIAG = 4
SOCK_DIAG_BY_FAMILY = 20
NLM_F_REQUEST = 1
NLMSG_ERROR = 2
TCP_LISTEN = 10
_HEADER = struct.Struct("=IHH8x")
"""`nlmsghdr`: length, type and flags."""
_REQUEST = struct.Struct("!BB6xHH16s16s4x8s")
"""`inet_diag_req_v2`: family, protocol, both ports, both addresses and a cookie."""
_REPLY = struct.Struct("=xB62xII")
"""`inet_diag_msg`: state, user and inode."""
_ERROR = struct.Struct("=i")
_NO_COOKIE = b"\xff" * 8
_WILDCARDS = {"0.0.0.0": "127.0.0.1", "::": "::1"}
"""A connection to a wildcard address goes to loopback."""


class _Socket(NamedTuple):
    state: int
    user: int
    inode: int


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
        if _is_local(address) and (listener := _find_socket((address, port), (address, 0))):
            owners.add(listener.user)
    return owners


def find_caller(client: Endpoint, server: Endpoint) -> int | None:
    """Return the id of the user who owns the client's end of a connection.

    The result is None if that end is on another machine, or if its process has closed it.

    Raises:
        OSError: An address is not numeric, or this system does not report the owners of sockets.
    """
    found = _find_socket(client, server)
    # Without such a connection, the kernel returns any listener on the client's port. A closed
    # socket has no inode, and is reported as root's.
    if found is None or found.state == TCP_LISTEN or not found.inode:
        return None
    return found.user


def _find_socket(local: Endpoint, remote: Endpoint) -> _Socket | None:
    """Return the socket that would get a packet from `remote` to `local`."""
    if not hasattr(socket, "AF_NETLINK"):
        raise OSError(errno.EAFNOSUPPORT, "only Linux reports the owners of sockets")
    family = _get_family(local[0])
    addresses = [socket.inet_pton(family, host) for host, _ in (local, remote)]
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, local[1], remote[1], *addresses, _NO_COOKIE)
    header = _HEADER.pack(_HEADER.size + len(request), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
        kernel.send(header + request)
        reply = kernel.recv(1024)  # The kernel has queued it during `send`.
    _, kind, _ = _HEADER.unpack_from(reply)
    if kind != NLMSG_ERROR:
        return _Socket(*_REPLY.unpack_from(reply, _HEADER.size))
    code = -_ERROR.unpack_from(reply, _HEADER.size)[0]
    if code != errno.ENOENT:
        raise OSError(code, os.strerror(code))
    return None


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
