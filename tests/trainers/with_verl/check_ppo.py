"""verl's PPO recipe over Ray, while the replica is killed and the service restarted."""

import os
import signal

import pytest
from support.processes import actors, pid
from support.serving import until
from trainers.runs import PPO, Run
from trainers.service import serving

WAITING = "which has returned no reward for"
RECOVERED = "Rewards arrive again"


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("ppo"), n_gpus=2) as service:
        run = Run(service, "ppo", n_gpus=2)
        run.pause_at(1, 3)
        run.start_verl(PPO, steps=4)

        with run.paused(1):
            [replica] = map(pid, actors("Replica", "reward").values())
            os.kill(replica, signal.SIGSTOP)
        until(lambda: service.get("/v1/status")["queue"]["running_tokens"])
        os.kill(replica, signal.SIGKILL)

        with run.paused(3):
            service.stop()
            run.outage_start = len(run.program.log)
        until(lambda: WAITING in run.program.log[run.outage_start :])
        service.start()
        yield run.finish()


def test_no_reward_is_wrong_or_missing(run):
    run.check(validated=[0, 2, 4])


def test_the_trainers_log_reports_the_outage_and_its_end(run):
    assert RECOVERED in run.program.log[run.outage_start :].partition(WAITING)[2]


def test_verl_holds_every_gpu(run):
    assert run.free_gpus == 0
