"""The shipped config on real vLLM, started as a user does. Run `ops/vllm-check`."""

import os
import signal
import sys
from contextlib import closing

import numpy as np
import pytest
from support.architectures import plain_rewards
from support.serve_command import Program
from support.serving import config_file, until

from cluster import Encoding, HttpClient
from cluster.checkpoint import locate
from cluster.config.loader import packaged
from cluster.launch.serve.local_cluster import free_port


def test_serve_run_starts_the_shipped_config(lone_env, tmp_path):
    port = free_port()
    ids = np.arange(7, 50, dtype=np.int32)
    changes = {
        "http_options.port": port,
        "args.engine.device": "cpu",
        "args.engine.dtype": "float32",
        "Replica.user_config.model": "tiny",
        "Replica.user_config.revision": None,
        "Replica.ray_actor_options.num_gpus": 0,
        "Replica.ray_actor_options.runtime_env.py_executable": os.environ["TEST_VLLM_PYTHON"],
    }
    file = config_file(tmp_path, changes, packaged("serve_vllm.yaml"))
    words = [sys.executable, "-m", "ray.serve.scripts", "run", file]

    process = Program(words, lone_env, tmp_path / "log")
    try:
        process.wait_for("Serving tiny at revision")
        with closing(HttpClient(f"127.0.0.1:{port}")) as client:
            until(client.ready)
            (score,) = client.score([ids], strict=True)
            assert "vLLM" in client.model().hardware
    finally:
        process.end(signal.SIGINT)

    assert [score.reward] == pytest.approx(plain_rewards(locate("tiny"), [Encoding(ids)]), abs=2e-4)
