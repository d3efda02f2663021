"""`reward-cluster serve` and its callers, run as separate programs in an empty environment.

The scripts and requests of the README, the docs and `ops/examples` run unmodified.
"""

import itertools
import json
import re
import shlex
import sys
import venv
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from importlib.metadata import distribution, version
from pathlib import Path

import httpx
import psutil
import pytest
from support.plain_ray import brought_by
from support.processes import frozen
from support.serve_command import (
    LOOPBACK,
    TEST_TIMEOUT_S,
    own_environment,
    python,
    ray_node,
    run,
    started,
)
from support.serving import config_file, until

from cluster.launch.serve.local_cluster import free_port

pytestmark = pytest.mark.ray
ROOT = Path(__file__).resolve().parents[2]
NUMBER = r"-?\d+\.\d+"
RUN_WITH_OWN_RAY = """
import runpy, sys
from cluster.runtime.ray_patches import reserve_agent_ports
with reserve_agent_ports():  # A raylet otherwise aborts if its agents take over 15 s to start.
    runpy.run_path(sys.argv.pop(), run_name="__main__")
"""
RUN_SCRIPTS = """
import runpy, sys
for path in sys.argv[1:]:
    runpy.run_path(path, run_name="__main__")
"""


@pytest.fixture(scope="module")
def env(tmp_path_factory):
    """The service must keep to loopback by itself, and callers with a network address must join."""
    return own_environment(tmp_path_factory.mktemp("home"), loopback=False)


@pytest.fixture(scope="module")
def service(env):
    port = free_port()
    metrics_port = free_port()
    options = [f"--port={port}", f"--metrics-port={metrics_port}", "--drain=1"]
    with started(["serve", "--local", *options], env, Path(env["HOME"], "log")) as made:
        made.port = port
        made.metrics_port = metrics_port
        made.url = f"http://127.0.0.1:{port}"
        yield made


def code_block(page, containing):
    blocks = re.findall(r"^```\w*\n(.*?)^```", (ROOT / page).read_text(), re.M | re.S)
    [found] = [text for text in blocks if containing in text]
    return found


def run_for_error(arguments, env):
    done = run(arguments, env)
    assert done.returncode == 2, done.stderr
    return done.stderr.splitlines()[-1]


def status(env):
    done = run(["status", "--once", "--json", "--interval=0.1"], env)
    assert done.returncode == 0, done.stderr
    assert "INFO" not in done.stderr
    return json.loads(done.stdout.splitlines()[-1])


def find_pid(part, service):
    """Return the pid of the only process of a deployment or actor in the service's folder."""
    every = psutil.process_iter(["cmdline", "cwd"], ad_value=())
    own = (each for each in every if each.info["cwd"] == str(service.out.parent))
    [found] = [each.pid for each in own if f":{part}" in "".join(each.info["cmdline"][:1])]
    return found


def test_serve_prints_its_address_and_how_a_trainer_joins(service, env):
    assert re.search(f"\nServing on {service.url}, no keys, .*Ctrl-C to stop.\n", service.log)
    service.wait_for("  export ")
    [join] = re.findall(r"ray\.init\(address=\S+?\)", service.log)
    exports = dict(re.findall(r"^  export (\S+)=(\S+)$", service.log, re.M))
    assert "joined" in python("-c", f"import ray; {join}; print('joined')", env=env | exports)


def test_serve_prints_progress_and_writes_the_rest_to_a_file(service):
    assert service.log.startswith("Starting the service")
    assert "\nLoaded tiny in " in service.log
    assert re.search(r"(?s)\n\w+: 1 replica on .*Plan: .*\nServing on", service.log)
    assert not re.search(r"\x1b|pid=|DeprecationWarning", service.log), service.log
    path = re.search(r"The service's log is (\S+)", service.log)[1]
    assert "Loaded tiny in " in Path(path).read_text()


