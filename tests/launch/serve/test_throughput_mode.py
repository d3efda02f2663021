"""Commands and calls under `uv run` in a project's subfolder, with Serve's throughput mode on.

`TEST_SWITCHES="NAME=VALUE ..."` replaces that mode with other variables; see ops/test-switches.
"""

import json
import os
import shutil
import sys
from pathlib import Path

import httpx
import psutil
import pytest
import yaml
from support.serve_command import TEST_TIMEOUT_S, THROUGHPUT, Program, own_environment, started
from support.serving import config_file

from cluster.launch.serve.local_cluster import free_port

pytestmark = pytest.mark.ray
GRPC_LIMIT = 4 * 2**20
UV_RUN = '"$@" & trap "kill $!" TERM; wait $! || wait $!'
"""The script `run` of a shell named `uv`. Ray recognizes uv by these two words."""
LARGE_CALL = """
import numpy as np, ray
from cluster import connect, rewards_of
from cluster.serving.replica.backends import fake_reward

def check(scores, samples):
    assert rewards_of(scores) == [fake_reward(each, scores[0].revision) for each in samples]

client = connect("simulated")
step = list(np.random.default_rng(0).integers(10, 200, (8192, 1000), np.int32))
check(ray.get(client.score.remote(step)), step)
"""
WEIGHTS = """
from safetensors.torch import load_file
from cluster import RewardService
from cluster.checkpoint import locate

service = RewardService()
chats = [("What is 7 + 5?", "12")]
[before] = service.score(chats)
head = load_file(f"{locate('tiny')}/model.safetensors")["score.weight"]
service.update_weights({"score.weight": -head}, "negated", partial=True)
[after] = service.score(chats)
assert (after.reward, after.revision) == (-before.reward, "negated"), (before, after)
"""
CONTROLLER = """
import os, ray, cluster
cluster.connect()
controller = ray.get_actor("SERVE_CONTROLLER_ACTOR", "serve")
read = lambda self: (os.environ.get("MARK"), self.global_tracing_config.sampling_ratio)
print("controller:", *ray.get(controller.__ray_call__.remote(read)))
"""


def write_config(folder, port):
    """Write a config with the model `tiny`, and the application `simulated` without a model."""
    changes = {
        "http_options.port": port,
        "controller_options": {"runtime_env": {"env_vars": {"MARK": "set"}}},
        "tracing_config": {"sampling_ratio": 0.25},
    }
    file = config_file(folder, changes)
    config = yaml.safe_load(file.read_text())
    [real] = config["applications"]
    # Only on a Ray that `serve` starts is the limit higher.
    variables = {"RAY_SERVE_REPLICA_GRPC_MAX_MESSAGE_LENGTH": str(GRPC_LIMIT)}
    replica = {"backend": "sleep", "fake_gpu": {"flops": 6e17}}
    simulated = {
        "name": "simulated",
        "route_prefix": "/simulated",
        "import_path": real["import_path"],
        "runtime_env": {"env_vars": variables},
        "args": {"engine": {"model": "tiny", "device": "cpu"}, "replica": replica},
        "deployments": [{"name": "Replica", "ray_actor_options": {"num_cpus": 0}}],
    }
    config["applications"].append(simulated)
    file.write_text(yaml.safe_dump(config))
    return file


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    project = tmp_path_factory.mktemp("project")
    (project / "pyproject.toml").write_text('[project]\nname = "mine"\nversion = "0"\n')
    (project / "uv").symlink_to(shutil.which("bash"))
    folder = project / "subfolder"
    folder.mkdir()
    (folder / "run").write_text(UV_RUN)

    switches = os.environ.get("TEST_SWITCHES", f"{THROUGHPUT}=1").split()
    env = own_environment(project) | dict(each.split("=") for each in switches)
    program = [project / "uv", "run", sys.executable, "-m", "cluster"]
    port = free_port()
    arguments = ["serve", write_config(folder, port), "--drain=1"]
    with started(arguments, env, folder / "log", program=program) as made:
        made.wait_for("  export ")
        made.env = env
        made.program = program
        made.url = f"http://127.0.0.1:{port}"
        yield made


def run_beside(service, words, status=0):
    """Run a program in the service's folder, and return its output."""
    with Program(words, service.env, service.out.with_name("output")) as program:
        assert program.wait(TEST_TIMEOUT_S) == status, program.log
    return program.log


@pytest.mark.core
def test_serve_reports_its_replicas_and_uploads_nothing(service):
    assert "\nreward: 1 replica on cpu" in service.log
    assert "Traceback" not in service.log
    [line] = [line for line in service.log.splitlines() if "The service's log is" in line]
    session = Path(line.split()[-1]).parents[1]
    assert not list(session.glob("runtime_resources/working_dir_files/*"))


def test_the_controller_gets_its_options_and_keeps_its_tracing(service):
    assert "controller: set 0.25" in run_beside(service, [sys.executable, "-c", CONTROLLER])

    changed = service.out.with_name("changed.yaml")
    changed.write_text(service.out.with_name("config.yaml").read_text().replace("0.25", "0.5"))
    redeploy = [*service.program, "serve", changed, "--address=auto", "--non-blocking"]
    output = run_beside(service, redeploy, status=2)
    assert "refused `tracing_config`" in output
    assert "restart Serve" in output


def test_status_sleep_and_wake_work(service):
    def is_sleeping():
        reply = httpx.get(f"{service.url}/is_sleeping", timeout=TEST_TIMEOUT_S)
        return reply.json()["is_sleeping"]

    run_beside(service, [*service.program, "sleep"])
    assert is_sleeping()
    run_beside(service, [*service.program, "wake"])
    assert not is_sleeping()

    output = run_beside(service, [*service.program, "status", "--once", "--json", "--interval=0.1"])
    assert json.loads(output.splitlines()[-1])["status"] == "RUNNING"


@pytest.mark.core
def test_a_call_of_8192_long_samples_gets_every_reward(service):
    run_beside(service, [sys.executable, "-c", LARGE_CALL])


def test_a_response_may_exceed_the_limit_of_grpc(service):
    chats = [{"prompt": "Hi", "response": "\N{SNOWMAN}" * 600}] * 800
    url = f"{service.url}/v1/tokenize"
    reply = httpx.post(url, json={"conversations": chats}, timeout=TEST_TIMEOUT_S)

    assert reply.status_code == 200, reply.text
    assert len(reply.content) > GRPC_LIMIT


def test_the_weights_can_be_updated(service):
    run_beside(service, [sys.executable, "-c", WEIGHTS])


@pytest.mark.stops("service")
@pytest.mark.core
def test_a_signal_stops_the_service(service):
    [command] = psutil.Process(service.pid).children()

    assert service.end() == 0
    assert not command.is_running()
    assert "Traceback" not in service.log
