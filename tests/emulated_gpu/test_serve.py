"""The shipped config under Ray's own command, with only its model and its port changed."""

import sys
import time

import pytest
import yaml
from support.serve_command import TEST_TIMEOUT_S, started
from support.serving import SHIPPED

from cluster import HttpClient, Score
from cluster.launch.serve.local_cluster import free_port

SERVE = [sys.executable, "-m", "ray.serve.scripts"]


@pytest.mark.ray
@pytest.mark.cards("L4")
def test_serve_run_scores_with_the_shipped_config(llama_8b, lone_env, tmp_path):
    config = yaml.safe_load(SHIPPED.read_text())
    port = free_port()
    config["http_options"]["port"] = port
    replica, _ = config["applications"][0]["deployments"]
    replica["user_config"] = {"model": llama_8b}
    path = tmp_path / "serve.yaml"
    path.write_text(yaml.safe_dump(config))
    # Ray counts GPUs through NVML, which is not emulated.
    env = lone_env | {"RAY_OVERRIDE_RESOURCES": '{"GPU": 1}'}
    with (
        started(["run", path], env, tmp_path / "log", says="Submitted", program=SERVE) as server,
        HttpClient(f"http://127.0.0.1:{port}", patience_s=TEST_TIMEOUT_S) as client,
    ):
        deadline = time.monotonic() + TEST_TIMEOUT_S / 2
        while not client.ready():
            assert time.monotonic() < deadline, server.log
            time.sleep(0.5)
        (score,) = client.score([("What is 7 + 5?", "12")])
        info = client.model()
    assert isinstance(score, Score), score
    assert info.hardware.startswith("Emulated L4")
    assert info.execution_plan == (
        "fused triton layers, tree attention, prefix sharing, CUDA graphs up to 1280 tokens"
    )
