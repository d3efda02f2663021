"""Generation of responses by a server with OpenAI's API."""

import os
import signal
import subprocess
import sys
import time

import httpx
import psutil
import pytest
import torch
from support.dying import PATIENCE_S
from support.judge_server import judge_server, said

from cluster.errors import ConfigError, NotReady
from cluster.rlhf import generation
from cluster.rlhf.config import GenerationConfig, Sampling
from cluster.rlhf.generation import generator

CHATS = [[{"role": "user", "content": f"Say {i}."}] for i in range(3)]


def of(tmp_path, **settings):
    return generator(GenerationConfig(**settings), "cpu", torch.float32, tmp_path / "log", print)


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


def test_a_server_of_the_run_s_own_serves_each_policy_and_ends(tmp_path):
    (script := tmp_path / "server.py").write_text(SERVER)
    command = f"'{sys.executable}' '{script}' {{model}} {{port}}"
    with of(tmp_path, command=command, concurrency=4) as source:
        source.use("first")
        samples = source.sample(CHATS, Sampling(n=2), 0)
        url = source._url
        source.model = "renamed"  # the same weights, and no other server
        assert source.sample(CHATS, Sampling(n=2), 0) == samples
        source.use("second")
        [[later]] = source.sample(CHATS[:1], Sampling(n=1), 0)
    assert [[sample.text.split()[0] for sample in of] for of in samples] == [["first"] * 2] * 3
    assert later.text.startswith("second")
    with pytest.raises(httpx.ConnectError):
        httpx.get(f"{url}/models")


def test_a_running_server_is_asked_again_and_must_have_the_policy(tmp_path, monkeypatch):
    monkeypatch.setattr(generation, "PAUSE_S", 0.0)
    with judge_server() as server:
        answer = said(" Yes. ", finish_reason="stop") | {"model": "policy"}
        cut = said("No", finish_reason="length")
        server.replies = [(503, "busy", {}), answer, cut, answer]
        source = of(tmp_path, url=server.url, concurrency=1, retries=1)
        source.use("policy")
        sampling = Sampling(n=1, temperature=0.5, max_new_tokens=9)
        found = [(s.text, s.finished) for [s] in source.sample(CHATS, sampling, 0)]
        assert found == [("Yes.", True), ("No", False), ("Yes.", True)]
        asked = server.asked[-1]
        assert (asked["model"], asked["messages"]) == ("policy", CHATS[2])
        assert (asked["temperature"], asked["top_p"], asked["max_tokens"]) == (0.5, 1.0, 9)
        source.use("next")
        with pytest.raises(ConfigError, match="in place of this stage's 'next'"):
            source.sample(CHATS, sampling, 0)
        here = tmp_path / "policy"
        here.mkdir()
        monkeypatch.chdir(tmp_path)
        source.use("policy")
        server.replies = [answer | {"model": str(here)}]  # a server has a folder of its own
        source.sample(CHATS, sampling, 0)
        assert server.asked[-1]["model"] == str(here)
        source.use("next")
        server.replies = [(404, "no such model", {})]
        with pytest.raises(ConfigError, match="404: no such model"):
            source.sample(CHATS, sampling, 0)
        server.replies = [(503, "busy", {})]
        with pytest.raises(NotReady, match="busy"):
            source.sample(CHATS, sampling, 0)


def test_a_model_whose_name_only_begins_alike_is_another(tmp_path):
    with judge_server() as server:
        source = of(tmp_path, url=server.url)
        source.use("org/policy")
        server.replies = [said("Yes.", finish_reason="stop") | {"model": "org/policy@main"}]
        source.sample(CHATS, Sampling(n=1), 0)
        for other in ("org/policy-v2", "org/policy/stage-001", "org/policy@old"):
            server.replies = [said("Yes.", finish_reason="stop") | {"model": other}]
            with pytest.raises(ConfigError, match=f"generates with '{other}'"):
                source.sample(CHATS, Sampling(n=1), 0)


def test_a_command_that_serves_nothing_is_refused_with_its_last_words(tmp_path):
    source = of(tmp_path, command=f"{sys.executable} -c 'exit(\"no GPU for {{model}}\")' {{port}}")
    source.use("policy")
    with pytest.raises(ConfigError, match="no GPU for policy"):
        source.sample(CHATS, Sampling(), 0)


def test_a_prompt_that_the_server_refuses_has_no_response_and_the_others_have(tmp_path):
    with judge_server() as server:
        answer = said("Yes.", finish_reason="stop")
        server.replies = [answer, answer, (400, "5000 tokens are too many", {}), answer]
        heard = []
        settings = GenerationConfig(url=server.url, concurrency=1)
        source = generator(settings, "cpu", torch.float32, tmp_path / "log", heard.append)
        source.use("policy")
        found = source.sample(CHATS, Sampling(n=2, max_new_tokens=9), 0)
        assert [len(drawn) for drawn in found] == [2, 1, 2]
        [told] = [line for line in heard if "too many" in line]
        assert "1 of 6 requests" in told
        assert "'Say 1.'" in told
        server.replies = [(400, "no parameter `seed`", {})]
        with pytest.raises(ConfigError, match="no parameter `seed`"):
            source.sample(CHATS, Sampling(n=2, max_new_tokens=9), 0)


@pytest.mark.parametrize(
    ("command", "why"),
    [
        ("serve policy --port {port}", "needs `{model}`"),
        ("serve {model}", "needs `{port}`"),
        ("serve '{model} --port {port}", "open quote"),
    ],
)
def test_a_command_that_could_not_serve_each_policy_is_refused_at_once(tmp_path, command, why):
    with pytest.raises(ConfigError, match=why):
        of(tmp_path, command=command)


def ended(path):
    """Whether the process whose id is in the file `path` ends."""
    process, end = int(path.read_text()), time.monotonic() + PATIENCE_S
    while psutil.pid_exists(process) and time.monotonic() < end:
        time.sleep(0.02)
    return not psutil.pid_exists(process)


def test_what_a_crashed_server_has_started_ends_too(tmp_path):
    worker = tmp_path / "worker"
    command = f"sh -c 'sleep 3000 & echo $! > \"{worker}\"; exit 7' {{model}} {{port}}"
    source = of(tmp_path, command=command)
    source.use("policy")
    with pytest.raises(ConfigError, match="does not serve"):
        source.sample(CHATS, Sampling(), 0)
    assert ended(worker)


@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGKILL])
def test_an_interrupted_or_killed_run_ends_a_command_that_ignores_the_interrupt(tmp_path, how):
    script, pid = tmp_path / "run.py", tmp_path / "pid"
    command = f"trap '' INT; sleep 3000 & echo $! > '{pid}.new'; mv '{pid}.new' '{pid}'; wait"
    script.write_text(f"""
import signal
from pathlib import Path
from cluster.rlhf.child_process import ChildProcess

signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job's is ignored
list(ChildProcess(["sh", "-c", {command!r}], Path({str(tmp_path / "log")!r})).lines())
""")
    run = subprocess.Popen([sys.executable, str(script)], start_new_session=True)
    while not pid.exists():
        assert run.poll() is None
        time.sleep(0.02)
    os.killpg(run.pid, how)  # as Ctrl-C does
    run.wait()
    assert ended(pid)
