"""The kernel's word on who listens at an address, and on who has connected to one."""

import functools
import os
import socket
import struct

import pytest
from support.other_user import OTHER_USER, make_foreign_socket

from cluster import socket_owners
from cluster.socket_owners import find_caller, find_listener_owners

ME = os.geteuid()
FAMILIES = {
    "127.0.0.1": socket.AF_INET,
    "::1": socket.AF_INET6,
    "::ffff:127.0.0.1": socket.AF_INET6,
}


@pytest.fixture(autouse=True, params=["sock_diag", "no sock_diag", "no tcp_diag"])
def kernel(request, monkeypatch):
    """Make this kernel lack the protocol, as gVisor does, or only the module that knows TCP."""
    unknown = 31
    if request.param == "no sock_diag":
        monkeypatch.setattr(socket_owners, "NETLINK_SOCK_DIAG", unknown)
    if request.param == "no tcp_diag":
        monkeypatch.setattr(socket, "IPPROTO_TCP", unknown)
    probe = functools.cache(socket_owners._has_sock_diag.__wrapped__)
    monkeypatch.setattr(socket_owners, "_has_sock_diag", probe)


def listen(host):
    family = FAMILIES[host]
    return socket.create_server((host, 0), family=family, dualstack_ipv6=family == socket.AF_INET6)


def accept_endpoints(listener):
    """Return an accepted connection, and its two ends as a server sees them."""
    accepted, client = listener.accept()
    return accepted, (client[:2], accepted.getsockname()[:2])


@pytest.mark.parametrize(
    ("bound", "asked", "owners"),
    [
        ("127.0.0.1", "127.0.0.1", {ME}),
        ("127.0.0.1", "localhost", {ME}),
        ("127.0.0.1", "0.0.0.0", {ME}),
        ("127.0.0.1", "127.0.0.2", set()),
        ("127.0.0.1", "::1", set()),
        ("::1", "::1", {ME}),
        ("::1", "127.0.0.1", set()),
        ("::ffff:127.0.0.1", "127.0.0.1", {ME}),
    ],
)
def test_a_listener_is_found_at_the_addresses_that_reach_it(bound, asked, owners):
    with listen(bound) as listener:
        port = listener.getsockname()[1]
        assert find_listener_owners(asked, port) == owners
    assert find_listener_owners(asked, port) == set()


def test_a_port_that_is_only_reserved_has_no_listener():
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        assert find_listener_owners(*reserved.getsockname()) == set()


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_another_users_listener_and_connection_are_theirs(host):
    family = FAMILIES[host]
    with make_foreign_socket(family) as foreign:
        foreign.bind((host, 0))
        foreign.listen()
        assert find_listener_owners(*foreign.getsockname()[:2]) == {OTHER_USER}

    with listen(host) as listener, make_foreign_socket(family) as foreign:
        foreign.connect(listener.getsockname())
        accepted, ends = accept_endpoints(listener)
        with accepted:
            assert find_caller(*ends) == OTHER_USER


@pytest.mark.parametrize(
    ("bound", "called"),
    [
        ("127.0.0.1", "127.0.0.1"),
        ("::1", "::1"),
        ("127.0.0.1", "::ffff:127.0.0.1"),
        ("::ffff:127.0.0.1", "127.0.0.1"),
    ],
)
def test_a_caller_is_known_until_it_closes_its_socket(bound, called):
    with listen(bound) as listener:
        client = socket.create_connection((called, listener.getsockname()[1]))
        accepted, ends = accept_endpoints(listener)
        with accepted, client:
            assert find_caller(*ends) == ME

            client.shutdown(socket.SHUT_WR)
            assert find_caller(*ends) == ME

            client.close()
            assert find_caller(*ends) is None


def test_a_listener_on_the_port_of_a_caller_that_has_left_is_not_that_caller():
    with listen("127.0.0.1") as listener:
        # Unless the client binds, other connections may share its port, and keep it in use.
        client = socket.create_connection(listener.getsockname(), source_address=("127.0.0.1", 0))
        accepted, ends = accept_endpoints(listener)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        client.close()
        with accepted, socket.create_server(ends[0]):
            assert find_caller(*ends) is None


def test_a_connection_that_was_reset_has_no_caller():
    with (
        listen("127.0.0.1") as listener,
        socket.create_connection(listener.getsockname()) as client,
    ):
        accepted, ends = accept_endpoints(listener)
        accepted.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        accepted.close()
        with pytest.raises(ConnectionResetError):
            client.recv(1)

        assert find_caller(*ends) is None
