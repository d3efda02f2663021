"""Hooks, clients and commands without a URL take the same service, and only the user's own."""

import asyncio
import os
import runpy
import socket
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from starlette.responses import JSONResponse
from support.http_server import listening
from support.other_user import make_foreign_socket

from cluster import AsyncHttpClient, HttpClient, rewards_of, socket_owners
from cluster.client import command_search, local_search
from cluster.config import HttpConfig
from cluster.errors import ConfigError, NotReady
from cluster.integrations import discovery
from cluster.integrations.service import HookService
from cluster.launch.serve.local_cluster import free_port
from cluster.offline.scorers import find_scorer
from cluster.runtime.registry import ServiceEntry, register_service
from cluster.serving.http.app import build_http_app

CHAT = [("Hi", "Hello")]
EXAMPLE = Path(__file__).parents[2] / "ops/examples/http_client.py"


class Neighbour:
    """Another user's socket, which keeps what it is sent and never answers."""

    def __init__(self, port):
        self.port = port
        self.socket = make_foreign_socket()

    def listen(self, *_):
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(("127.0.0.1", self.port))
        self.socket.listen()

    def read_received(self):
        received = b""
        self.socket.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                with self.socket.accept()[0] as connection:
                    received += connection.recv(2**16)
        return received


def open_async(score):
    return lambda chats: asyncio.run(score(chats))


def open_async_client(**options):
    async def score(chats):
        async with AsyncHttpClient(**options) as client:
            return await client.score(chats)

    return open_async(score)


CALLERS = {
    "hook": lambda: HookService().score,
    "async hook": lambda: open_async(HookService().score_async),
    "client": lambda: HttpClient().score,
    "async client": open_async_client,
    "command": lambda: find_scorer(None),
}


@pytest.fixture(params=CALLERS)
def open_caller(request):
    """Return a function that creates a caller without arguments, as a scoring function."""
    return CALLERS[request.param]


@pytest.fixture(autouse=True)
def default_port(url, tmp_path, monkeypatch):
    """Return the default port, which is free. No variable is set, and no Ray can be joined."""

    def refuse(*_):
        raise NotReady("no Ray cluster found")

    port = free_port()
    monkeypatch.delenv("REWARD_CLUSTER_URL")
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("REWARD_CLUSTER_PATIENCE_S", "20")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr("cluster.client.locate.get_connected_ray", lambda: None)
    monkeypatch.setattr(command_search, "_join", refuse)
    monkeypatch.setattr(discovery, "STARTUP_GRACE_S", 0)
    monkeypatch.setattr(local_search, "DEFAULT_URL", f"http://127.0.0.1:{port}")
    return port


@pytest.fixture
def neighbour(default_port):
    neighbour = Neighbour(default_port)
    with neighbour.socket:
        yield neighbour


@pytest.fixture
def app(scorer):
    return build_http_app(scorer, HttpConfig(), inspector=scorer)


@pytest.fixture
def expected(reward):
    return [reward(CHAT[0])]


def test_a_neighbour_on_the_default_port_gets_nothing(open_caller, neighbour):
    neighbour.listen()
    with pytest.raises((NotReady, ConfigError), match=r"another user.*set REWARD_CLUSTER_URL"):
        open_caller()(CHAT)
    assert neighbour.read_received() == b""


def test_the_example_sends_nothing_to_a_neighbour(neighbour, monkeypatch):
    monkeypatch.setattr("sys.argv", ["http_client.py"])
    neighbour.listen()
    with pytest.raises(ConfigError, match="belongs to another user"):
        runpy.run_path(str(EXAMPLE), run_name="__main__")
    assert neighbour.read_received() == b""


@pytest.mark.parametrize("name", ["reward", "other"])
def test_the_users_service_is_found_beside_a_neighbours(
    open_caller, neighbour, url, expected, name
):
    neighbour.listen()
    with register_service("a:1", [name], url):
        assert rewards_of(open_caller()(CHAT)) == expected
    assert neighbour.read_received() == b""


def test_a_neighbour_who_takes_over_the_port_gets_nothing(open_caller, neighbour, app, expected):
    with listening(app, neighbour.port):
        score = open_caller()
        assert rewards_of(score(CHAT)) == expected

    neighbour.listen()
    with pytest.raises(ConfigError, match="belongs to another user"):
        score(CHAT)
    assert neighbour.read_received() == b""


@pytest.fixture(params=["client", "async client"])
def open_retrying(request):
    """Return a function that creates a client, which calls `between` before each retry."""

    def open_client(between):
        async def pause(_):
            between()

        if request.param == "client":
            return HttpClient(pause=lambda _: between()).score
        return open_async_client(pause=pause)

    return open_client


