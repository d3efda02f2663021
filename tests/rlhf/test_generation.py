"""Generation with an OpenAI-compatible server, either external or started by the run."""

import json
import os
import signal
import sys
from pathlib import Path
from subprocess import PIPE, Popen

import psutil
import pytest
from support.dying import TEST_TIMEOUT_S
from support.judge_server import judge_server, said

from cluster.errors import ConfigError, NotReady
from cluster.rlhf.config import GenerationConfig, Sampling
from cluster.rlhf.iterative import generation

CHATS = [[{"role": "user", "content": f"Say {i}."}] for i in range(3)]
YES, BUSY = said(" Yes. ", finish_reason="stop"), (503, "busy", {})
SERVER = """
import json, os, sys
from http.server import BaseHTTPRequestHandler, HTTPServer

_, model, port = sys.argv

class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response(200)
        self.end_headers()
        choice = {"message": {"content": f"{model} {os.getpid()}"}, "finish_reason": "stop"}
        self.wfile.write(json.dumps({"model": model, "choices": [choice]}).encode())

    do_POST = do_GET

HTTPServer(("127.0.0.1", int(port)), Handler).serve_forever()
"""


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(generation, "FIRST_RETRY_DELAY_S", 0.0)
    with judge_server() as server:
        yield server


def generator(**settings):
    config = GenerationConfig(concurrency=1, retries=1, **settings)
    source = generation.generator(config, "cpu", None, Path("log"), print)
    source.use("policy")
    return source


def texts(source):
    samples = source.sample(CHATS, Sampling(n=2, temperature=0.5, max_new_tokens=9), 0)
    return [[sample.text for sample in drawn] for drawn in samples]


def test_transient_errors_are_retried_and_a_rejected_request_is_skipped(server, capsys):
    server.replies = [BUSY, YES, YES | {"model": "policy@main"}, (400, "too long", {}), YES]
    assert texts(generator(url=server.url)) == [["Yes."] * n for n in (2, 1, 2)]
    message = capsys.readouterr().out
    assert all(part in message for part in ("1 of 6 requests", "too long", "'Say 1.'"))


def test_requests_have_the_sampling_settings_and_the_absolute_policy_path(server, tmp_path):
    (folder := tmp_path / "policy").mkdir()
    server.replies = [YES | {"model": str(folder)}]
    texts(generator(url=server.url))
    assert len({asked.pop("seed") for asked in server.asked}) == 6
    requested = json.loads(server.asked[-1].pop("generation_config"))
    assert (requested["do_sample"], requested["top_k"]) == (True, 0)
    sampling = {"temperature": 0.5, "top_p": 1.0, "max_tokens": 9}
    assert server.asked[-1] == {"model": str(folder), "messages": CHATS[2]} | sampling


@pytest.mark.parametrize(
    ("reply", "error", "message"),
    [
        (YES | {"model": "policy-v2"}, ConfigError, "instead of this stage's policy 'policy'"),
        (YES | {"model": "policy/stage-001"}, ConfigError, "used model 'policy/stage-001'"),
        (YES | {"model": "policy@old"}, ConfigError, "used model 'policy@old'"),
        ((404, "no such model", {}), ConfigError, "404: no such model"),
        ((400, "no parameter `seed`", {}), ConfigError, "no parameter `seed`"),
        (BUSY, NotReady, "busy"),
    ],
)
def test_a_server_that_cannot_serve_the_policy_aborts_the_run(server, reply, error, message):
    server.replies = [reply]
    with pytest.raises(error, match=message):
        texts(generator(url=server.url))


def test_a_server_that_rejects_unknown_fields_gets_only_standard_ones(server):
    rejection = (400, "extra fields are not permitted: generation_config", {})
    server.replies = [lambda request: rejection if "generation_config" in request else YES]
    assert texts(generator(url=server.url)) == [["Yes."] * 2] * 3
    assert len(server.asked) == 7


def test_the_policy_must_be_listed_by_a_server_that_echoes_any_name(server, tmp_path, capsys):
    class Listing(server.RequestHandlerClass):
        def do_GET(self):
            self.send_response_only(200 if self.path == "/v1/models" and models else 404)
            self.end_headers()
            self.wfile.write(json.dumps({"data": models}).encode())

    (folder := tmp_path / "policy").mkdir()
    server.RequestHandlerClass, server.replies = Listing, [YES | {"model": str(folder)}]
    for stale in ({"id": "start"}, {"id": str(folder), "root": "start"}):
        models = [stale]
        with pytest.raises(ConfigError, match=r"lists \['start'\], not this stage's policy"):
            texts(generator(url=server.url))
    for models in ([{"id": "start"}, {"id": str(folder)}], []):
        assert texts(generator(url=server.url)) == [["Yes."] * 2] * 3
        assert ("WARNING: Cannot read" in capsys.readouterr().out) == (not models)


def test_a_managed_server_is_started_and_stopped_for_each_policy():
    Path("server.py").write_text(SERVER)
    with generator(command=f"'{sys.executable}' server.py {{model}} {{port}}") as source:
        first = texts(source)[0][0]
        source.model = "renamed"  # a rename does not restart the server
        assert texts(source) == [[first] * 2] * 3
        source.use("next")
        models, processes = zip(first.split(), texts(source)[0][0].split(), strict=True)
    assert models == ("policy", "next")
    assert not any(psutil.pid_exists(int(process)) for process in processes)


@pytest.mark.parametrize(
    ("command", "why"),
    [
        ("run {port}", "`{model}`"),
        ("run {model}", "`{port}`"),
        ("'{model} {port}", "unclosed quote"),
    ],
)
def test_an_invalid_server_command_is_rejected_immediately(command, why):
    with pytest.raises(ConfigError, match=why):
        generator(command=command)


def test_a_crashed_servers_log_is_quoted_and_its_children_are_terminated():
    command = "sh -c 'sleep 3000 & echo $! > pid; echo no GPU for {model}; exit 7' {port}"
    with pytest.raises(ConfigError, match=r"exited, or was not ready.*\nno GPU for policy"):
        texts(generator(command=command))
    assert not psutil.pid_exists(int(Path("pid").read_text()))


@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGKILL])
def test_an_interrupted_or_killed_run_ends_a_command_that_ignores_the_interrupt(how):
    Path("run.py").write_text("""
import pathlib, signal
from cluster.rlhf.iterative.child_process import ChildProcess

signal.signal(signal.SIGINT, signal.default_int_handler)  # background jobs ignore SIGINT
command = ["sh", "-c", "trap '' INT; sleep 3000 & echo $!; wait"]
for line in ChildProcess(command, pathlib.Path("log")).lines():
    print(line, flush=True)
""")
    with Popen([sys.executable, "run.py"], stdout=PIPE, start_new_session=True) as run:
        sleeper = psutil.Process(int(run.stdout.readline()))
        os.killpg(run.pid, how)  # as Ctrl-C does
    sleeper.wait(TEST_TIMEOUT_S)
