"""A short job with `RewardManager`: GRPO over HTTP, with a flaky reward, `failed` and sleep."""

import os
import re
from unittest.mock import patch

import pytest
from trainers import reference
from trainers.runs import GRPO, SLEEPING, Run
from trainers.service import serving

MAX_TOKENS = 38
COMPONENTS = "+reward.reward_kwargs.components=[quality,digit]"
REWARDS = {
    "quality": {"model": True, "weight": 0.5},
    "digit": {"rule": {"regex": {"pattern": "[0-4]"}}, "weight": 2},
    "sandbox": {"call": "support.sandbox_client:reset_every_third"},
}


@pytest.fixture(scope="module")
def service(tmp_path_factory):
    changes = {"args.rewards": REWARDS, "args.engine.max_tokens": MAX_TOKENS}
    folder = tmp_path_factory.mktemp("grpo")
    log = folder / "sandbox.log"
    with patch.dict(os.environ, SANDBOX_LOG=str(log)), serving(folder, changes) as service:
        yield service


@pytest.fixture(scope="module")
def run(service):
    run = Run(service, "grpo")
    run.pause_at("update-1", 1)
    run.start_verl(GRPO, COMPONENTS, f"+reward.reward_kwargs.url={service.url}", module=SLEEPING)
    run.asleep = []
    for gate in ("update-1", 1):
        with run.paused(gate):
            run.asleep.append(service.get("/is_sleeping")["is_sleeping"])
    return run.finish()


def total(row):
    if len(reference.encode(row)) > MAX_TOKENS:
        return -5.0
    return 0.5 * reference.score(row) + 2 * bool(re.search("[0-4]", row["output"])) + 1


def test_each_sample_gets_its_total_or_the_failed_reward(run):
    rows = run.check(total, validated=[0, 2])
    assert 0 < sum(row["score"] == -5 for row in rows) < len(rows)


def test_the_run_has_outlasted_reset_connections(run, service):
    assert (service.folder / "sandbox.log").stat().st_size > 10


def test_verl_logs_the_components(run):
    assert "val-aux/chat/quality/mean@1" in run.program.log


def test_verl_holds_every_gpu(run):
    assert run.free_gpus == 0


def test_the_service_sleeps_only_during_updates(run, service):
    assert run.asleep == [True, False]
    assert not service.get("/is_sleeping")["is_sleeping"]
