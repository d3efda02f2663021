"""Trainers and services are upgraded separately: released clients against the current service."""

import json
import os
import subprocess
from pathlib import Path

import httpx
import pytest
from support.releases import RELEASES
from support.serve_command import THROUGHPUT, python
from support.serving import expected, get, until

import cluster
from cluster.errors import ConfigError, InvalidInput
from cluster.serving import wire
from cluster.serving.status.status import snapshot

pytestmark = [pytest.mark.ray, pytest.mark.core]

ROOT = Path(__file__).parents[3]
CHAT = ("Hi", "Yes")
TRAINER = """
import asyncio, json, sys, ray, cluster
assert cluster.__file__.startswith(sys.argv[1])
ray.init(log_to_driver=False)
chats, service = [("Hi", "Yes"), []], cluster.RewardService("plain")
calls = [
    service.score(chats, 1, 300.0, transforms=["centre"]),
    [result for _, result in sorted(service.stream(chats, deadline_s=300.0))],
    asyncio.run(cluster.AsyncRewardService("plain").score(chats)),
    ray.get(cluster.connect("plain").score.remote(chats)),
    cluster.HttpClient(sys.argv[2]).score(chats),
]
print(json.dumps([[score.reward, score.revision, error.code] for score, error in calls]))
"""
STATUS = """
import os, sys, ray, cluster
from click.testing import CliRunner
from cluster.cli import main
assert cluster.__file__.startswith(sys.argv[1])
ray.init(log_to_driver=False)
# A client probes a service of its own version directly, and asks any other for plain data.
for cluster.__version__ in (sys.argv[2], "another"):
    words = ["status", "--app", "plain", "--once", "--interval", "0.1"]
    done = CliRunner().invoke(main, words, catch_exceptions=False)
    assert "RUNNING" in done.output and "replica" in done.output.lower(), done.output
os._exit(0)  # In Ray's exit handler, the thread of Serve's handles can exit with status 1.
"""


def is_in_history(commit):
    return subprocess.run(["git", "cat-file", "-e", commit], cwd=ROOT).returncode == 0


@pytest.fixture(scope="module")
def releases(tmp_path_factory):
    """A folder that the tests share, so that each release is unpacked and compiled once."""
    return tmp_path_factory.mktemp("releases")


# A shallow clone or a source archive has only the current code.
@pytest.fixture(params=[*(commit for _, commit in RELEASES if is_in_history(commit)), "current"])
def run_in_release(request, ray_cluster, plain_app, releases, tmp_path, monkeypatch):
    """Return a function that runs a program with one release's package."""
    release = request.param
    package = ROOT if release == "current" else releases / release
    if not package.exists():
        archive = subprocess.check_output(["git", "archive", release, "cluster"], cwd=ROOT)
        package.mkdir()
        subprocess.run(["tar", "-x", "-C", package], input=archive, check=True)
    monkeypatch.chdir(tmp_path)  # Ray adds the trainer's folder to its actors' import path
    env = os.environ | {"RAY_ADDRESS": ray_cluster.address}
    env["PYTHONPATH"] = os.pathsep.join([str(package), str(ROOT / "tests/support/forking")])
    if release == "current":
        env["FORK_SERVERS"] = ""  # The server's imports could hide one that the package lacks.
    else:
        env.pop(THROUGHPUT, None)  # Up to 0.10.0, `status` fails if its own process has the switch.
    script = tmp_path / "released_trainer.py"  # The fork server runs a program of this name.

    def run(program, argument):
        script.write_text(program)
        return python(script, package, argument, env=env)

    return run


def test_the_clients_of_each_release_get_correct_rewards(run_in_release, http_port, encoder):
    printed = run_in_release(TRAINER, f"http://127.0.0.1:{http_port}")
    result = [*expected(encoder, [CHAT]), "r1", "invalid_input"]
    assert json.loads(printed.splitlines()[-1]) == [result] * 5


@pytest.fixture(scope="module")
def job_of_token_ids(plain_app, http_port):
    """Add a job whose statistics lack the values that need text."""
    body = {"conversations": [{"ids": [20, 21, i]} for i in range(4)], "job": "ids", "step": 1}
    httpx.post(f"http://127.0.0.1:{http_port}/v1/score", json=body, timeout=None).raise_for_status()
    until(lambda: "ids" in snapshot(plain_app, 60.0).jobs)


@pytest.mark.slow
def test_the_status_of_each_release_reads_the_service(run_in_release, client, job_of_token_ids):
    run_in_release(STATUS, get(client.package_version.remote()))


def call(client, method, **arguments):
    return get(client.handle.remote(wire.make_request(method, arguments)))


def test_responses_are_plain_data(client):
    conversations = wire.conversations_to_record([CHAT, []])
    for response in (
        call(client, "score", conversations=conversations),
        call(client, "model"),
        call(client, "status", timeout_s=60.0),
    ):
        assert json.loads(json.dumps(response)).keys() == {"version", "value"}


def test_requests_of_a_newer_client_are_rejected_with_the_remedy(client):
    conversations = wire.conversations_to_record([CHAT])
    with pytest.raises(InvalidInput, match="no option 'novel'; upgrade the service"):
        wire.read_response(call(client, "score", conversations=conversations, novel=1))
    with pytest.raises(InvalidInput, match="no method 'novel'; upgrade the service"):
        wire.read_response(call(client, "novel"))
    with pytest.raises(ConfigError, match="client uses wire version 2"):
        wire.read_response(get(client.handle.remote({"version": 2})))


def test_status_of_another_version_is_read_through_the_service(plain_app, monkeypatch):
    direct = snapshot(plain_app, 60.0)
    assert direct.version == cluster.__version__
    monkeypatch.setattr(cluster, "__version__", "another")
    monkeypatch.setattr("cluster.serving.status.status.call_all_replicas", None)  # no direct probes
    reported = snapshot(plain_app, 60.0)
    assert reported.serves is True
    assert reported.models == direct.models
    assert reported.version == direct.version
    assert reported.totals.items >= direct.totals.items
