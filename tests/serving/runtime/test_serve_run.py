"""Ray's `serve run`: the Ray that it starts is private, or it ends. Any other Ray is accepted.

ops/test-oldest runs these on a Ray that has no token by default, and whose replicas ignore it.
"""

import signal
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import psutil
import pytest
import yaml
from support.permissions import others_can_read
from support.serve_command import TEST_TIMEOUT_S, Program, find_ray_address, ray_node, run
from support.serving import until

from cluster.serving.deployment.local_cluster import free_port

SERVE_RUN = [sys.executable, "-m", "ray.serve.scripts", "run"]
RAY = [sys.executable, "-c", "from ray.scripts.scripts import main; main()"]
RULES = {"rewards": {"has_digit": {"rule": {"regex": {"pattern": r"\d"}}}}}


@pytest.fixture
def env(lone_env):
    """Without fork servers, Ray's processes are the command's descendants, as a user's are."""
    Path(lone_env["RAY_TMPDIR"]).chmod(0o755)
    return lone_env | {"FORK_SERVERS": "", "RAY_prestart_worker_first_driver": "0"}


@contextmanager
def serve_run(env, folder, *flags):
    port = free_port()
    app = {"name": "reward", "import_path": "cluster.serving.app:build", "args": RULES}
    http = {"host": "127.0.0.1", "port": port}
    config = {"proxy_location": "HeadOnly", "http_options": http, "applications": [app]}
    (folder / "config.yaml").write_text(yaml.safe_dump(config))
    command = Program([*SERVE_RUN, *flags, "config.yaml"], env, folder / "log")
    command.url = f"http://127.0.0.1:{port}"
    try:
        yield command
    finally:
        with suppress(psutil.NoSuchProcess):
            for process in psutil.Process(command.pid).children(recursive=True):
                with suppress(psutil.NoSuchProcess):
                    process.kill()
        command.end(signal.SIGKILL)


def score(command):
    def is_ready():
        assert command.poll() is None, command.log
        with suppress(httpx.TransportError):
            return httpx.get(f"{command.url}/readyz").is_success

    until(is_ready)
    body = {"conversations": [{"prompt": "7 + 5?", "responses": ["12", "Bananas."]}]}
    reply = httpx.post(f"{command.url}/v1/score", json=body, timeout=TEST_TIMEOUT_S)
    return [result["reward"] for result in reply.json()["results"]]


def list_processes(env):
    """Return the running processes that have inherited the test's Ray folder."""
    processes = psutil.process_iter(["environ"])
    folder = env["RAY_TMPDIR"]
    return [each for each in processes if (each.info["environ"] or {}).get("RAY_TMPDIR") == folder]


def count_ports_of_replicas(pid):
    """Return how many ports each replica listens on. Ray gives every worker one."""
    descendants = psutil.Process(pid).children(recursive=True)
    replicas = [each for each in descendants if "ServeReplica" in " ".join(each.cmdline())]
    return [sum(c.status == "LISTEN" for c in each.net_connections()) for each in replicas]


@pytest.mark.ray
def test_with_the_token_on_it_serves_without_open_files_or_replica_ports(env, tmp_path):
    with serve_run(env | {"RAY_AUTH_MODE": "token"}, tmp_path) as command:
        assert score(command) == [1, 0]
        assert count_ports_of_replicas(command.pid) == [1, 1, 1]
        assert not others_can_read(Path(env["RAY_TMPDIR"], "ray/session_latest/logs"))
        assert Path(env["HOME"], ".ray/auth_token").stat().st_mode & 0o777 == 0o600


@pytest.mark.ray
def test_a_ray_without_a_token_ends_with_all_its_processes(env, tmp_path):
    # Every version of Ray takes a misspelt mode for none, which is the default of older ones.
    with serve_run(env | {"RAY_AUTH_MODE": "tokn"}, tmp_path) as command:
        assert command.wait(TEST_TIMEOUT_S) == -signal.SIGUSR1
        _, alive = psutil.wait_procs(list_processes(env), timeout=10)

    assert "Write RAY_AUTH_MODE=token before the command" in command.log
    assert [each for each in alive if each.status() != psutil.STATUS_ZOMBIE] == []


@pytest.mark.ray
def test_a_users_own_cluster_without_a_token_is_accepted_and_left_open(env, tmp_path):
    env = env | {"RAY_AUTH_MODE": "tokn"}
    start = f"start --head --block --port={free_port()} --include-dashboard=false --num-cpus=2"
    with ray_node(start.split(), env, tmp_path / "ray.log", RAY) as node:
        address = find_ray_address(env["RAY_TMPDIR"])
        with serve_run(env, tmp_path, "--address", address) as command:
            assert score(command) == [1, 0]
            assert count_ports_of_replicas(node.pid) == [1, 1, 1]
            assert others_can_read(Path(env["RAY_TMPDIR"], "ray/session_latest/logs"))


@pytest.mark.thorough
def test_an_import_path_without_a_model_ends_with_the_refusal(lone_env):
    done = run(["cluster.serving.app:build"], lone_env, program=SERVE_RUN)

    assert done.returncode != 0
    assert "no model was specified" in done.stderr.splitlines()[-1]
