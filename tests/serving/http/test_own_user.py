"""A service without keys answers only its own user, over real connections."""

import http.client
import os
import socket
import threading
from contextlib import closing
from typing import get_args
from unittest.mock import Mock

import pytest
from starlette.testclient import TestClient
from support.http_server import listening
from support.other_user import make_foreign_socket
from support.serving import TEST_TIMEOUT_S, until

from cluster.serving.http import own_user
from cluster.serving.http.api_keys import KeyRing
from cluster.serving.http.dialects.table import map_descriptions, map_endpoints, map_probes
from cluster.serving.http.metrics_route import build_metrics_route
from cluster.types import Dialect

DIALECTS = list(get_args(Dialect))


@pytest.fixture(params=["second user", "without root"])
def make_strangers_socket(request, monkeypatch):
    """Return a factory of sockets that are not those of the service's user.

    Without root, the service believes that it is the other user.
    """
    if request.param == "second user":
        return make_foreign_socket
    monkeypatch.setattr(own_user, "os", Mock(geteuid=lambda: os.geteuid() + 1))
    return socket.socket


def connect_to(address, client):
    client.settimeout(TEST_TIMEOUT_S)
    client.connect(address)
    connection = http.client.HTTPConnection(*address)
    connection.sock = client
    return closing(connection)


def call(connection, method="GET", path="/v1/status", body=None, **headers):
    connection.request(method, path, body, headers)
    response = connection.getresponse()
    return response.status, response.read().decode()


def test_a_stranger_reaches_only_the_probes(http_app, scorer, make_strangers_socket):
    app = http_app(dialects=DIALECTS)
    app.include_router(build_metrics_route("reward", KeyRing(), False, Mock()))
    probes = {"/healthz", "/readyz", *(path for path in map_probes(DIALECTS) if "{" not in path)}
    guarded = [(method, path) for path, [method] in app.openapi()["paths"].items()]
    guarded += [("post", path) for path in map_endpoints(DIALECTS)]
    guarded += [("get", path) for path in map_descriptions(DIALECTS)]
    assert {("get", "/metrics"), ("get", "/v1/samples"), ("post", "/sleep")} < set(guarded)

    with listening(app) as address, connect_to(address, make_strangers_socket()) as stranger:
        for method, path in guarded:
            if path not in probes:
                status, text = call(stranger, method.upper(), path, Authorization="Bearer guess")
                assert status == 401, path
                assert "can set REWARD_CLUSTER_KEYS" in text, path
        assert {call(stranger, path=path)[0] for path in probes} == {200}
    assert scorer.asked == []
    assert scorer.sleep_level == 0


@pytest.mark.parametrize("access", ["key", "admin key", "open"])
def test_a_key_or_an_open_service_admits_a_stranger(
    http_app, monkeypatch, make_strangers_socket, access
):
    if access == "admin key":
        monkeypatch.setenv("REWARD_CLUSTER_ADMIN_KEYS", "secret")
    app = http_app(keys="secret" if access == "key" else None, open_to_network=access == "open")
    with listening(app) as address, connect_to(address, make_strangers_socket()) as stranger:
        assert call(stranger, Authorization="Bearer secret", Forwarded="for=a")[0] == 200
        assert call(stranger)[0] == (200 if access == "open" else 401)


@pytest.mark.parametrize("header", ["X-Forwarded-For", "Forwarded", "X-Real-IP"])
def test_each_request_of_a_kept_connection_is_judged_by_itself(http_app, header):
    with listening(http_app()) as address, connect_to(address, socket.socket()) as owner:
        # Like Serve's proxy, this server takes the client's address from X-Forwarded-For.
        own_address = "{}:{}".format(*owner.sock.getsockname())
        assert call(owner)[0] == 200

        status, text = call(owner, **{header: own_address})
        assert status == 401
        assert "came through a proxy" in text

        assert call(owner)[0] == 200


def test_a_stranger_does_not_inherit_the_owners_port(http_app):
    with listening(http_app()) as address:
        with connect_to(address, socket.socket()) as owner:
            port = owner.sock.getsockname()
            assert call(owner)[0] == 200
            owner.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, bytes([1, *[0] * 7]))

        foreign = make_foreign_socket()
        foreign.bind(port)
        with connect_to(address, foreign) as stranger:
            assert call(stranger)[0] == 401


def test_a_caller_that_has_closed_its_socket_is_nobody(http_app, metrics, scorer):
    """The kernel reports a closed socket as root's, whoever has opened it."""
    app = http_app()
    closed = threading.Event()

    async def slow_app(scope, receive, send):
        closed.wait(TEST_TIMEOUT_S)
        await app(scope, receive, send)

    with listening(slow_app) as address:
        with connect_to(address, socket.socket()) as caller:
            caller.request("POST", "/sleep")
        closed.set()
        until(lambda: metrics.totals.errors["unauthorized"])
    assert scorer.sleep_level == 0


@pytest.mark.parametrize("client", [None, ("192.0.2.1", 4000), ("a name", 1)])
def test_a_caller_whom_the_kernel_does_not_know_is_refused(http_app, client):
    unknown = TestClient(http_app(), "http://127.0.0.1:8000", client=client)
    assert unknown.get("/v1/status").status_code == 401
