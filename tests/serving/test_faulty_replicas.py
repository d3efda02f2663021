"""A service whose replicas lack memory, or wake from a damaged host copy, loses no reward."""

import os
import re
from contextlib import closing
from pathlib import Path

import httpx
import pytest
import torch
from support.architectures import plain_rewards
from support.host_copies import list_copies
from support.processes import pid
from support.scoring import unrelated
from support.serving import TEST_TIMEOUT_S, client_of, deployed, until

from cluster import RewardService
from cluster.config import ClusterConfig, EngineConfig
from cluster.engine.device.host_memory import HostMemory, list_tensors
from cluster.engine.engine import Engine
from cluster.lab.chaos.damage import damage_replica, find_replicas
from cluster.serving.status.problems import render_head
from cluster.serving.status.status import snapshot

pytestmark = pytest.mark.ray

APP = "faulty"
N_REPLICAS = 2


@pytest.fixture(scope="module")
def service(ray_cluster, random_checkpoint, tmp_path_factory):
    registry = tmp_path_factory.mktemp("faulty") / "registry"

    def load(config):
        """Load an engine that offloads to a shared host copy, as it would on a GPU."""
        engine = Engine.load(config)
        memory = HostMemory(list_tensors(engine.model.module), registry)
        engine.sleep = lambda keep: memory.offload()
        engine.wake = memory.restore
        return engine

    settings = {"device": "cpu", "dtype": "float32", "max_tokens": 128, "token_budget": 256}
    config = ClusterConfig(engine=EngineConfig(model=str(random_checkpoint), **settings))
    with (
        deployed(config, APP, {"num_replicas": N_REPLICAS}, load, route_prefix=f"/{APP}"),
        client_of(APP) as actor,
        closing(RewardService(APP, client=actor)) as opened,
    ):
        yield opened


def assert_right_rewards(service, checkpoint, lengths):
    samples = unrelated(*lengths)
    ids = [sample.input_ids for sample in samples]
    scores = service.score(ids, deadline_s=TEST_TIMEOUT_S, strict=True)
    expected = plain_rewards(checkpoint, samples)
    assert [score.reward for score in scores] == pytest.approx(expected, abs=2e-4)


def erase_host_copy(process):
    links = Path(f"/proc/{process}/fd").iterdir()
    link = next(each for each in links if "reward-cluster-weights" in os.path.realpath(each))
    with link.open("r+b") as copy:
        copy.write(bytes(link.stat().st_size))


def test_a_replica_without_memory_costs_no_reward_and_stays(service, random_checkpoint):
    def run_out(*_):
        raise torch.OutOfMemoryError

    replicas = find_replicas(APP)
    victim = replicas[min(replicas)]
    assert damage_replica(victim, lambda each: setattr(each.forward, "compute_rewards", run_out))

    assert_right_rewards(service, random_checkpoint, range(40, 80))

    now = snapshot(APP, TEST_TIMEOUT_S)
    assert now.totals.retries
    assert not now.faulty_replicas
    assert damage_replica(victim, lambda each: delattr(each.forward, "compute_rewards"))


def test_a_damaged_host_copy_replaces_all_its_replicas(service, random_checkpoint, http_port):
    def list_alerts():
        page = httpx.get(f"http://127.0.0.1:{http_port}/{APP}/metrics", timeout=TEST_TIMEOUT_S)
        return set(re.findall(r'(?m)faulty_replica="(\w+)".* 1\.0$', page.text))

    replicas = find_replicas(APP)
    first, second = map(pid, replicas.values())
    service.sleep()
    assert list_copies(first) == list_copies(second)

    erase_host_copy(first)
    service.wake()
    assert_right_rewards(service, random_checkpoint, range(10, 30))

    until(lambda: replicas.keys().isdisjoint(find_replicas(APP)))
    service.sleep()
    service.wake()
    assert_right_rewards(service, random_checkpoint, range(30, 40))

    status = " ".join(map(str, render_head(snapshot(APP))))
    assert set(re.findall(r"Replica (\w+) of", status)) == set(replicas)
    until(lambda: list_alerts() == set(replicas))