@pytest.mark.core
def test_a_local_service_listens_on_loopback_only_and_has_no_usage_collector(service):
    """Ray's dashboard process is the one that queries the cloud metadata endpoints."""
    hosts = set()
    programs = set()
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.cwd() == str(service.out.parent):
                programs.update(Path(word).name for word in process.cmdline()[:3])
                hosts.update(c.laddr.ip for c in process.net_connections() if c.status == "LISTEN")
    assert {"gcs_server", "raylet"} <= programs
    assert "dashboard.py" not in programs
    assert {host.removeprefix("::ffff:") for host in hosts} - {"::1"} == {"127.0.0.1"}


@pytest.mark.parametrize("own", ["2.99.0", "2.1.0"])
def test_a_ray_version_mismatch_names_the_versions_and_the_http_url(service, env, own):
    code = f"import ray; ray.__version__ = '{own}'; from cluster import connect; connect()"
    versions = f"{version('ray')}.*{own}" if own == "2.99.0" else f"{own}.*2.55 or later"
    output = run(["-c", code], env, program=[sys.executable]).stderr
    assert re.search(f"NotReady.*{versions}.*REWARD_CLUSTER_URL={service.url}", output)


@pytest.mark.core
def test_the_script_of_the_readme_and_the_example_trainers_get_rewards(service, env, tmp_path):
    readme = tmp_path / "readme.py"
    readme.write_text(code_block("README.md", "= connect()"))
    text = python("-c", RUN_SCRIPTS, readme, ROOT / "ops/examples/async_trainer.py", env=env)
    # This one starts a Ray of its own, and finds the service on its machine.
    own_ray = env | LOOPBACK | {"RAY_ADDRESS": "local"}
    text += python("-c", RUN_WITH_OWN_RAY, ROOT / "ops/examples/ppo_trainer.py", env=own_ray)
    better, worse = map(float, re.findall(f"^{NUMBER}$", text, re.M))
    assert better > worse
    lines = [rf"advantage \+{NUMBER}", rf"\[{NUMBER}, {NUMBER}, {NUMBER}\]", f"stream: .* {NUMBER}"]
    assert [len(re.findall(f"{line}\n", text)) for line in lines] == [6, 3, 3], text


@pytest.mark.parametrize("page", ["README.md", "ops/docs/index.md", "ops/docs/clients.md"])
@pytest.mark.core
def test_a_documented_request_gets_the_documented_response(service, page):
    text = code_block(page, "curl -s localhost:8000/v1/score -H")
    [body] = shlex.split(re.search(r"curl -s .*? -d ('.*?')", text, re.S)[1])
    response = httpx.post(f"{service.url}/v1/score", json=json.loads(body), timeout=TEST_TIMEOUT_S)
    better, worse, *failed = response.raise_for_status().json()["results"]
    assert [(each["item"], each["response"]) for each in (better, worse)] == [(0, 0), (0, 1)]
    assert better["reward"] > worse["reward"]
    assert all(each["error"]["message"] in " ".join(text.split()) for each in failed)


def test_the_http_client_gets_rewards_and_an_error_in_its_place(service, env):
    text = python(ROOT / "ops/examples/http_client.py", service.url, env=env)
    error = "3 no reward: item 3: the conversation is empty"
    assert re.match(rf"tiny at local-.*\n(\d {NUMBER}\n){{3}}{error}.*\nlowest -100.0\n", text)


def test_prometheus_finds_the_metrics_at_their_port_with_rays_token(service, env):
    token = {"Authorization": f"Bearer {Path(env['HOME'], '.ray/auth_token').read_text().strip()}"}
    url = f"http://127.0.0.1:{service.metrics_port}/metrics"
    until(lambda: "ray_reward_" in httpx.get(url, headers=token, timeout=TEST_TIMEOUT_S).text)
    own = f"{service.url}/metrics"
    until(lambda: "ray_reward_queued_items{" in httpx.get(own, timeout=TEST_TIMEOUT_S).text)


def test_other_commands_find_the_service_and_list_it_for_a_wrong_app(service, env, tmp_path):
    assert status(env)["models"][0]["model"] == "tiny"
    rows = tmp_path / "in.jsonl"
    rows.write_text('{"prompt": "Hi", "responses": ["Yes"]}')
    output = run_for_error(["annotate", rows, tmp_path / "out.jsonl", "--app=rewards"], env)
    assert re.search(r"no application 'rewards' .* which serves reward;", output)


