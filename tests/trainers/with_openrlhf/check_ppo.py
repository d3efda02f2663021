"""OpenRLHF's PPO recipe, which finds the service on its own Ray cluster."""

import pytest
from trainers.runs import Run
from trainers.service import serving


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("openrlhf")) as service:
        yield Run(service, "openrlhf").start_openrlhf(steps=4).finish()


def test_each_sample_gets_its_reward(run):
    run.check()


def test_openrlhf_holds_every_gpu(run):
    assert run.free_gpus == 0
