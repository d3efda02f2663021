"""A short form of ops/autoscaling/check.py: a trainer under Ray's real node autoscaler."""

import importlib
import os
import time
from pathlib import Path
from unittest.mock import patch

import numpy as np
import psutil
import pytest
import ray
from support.serving import until

from cluster import connect
from cluster.serving.autoscaling.bursts import QUIET_S
from cluster.serving.names import APP
from cluster.serving.runtime.ray_jobs import get_current_job_id
from cluster.serving.status import status

MAX_STEPS = 25


@pytest.fixture
def check(monkeypatch):
    """The script's module, with the shipped config deployed on a cluster of one-GPU nodes."""
    monkeypatch.syspath_prepend(Path(__file__).resolve().parents[2] / "ops" / "autoscaling")
    check = importlib.import_module("check")
    with patch.dict(os.environ), check.autoscaled_cluster(2, 1, idle_s=3) as address:
        # The queue alone never asks for a second replica.
        check.deploy(address, 1.0, {"max_replicas": 2}, acceptable_wait_s=0.1, target_drain_s=1000)
        yield check


def read_summary():
    while (summary := status.snapshot(APP).autoscaling) is None:
        time.sleep(0.5)
    return summary


@pytest.mark.ray
def test_a_node_is_added_ahead_of_a_jobs_steps_and_leaves_after_them(check):
    client, rng, job = connect(), np.random.default_rng(0), get_current_job_id()
    assert check.count_gpus() == {"replica": 1, "cluster": 1}

    def step_until(condition):
        for _ in range(MAX_STEPS):
            check.run_step(client, 4, rng)
            resume_at = time.monotonic() + QUIET_S + 3
            time.sleep(QUIET_S - 2)
            if condition():
                return
            time.sleep(max(0, resume_at - time.monotonic()))
        pytest.fail(f"not reached: {read_summary()}")

    step_until(lambda: check.count_gpus() == {"replica": 2, "cluster": 2})
    summary = read_summary()
    assert summary.jobs[job].period_s > QUIET_S
    assert summary.gpu_s_held > summary.gpu_s_used > 0
    assert summary.jobs[job].waited_s > 0
    assert "from 1 to 2 replicas" in check.read_decisions()[0]
    assert f"job {job}" in check.read_decisions()[0]

    controller = ray.get_actor("SERVE_CONTROLLER_ACTOR", "serve")
    psutil.Process(ray.get(controller.get_pid.remote())).kill()
    check.run_step(client, 4, rng)
    until(lambda: read_summary().gpu_s_used > summary.gpu_s_used)
    assert read_summary().jobs[job].gpu_s_used > summary.jobs[job].gpu_s_used, "not restored"

    until(lambda: check.count_gpus() == {"replica": 1, "cluster": 1})