def test_a_second_service_cannot_use_the_same_ports(service, env):
    second = ["serve", "--local", f"--metrics-port={service.metrics_port}", "--port"]
    assert f"listen on 127.0.0.1:{service.port}" in run_for_error([*second, service.port], env)
    assert "choose another --metrics-port" in run_for_error([*second, free_port()], env)


@pytest.mark.stops("service")
def test_shutdown_waits_for_an_unresponsive_batcher_and_names_it(service):
    with frozen(find_pid("Batcher", service)):
        assert service.end() == 0
    assert "press Ctrl-C again to stop now" in service.log
    assert "still in flight: no response from Batcher" in service.log


def test_a_second_terminal_learns_where_an_error_is_and_how_to_stop(lone_env, tmp_path):
    flags = [f"--port={free_port()}", "--engine.device=cpu"]
    again = [*flags, "--address=auto", "--non-blocking"]
    with started(["serve", "tiny", *flags], lone_env, tmp_path / "log") as service:
        output = run(["serve", "tiny", *again], lone_env).stdout
        pid = int(re.search(r"stop it with .*`kill (\d+)`", output)[1])
        assert run(["serve", "no/such-model", *again], lone_env).returncode != 0
        service.wait_for("its traceback are in")
        path = re.search(r"Cannot load .*\n.* traceback are in (\S+)", service.log)[1]
        assert "no/such-model" in Path(path).read_text().partition("Traceback")[2]
        psutil.Process(pid).terminate()
        assert service.wait(TEST_TIMEOUT_S) == 0


def test_a_failure_to_start_ray_is_reported_in_one_line(env, tmp_path):
    file = tmp_path / "file"
    file.touch()
    output = run_for_error(
        ["serve", "--local", f"--port={free_port()}"], env | {"RAY_TMPDIR": str(file)}
    )
    assert output.startswith("Error: Ray failed to start on this machine: ")


FIRST_PLAIN_ID = 6  # Leading pad and EOS tokens are removed, so two such chats would be equal.
N_REQUESTS = 59
N_CALLS = 100
DRAINED_TRAINER = f"""
import time, ray
from cluster import Score, connect
from cluster.serving.status.status import snapshot

def wait_for_chats(n):
    while not (now := snapshot("reward").queue) or now.queued_tokens + now.running_tokens < n * 101:
        time.sleep(0.1)

client = connect()
ray.get(client.ready.remote())
print("is ready")
wait_for_chats({N_REQUESTS})
refs = [client.score.remote([[300 + i, *range(100)]]) for i in range({N_CALLS})]
wait_for_chats({N_REQUESTS + N_CALLS})
print("all in flight")
while ray.get(client.score.remote([[1]], deadline_s=0.2))[0].code != "not_ready":
    pass
[streamed] = client.score_stream.options(num_returns="streaming").remote([[2]])
print("a stream is", ray.get(streamed)[1].code)
print("scored", sum(isinstance(item, Score) for [item] in ray.get(refs)))
"""


def check_niceness_and_that_only_the_replica_has_torch(service):
    for part in ("Replica", "Ingress", "RewardClient"):
        pid = find_pid(part, service)
        libraries = Path(f"/proc/{pid}/maps").read_text()
        assert "tokenizers" in libraries
        assert ("libtorch" in libraries) == (part == "Replica")
        assert psutil.Process(pid).nice() == psutil.Process(service.pid).nice()


