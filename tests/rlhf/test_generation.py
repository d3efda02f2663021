"""Generation with an OpenAI-compatible server, either external or started by the run."""

import asyncio
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from subprocess import PIPE, Popen
from threading import Thread

import httpx
import psutil
import pytest
from support.dying import TEST_TIMEOUT_S
from support.generation_server import count_served, stand_in_command
from support.judge_server import judge_server, said

from cluster.errors import ConfigError, NotReady
from cluster.rlhf.config import GenerationConfig, Sampling
from cluster.rlhf.iterative import completions, generation
from cluster.rlhf.iterative.chat_format import ChatFormat

CHATS = [[{"role": "user", "content": f"Say {i}."}] for i in range(3)]
YES = said(" Yes. ", finish_reason="stop")
BUSY = (503, "busy", {})
BASE_EOS_FORMAT = ChatFormat("", [1, 4], ["<|eot_id|>"], [4])
VLLM_FIELDS = {"stop_token_ids", "skip_special_tokens", "spaces_between_special_tokens"}
REMOTE = "http://generator.invalid"
RELEASES = Path(__file__).parents[1] / "release"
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
    folder = tmp_path / "policy"
    folder.mkdir()
    server.replies = [YES | {"model": str(folder)}]
    texts(generator(url=server.url))
    assert len({asked.pop("seed") for asked in server.asked}) == 6
    requested = json.loads(server.asked[-1].pop("generation_config"))
    assert requested["do_sample"] is True
    assert requested["top_k"] == 0
    sampling = {"temperature": 0.5, "top_p": 1.0, "max_tokens": 9}
    sampling |= {"skip_special_tokens": False, "spaces_between_special_tokens": False}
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


@pytest.mark.parametrize("explain", [json.dumps, lambda _: "unsupported"], ids=["all", "none"])
@pytest.mark.parametrize("unknown", ["generation_config", "stop_token_ids"])
def test_only_the_rejected_field_is_dropped_whichever_the_error_names(server, unknown, explain):
    server.replies = [lambda asked: (400, explain(asked), {}) if unknown in asked else YES]
    source = generator(url=server.url)
    source.chat_format = ChatFormat("", [1, 4])
    assert texts(source) == [["Yes."] * 2] * 3
    assert {"generation_config", "stop_token_ids"} - server.asked[-1].keys() == {unknown}


def test_transformers_serve_gets_the_stop_tokens_in_its_generation_config(server):
    def reply(asked):
        if unknown := asked.keys() & VLLM_FIELDS:
            return 422, f"Unexpected fields in the request: {unknown}", {}
        answer = said("", finish_reason="stop") if "logit_bias" in asked else YES
        return answer | {"model": "policy@main"}

    server.replies = [reply]
    source = generator(url=server.url)
    source.chat_format = BASE_EOS_FORMAT
    assert texts(source) == [["Yes."] * 2] * 3
    assert json.loads(server.asked[-1]["generation_config"])["eos_token_id"] == [1, 4]


def test_a_response_that_passes_the_end_of_its_turn_is_cut_there(server):
    probed = said("<|eot_id|><|eot_id|>", finish_reason="length")
    server.replies = [probed, said("Yes.<|eot_id|>And", finish_reason="length")]
    source = generator(url=server.url)
    source.chat_format = BASE_EOS_FORMAT
    [[sample]] = source.sample(CHATS[:1], Sampling(n=1), 0)
    assert (sample.text, sample.finished) == ("Yes.", True)


@pytest.mark.parametrize("reply", [said("", finish_reason="length"), YES, (400, "no bias", {})])
def test_a_server_that_hides_the_end_of_a_turn_is_refused_before_any_response(server, reply):
    server.replies = [reply]
    source = generator(url=server.url)
    source.chat_format = BASE_EOS_FORMAT
    with pytest.raises(ConfigError, match=r"set `eos_token_id` to \[1, 4\]"):
        texts(source)
    assert all(asked["logit_bias"] == {"4": 100} for asked in server.asked)


@pytest.mark.parametrize("n_aborts", [1, 2])
def test_an_aborted_response_is_requested_again_and_at_last_skipped(server, n_aborts):
    server.replies = [*[said("Ye", finish_reason="abort")] * n_aborts, YES]
    assert texts(generator(url=server.url)) == [["Yes."] * n for n in (3 - n_aborts, 2, 2)]


@pytest.mark.thorough
def test_a_server_that_begins_to_abort_stops_the_stage_and_loses_nothing(server, sample_logged):
    server.replies = [echo_seed, said("Ye", finish_reason="abort")]
    with pytest.raises(NotReady, match="aborted 17 requests"):
        sample_logged(n=8)
    server.replies = [echo_seed]
    assert sample_logged(n=8)[1] == 23