def test_a_neighbour_who_starts_during_a_retry_gets_nothing(open_retrying, neighbour):
    with pytest.raises(ConfigError, match="belongs to another user"):
        open_retrying(neighbour.listen)(CHAT)
    assert neighbour.read_received() == b""


def test_a_client_waits_for_the_users_service(open_retrying, default_port, app, expected):
    with ExitStack() as stack:
        score = open_retrying(lambda: stack.enter_context(listening(app, default_port)))
        assert rewards_of(score(CHAT)) == expected


def test_a_connection_without_a_known_listener_is_retried(
    open_retrying, url, expected, monkeypatch
):
    owners = set()
    monkeypatch.setattr(local_search, "DEFAULT_URL", url)
    monkeypatch.setattr("cluster.client.own_url.find_listener_owners", lambda *_: owners)
    assert rewards_of(open_retrying(lambda: owners.add(os.geteuid()))(CHAT)) == expected
    assert owners == {os.geteuid()}


def test_a_named_url_is_used_whoever_owns_it(open_caller, url, expected, monkeypatch):
    monkeypatch.setenv("REWARD_CLUSTER_URL", url)
    monkeypatch.setattr("cluster.client.own_url.find_listener_owners", lambda *_: {65534})
    assert rewards_of(open_caller()(CHAT)) == expected


def test_a_system_that_reports_no_owners_needs_a_url(url, monkeypatch, tmp_path):
    monkeypatch.setattr(local_search, "DEFAULT_URL", url)
    monkeypatch.setattr(socket_owners, "_has_sock_diag", lambda: False)
    monkeypatch.setattr(socket_owners, "TABLES", tmp_path)
    with pytest.raises(ConfigError, match=r"cannot tell who listens.*REWARD_CLUSTER_URL"):
        HttpClient().score(CHAT)


@pytest.mark.parametrize(
    ("names", "has_default_port", "chosen"),
    [
        (["reward", "reward"], True, 0),
        (["other", "other"], True, 0),
        (["other", "reward"], True, 1),
        (["reward", "reward"], False, None),
    ],
)
def test_among_several_the_name_decides_and_then_the_port(
    default_port, monkeypatch, names, has_default_port, chosen
):
    ports = [default_port if has_default_port else free_port(), free_port()]
    urls = [f"http://127.0.0.1:{port}" for port in ports]
    services = [ServiceEntry("a:1", (name,), url, 1) for name, url in zip(names, urls, strict=True)]
    monkeypatch.setattr(local_search, "list_services", lambda: services)

    if chosen is None:
        with pytest.raises(NotReady, match=f"set REWARD_CLUSTER_URL to one of {', '.join(urls)}"):
            HttpClient()
    else:
        assert HttpClient().url == urls[chosen]


@pytest.mark.parametrize("names", [["judge"], ["judge", "second judge"]])
def test_the_default_port_precedes_services_of_other_names(
    open_caller, app, default_port, expected, monkeypatch, names
):
    """Neither `serve run` nor `serve --address` registers its service."""
    judge = JSONResponse({"/": "judge"})
    with listening(app, default_port), listening(judge) as (host, port):
        services = [ServiceEntry("a:1", (name,), f"http://{host}:{port}", 1) for name in names]
        monkeypatch.setattr(local_search, "list_services", lambda: services)
        assert rewards_of(open_caller()(CHAT)) == expected


def test_another_program_of_the_user_on_the_default_port_is_passed_over(
    open_caller, url, default_port, expected
):
    paths = []

    async def other_program(scope, receive, send):
        paths.append(scope.get("path"))
        await JSONResponse({}, 404)(scope, receive, send)

    with listening(other_program, default_port), register_service("a:1", ["other"], url):
        assert rewards_of(open_caller()(CHAT)) == expected

    assert paths.count("/-/routes") == 1  # No caller waits for it as for a Serve that starts.


def test_no_other_service_stands_in_while_the_default_one_starts(url, monkeypatch):
    monkeypatch.setattr(local_search, "DEFAULT_URL", url)
    starting = f"http://127.0.0.1:{free_port()}"
    with register_service("a:1", ["reward"], starting):
        assert HttpClient().url == starting


def test_no_caller_takes_another_application_than_the_named(open_caller, url, monkeypatch):
    monkeypatch.setattr(local_search, "DEFAULT_URL", url)
    monkeypatch.setenv("REWARD_CLUSTER_APP", "missing")
    with pytest.raises(NotReady, match="REWARD_CLUSTER_URL"):
        open_caller()(CHAT)


def test_a_hook_names_its_service_once(url, caplog):
    caplog.set_level("INFO", "cluster")
    with register_service("a:1", ["reward"], url):
        hook = HookService()
        assert hook.rewards(CHAT) == hook.rewards(CHAT)
    assert caplog.text.count(f"Using the reward service at {url}") == 1
