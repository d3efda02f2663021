"""An unreachable Hub is reported quickly, and local models cause no request to it."""

import os
import shutil
import subprocess
import sys

import pytest
from support.http_server import behaving

# Runs in a subprocess, because the Hub's libraries read their settings at import.
LOADS = """
from cluster import EngineConfig, OfflineScorer, evaluate, score_file
from cluster.rlhf.config import TrainConfig
from cluster.rlhf.policy import Policy
from cluster.rlhf.training.model import load_starting_model
from pytest import raises

OfflineScorer.load(EngineConfig(model="my/folder", numerics="reference"))
OfflineScorer.load(EngineConfig(model="some/model", numerics="reference"))
load_starting_model(TrainConfig(model="some/model"))
for load, *arguments in (
    (OfflineScorer.load, EngineConfig(model="nobody/scorer")),
    (Policy.load, "nobody/policy"),
    (load_starting_model, TrainConfig(model="nobody/start")),
    (score_file, "nobody/data", None),
    (evaluate, "pairs", "nobody/splits", ["tiny"]),
):
    with raises(Exception, match="and the hub at http://127.0.0.1:.* cannot be reached"):
        load(*arguments)
"""


@pytest.mark.slow
def test_an_unreachable_hub_gets_few_requests_and_cached_models_load(tmp_path, random_checkpoint):
    cache = tmp_path / "hub/models--some--model"
    requests = []
    shutil.copytree(random_checkpoint, cache / "snapshots/abc")
    (cache / "refs").mkdir()
    (cache / "refs/main").write_text("abc")
    shutil.copytree(random_checkpoint, tmp_path / "my/folder")

    def hang_up(connection):
        requests.append(connection.recv(4096))
        connection.close()

    with behaving(hang_up) as port:
        hub = {"HF_HUB_OFFLINE": "0", "HF_ENDPOINT": f"http://127.0.0.1:{port}"}
        env = os.environ | hub | {"HF_HOME": str(tmp_path)}
        subprocess.run([sys.executable, "-c", LOADS], env=env, cwd=tmp_path, check=True)
    assert len(requests) < 3 * 7  # seven loads; the Hub client tries each file six times
    assert b"my/folder" not in b"".join(requests)