def test_requests_that_a_working_server_always_aborts_are_skipped(server, sample_logged, capsys):
    seeds = [int(text.split()[-1]) for text in sample_logged(n=32)[0]]
    Path("responses").unlink()
    aborted = said("Ye", finish_reason="abort")
    server.replies = [lambda asked: echo_seed(asked) if asked["seed"] % 2 else aborted]
    for _ in range(2):
        kept, _ = sample_logged(n=32)
        assert [int(text.split()[-1]) for text in kept] == [seed for seed in seeds if seed % 2]
    assert f"skipped {96 - len(kept)} of 96" in capsys.readouterr().out


def test_a_first_prompt_that_is_always_aborted_does_not_stop_the_stage(server, sample_logged):
    def reply(asked):
        is_first = asked["messages"] == CHATS[0]
        return said("Ye", finish_reason="abort") if is_first else echo_seed(asked)

    server.replies = [reply]
    assert len(sample_logged([CHATS[0], *CHATS], n=16)[0]) == 32


def test_a_last_prompt_that_is_aborted_as_well_does_not_stop_it_either(server, sample_logged):
    def reply(asked):
        is_aborted = asked["messages"] == CHATS[0]
        return said("Ye", finish_reason="abort") if is_aborted else echo_seed(asked)

    server.replies = [reply]
    chats = [CHATS[0], CHATS[0], CHATS[1], CHATS[1], CHATS[0]]
    assert len(sample_logged(chats, n=16)[0]) == 32


def test_requests_are_sent_again_after_the_server_has_stopped_aborting(server, sample_logged):
    server.replies = [echo_seed, *[said("Ye", finish_reason="abort")] * 34, echo_seed]
    assert len(sample_logged(n=8)[0]) == 24


