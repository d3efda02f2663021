"""A client that calls an ASGI app directly has no socket, and counts as the service's own user."""

import os

import pytest

from cluster.serving.http import own_user
from cluster.socket_owners import find_caller

MADE_UP_CLIENTS = {("testclient", 50000), ("127.0.0.1", 123)}
"""The addresses that Starlette's `TestClient` and httpx's `ASGITransport` state."""


@pytest.fixture(autouse=True, scope="session")
def _own_user_in_process():
    def find(client, server):
        return os.geteuid() if client in MADE_UP_CLIENTS else find_caller(client, server)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(own_user, "find_caller", find)
        yield