def test_sigterm_finishes_accepted_work_rejects_new_work_and_cleans_up(tmp_path):
    """This service runs without the fork server, so its processes import what a user's would."""
    env = own_environment(tmp_path) | {"FORK_SERVERS": ""}
    port = free_port()
    changes = {"args.engine.token_budget": 200, "Replica.health_check_timeout_s": TEST_TIMEOUT_S}
    serve = ["serve", config_file(tmp_path, changes), f"--port={port}", f"--drain={TEST_TIMEOUT_S}"]
    train = [sys.executable, "-u", "-c", DRAINED_TRAINER]

    def score(first, **options):
        body = {"conversations": [{"ids": [first, *range(100)]}], **options}
        return httpx.post(f"http://127.0.0.1:{port}/v1/score", json=body, timeout=TEST_TIMEOUT_S)

    with (
        started(serve, env, tmp_path / "log") as service,
        started([], env, tmp_path / "trainer.log", says="is ready", program=train) as trainer,
        ThreadPoolExecutor(N_REQUESTS) as pool,
    ):
        processes = psutil.Process(service.pid).children(recursive=True)
        assert score(0).status_code == 200
        check_niceness_and_that_only_the_replica_has_torch(service)
        with frozen(find_pid("Replica", service)):
            accepted = pool.map(score, range(FIRST_PLAIN_ID, FIRST_PLAIN_ID + N_REQUESTS))
            trainer.wait_for("all in flight")
            service.terminate()
            later = (score(first, deadline_s=0.2) for first in itertools.count(200))
            rejected = next(response for response in later if response.status_code != 504)
            assert rejected.status_code == 503
            assert rejected.json()["error"]["code"] == "not_ready"
            trainer.wait_for("a stream is not_ready")
        assert [response.status_code for response in accepted] == [200] * N_REQUESTS
        trainer.wait_for(f"scored {N_CALLS}")
        assert trainer.wait(TEST_TIMEOUT_S) == service.wait(TEST_TIMEOUT_S) == 0
    assert not re.search("Traceback|still in flight", service.log)
    assert psutil.wait_procs(processes, timeout=TEST_TIMEOUT_S)[1] == []
    assert not list(tmp_path.glob("tmp/reward-cluster-*/*.json")), "the service is still registered"


JOINED_TRAINER = """
import ray
ray.init(address="auto")
from cluster import connect
print("reward", ray.get(connect().score.remote([("What is 7 + 5?", "12")]))[0].reward)
"""


@pytest.fixture
def trainers_ray(lone_env, tmp_path):
    """`ray start --head` in a virtual environment that has none of the service's packages."""
    venv.create(tmp_path / "venv", symlinks=True)
    [packages] = tmp_path.glob("venv/lib/python*/site-packages")
    for package in map(distribution, brought_by("ray")):
        for part in {file.parts[0] for file in package.files} - {"..", "__pycache__"}:
            with suppress(FileExistsError):
                (packages / part).symlink_to(package.locate_file(part))
    ray = [tmp_path / "venv/bin/python", "-c", "from ray.scripts.scripts import main; main()"]
    # Ray 2.61 starts only where it finds a token; older ones differ in what they do with it.
    run(["get-auth-token", "--generate"], lone_env, program=ray).check_returncode()
    start = f"start --head --block --port={free_port()} --include-dashboard=false --num-cpus=4"
    out = tmp_path / "ray.log"
    with ray_node(start.split(), lone_env, out, ray):
        yield


def test_on_a_trainers_ray_the_service_outlives_the_command(trainers_ray, lone_env, tmp_path):
    port = free_port()
    locked = lone_env | {"REWARD_CLUSTER_KEYS": "secret"}
    serve = ["serve", config_file(tmp_path, {}), "--address=auto", f"--port={port}"]
    with started(serve, locked, tmp_path / "log") as service:
        assert f"so the service uses {sys.executable}" in service.log
        assert re.search(
            r"1 key, .* The service keeps running after this command exits", service.log
        )
        assert service.end() == 0
    assert not re.search(r"Traceback|pid=|INFO", service.log), service.log
    assert httpx.get(f"http://127.0.0.1:{port}/v1/model", timeout=TEST_TIMEOUT_S).status_code == 401
    assert httpx.get(f"http://127.0.0.1:{port}/metrics", timeout=TEST_TIMEOUT_S).status_code == 401
    assert status(lone_env)["status"] == "RUNNING"
    assert re.search(f"^reward {NUMBER}$", python("-c", JOINED_TRAINER, env=lone_env), re.M)