@pytest.mark.thorough
def test_a_server_that_keeps_a_slow_response_alive_does_not_time_out():
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            self.rfile.read(int(self.headers["Content-Length"]))
            self.send_response(200)
            self.end_headers()
            for _ in range(32):
                self.wfile.write(b" ")
                time.sleep(0.1)
            self.wfile.write(json.dumps(YES).encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as slow:
        Thread(target=slow.serve_forever, daemon=True).start()
        source = generator(url=f"http://127.0.0.1:{slow.server_port}/v1", timeout_s=3)
        [[sample]] = source.sample(CHATS[:1], Sampling(n=1), 0)
        slow.shutdown()

    assert sample.text == "Yes."


@pytest.mark.parametrize("no_proxy", ["127.0.0.1", "localhost,*", "http://127.0.0.1"])
def test_an_exempt_server_is_reached_without_the_proxy(server, monkeypatch, no_proxy):
    monkeypatch.setattr(completions, "is_this_machine", lambda host: False)
    server.replies = [YES]
    with judge_server() as proxy:
        monkeypatch.setenv("http_proxy", proxy.url.removesuffix("/v1"))
        monkeypatch.setenv("no_proxy", no_proxy)
        assert texts(generator(url=server.url)) == [["Yes."] * 2] * 3
        assert proxy.asked == []


def test_a_socks_proxy_is_left_to_httpx(server, monkeypatch):
    def connect_directly(**options):  # SOCKS needs an optional package.
        trusts_env.append(options.get("trust_env", True))
        return plain(**options | {"trust_env": False})

    plain = httpx.AsyncClient
    trusts_env = []
    server.replies = [YES]
    source = generator(url=server.url)
    monkeypatch.setattr(httpx, "AsyncClient", connect_directly)
    monkeypatch.setattr(completions, "is_this_machine", lambda host: False)
    monkeypatch.setenv("all_proxy", "socks5://127.0.0.1:1080")
    monkeypatch.setenv("no_proxy", "other.invalid")
    assert texts(source) == [["Yes."] * 2] * 3
    assert trusts_env == [True]


async def test_responses_are_generated_for_a_caller_that_runs_an_event_loop(server):
    assert asyncio.get_running_loop()
    server.replies = [YES]
    assert texts(generator(url=server.url)) == [["Yes."] * 2] * 3


def test_only_a_remote_server_is_reached_through_the_environments_proxy(server, monkeypatch):
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("http_proxy", server.url.removesuffix("/v1"))
    server.replies = [YES]
    texts(generator(url=server.url))
    with pytest.raises(ConfigError, match="404"):  # The scripted server forwards nothing.
        texts(generator(url=f"{REMOTE}/v1"))
    assert set(server.paths) == {f"{host}/v1/chat/completions" for host in ("", REMOTE)}


def echo_seed(asked):
    return said(f"é\u2028\ud800 {asked['seed']}", finish_reason="stop")


@pytest.fixture
def sample_logged(server, small_policy):
    """Return a function that samples with a log, and returns the texts and the requests' number."""

    def sample(chats=CHATS, seed=0, model=small_policy, stop_ids=(), **sampling):
        source = generator(url=server.url)
        before = len(server.asked)
        source.use(str(model))
        source.chat_format = ChatFormat("", stop_ids)
        samples = source.sample(chats, Sampling(**{"n": 2} | sampling), seed, Path("responses"))
        return [one.text for drawn in samples for one in drawn], len(server.asked) - before

    server.replies = [echo_seed]
    return sample


@pytest.mark.parametrize("damage", [b"", b'{"index": 5, "te', b"\0\0\n"])
def test_only_missing_and_rejected_responses_are_requested_again(server, sample_logged, damage):
    whole, _ = sample_logged()
    Path("responses").unlink()
    server.replies = [echo_seed, (400, "too long", {}), echo_seed, echo_seed, BUSY]
    with pytest.raises(NotReady):
        sample_logged()
    with Path("responses").open("ab") as log:
        log.write(damage)
    server.replies = [echo_seed]
    assert [sample_logged(), sample_logged()] == [(whole, 3), (whole, 0)]


@pytest.mark.parametrize(
    "change",
    [{"chats": CHATS[::-1]}, {"seed": 1}, {"temperature": 0.5}, {"stop_ids": [4]}, {"model": None}],
    ids=lambda change: next(iter(change)),
)
def test_responses_to_other_requests_are_not_reused(sample_logged, smallest_checkpoint, change):
    sample_logged()
    change = {"model": smallest_checkpoint} if "model" in change else change
    assert sample_logged(**change)[1] == 6


def test_responses_of_another_server_command_are_not_reused(small_policy, capsys):
    Path("server.py").write_text(SERVER.replace("= sys.argv", "= sys.argv[:3]"))
    runs = []
    for flags in ("", "", " --generation-config vllm"):
        with generator(command=f"'{sys.executable}' server.py {{model}} {{port}}{flags}") as source:
            source.use(str(small_policy))
            runs.append(source.sample(CHATS, Sampling(n=1), 0, Path("responses")))
    assert runs[0] == runs[1] != runs[2]  # A response names the server's process.
    assert capsys.readouterr().out.count("generation starts over") == 1


def test_responses_that_a_release_stored_are_reused():
    """The server's script does not exist, so every response must come from the log."""
    log = Path(shutil.copy(RELEASES / "0.9.0/responses.jsonl", "responses"))
    with generator(command="python3 server.py {model} {port}") as source:
        source.use(str(RELEASES / "fffa6e9/policy"))
        samples = source.sample(CHATS, Sampling(n=1), 0, log)
    assert [one.text for drawn in samples for one in drawn] == ["Stored by 0.9.0."] * 3


def test_a_changed_setting_that_gets_no_response_can_be_undone(server, sample_logged):
    whole, _ = sample_logged()
    server.replies = [BUSY]
    with pytest.raises(NotReady):
        sample_logged(seed=1)
    assert sample_logged() == (whole, 0)


def test_responses_of_another_model_are_not_stored(server, sample_logged):
    server.replies = [YES | {"model": "another"}]
    with pytest.raises(ConfigError, match="instead of this stage's policy"):
        sample_logged()
    server.replies = [echo_seed]
    assert sample_logged()[1] == 6


@pytest.mark.slow
@pytest.mark.parametrize("hard", [256, 2048])
def test_more_requests_than_open_files_are_served(tmp_path, hard):
    with_all = {"gather": 300} if hard > 300 else {}  # It responds once all are in flight.
    Path("run.py").write_text(f"""
import pathlib, resource
from cluster.rlhf.config import GenerationConfig, Sampling
from cluster.rlhf.iterative.generation import generator

command = {stand_in_command(tmp_path, **with_all)!r}
config = GenerationConfig(command=command, concurrency=300, retries=0, timeout_s=300)
with generator(config, "cpu", None, pathlib.Path("log"), print) as source:
    source.use("policy")
    source._prepare()  # The server keeps the test's limits.
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, {hard}))
    source.sample({CHATS}, Sampling(n=100), 0)
""")
    output = subprocess.check_output([sys.executable, "run.py"], text=True)
    assert count_served(tmp_path) == 300
    assert ("hard limit of 256 open files" in output) == (hard == 256)


def test_the_policy_must_be_listed_by_a_server_that_echoes_any_name(server, tmp_path, capsys):
    class Listing(server.RequestHandlerClass):
        def do_GET(self):
            self.send_response_only(200 if self.path == "/v1/models" and models else 404)
            self.end_headers()
            self.wfile.write(json.dumps({"data": models}).encode())

    folder = tmp_path / "policy"
    folder.mkdir()
    server.RequestHandlerClass = Listing
    server.replies = [YES | {"model": str(folder)}]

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
