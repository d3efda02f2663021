"""The checks before a function with `gpus` is deployed, on clusters that are only described."""

import pytest
import yaml

from cluster.errors import ConfigError
from cluster.launch.serve import nodes
from cluster.launch.serve.capacity import check_gpu_count
from cluster.launch.serve.serve_config import iter_reward_apps, load_config_file
from cluster.launch.serve.short_file import expand
from cluster.runtime.placement import HEAD_RESOURCE

FUNCTION = {"call": "similarity.py:Similarity", "gpus": 0.25}
ALONE = {"rewards": {"similar": FUNCTION}}
WITH_MODEL = {
    "engine": {"model": "org/quality"},
    "rewards": {"quality": {"model": True}, "similar": FUNCTION},
}
NODES = {
    "head": ({HEAD_RESOURCE: 1}, {}),
    "cpu": ({"CPU": 8}, {}),
    "gpu": ({"GPU": 2}, {}),
    "chosen": ({"GPU": 2}, {"reward-cluster/shared-gpus": "true"}),
    "skipped": ({"GPU": 2}, {"reward-cluster/shared-gpus": "false"}),
}


@pytest.fixture
def load(tmp_path):
    def load_values(values, args=None):
        file = tmp_path / "rewards.yaml"
        file.write_text(yaml.safe_dump(values))
        return load_config_file(file, args or {})

    return load_values


def test_a_function_needs_room_beside_the_model(load):
    check_gpu_count(load(WITH_MODEL), 2)

    parts = r"1.25 GPUs \(0.25 for the functions of reward, 1 for reward\)"
    with pytest.raises(ConfigError, match=f"{parts}.* with --shared-gpus"):
        check_gpu_count(load(WITH_MODEL), 1)


def test_each_replica_of_rewards_needs_the_gpus_of_its_functions(load):
    full = expand(ALONE)
    full["applications"][0]["deployments"] = [{"name": "Rewards", "num_replicas": 5}]

    with pytest.raises(ConfigError, match=r"1\.25 for the functions of reward"):
        check_gpu_count(load(full), 1)


@pytest.mark.parametrize("replica", [{"shared_gpus": [0]}, {"gpus_may_join": True}])
def test_gpus_that_are_shared_or_may_join_are_not_counted(load, replica):
    assert check_gpu_count(load(WITH_MODEL | {"replica": replica}), 1) is None


@pytest.mark.parametrize(("gpus", "shared_gpus"), [(0.25, (6,)), (0, ())])
def test_without_a_model_only_a_function_with_gpus_shares_them(load, gpus, shared_gpus):
    values = {"rewards": {"similar": FUNCTION | {"gpus": gpus}}}

    [(_, config)] = iter_reward_apps(load(values, {"replica": {"shared_gpus": [6]}}))

    assert config.replica.shared_gpus == shared_gpus


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"rewards": {"similar": FUNCTION | {"gpus": 0}}}, {"head"}),
        ({}, {"gpu", "chosen", "skipped"}),
        ({"replica": {"shared_gpus": "all"}}, {"gpu", "chosen"}),
        ({"replica": {"shared_gpus": [0]}}, {"chosen"}),
    ],
    ids=["on the CPU", "reserved", "all shared", "some shared"],
)
def test_the_file_is_needed_where_the_function_may_run(load, monkeypatch, changes, expected):
    def probe_here(node, probe, runtime_env):
        _, found = probe()
        if found["files"]:
            asked.add(node)

    asked = set()
    described = [
        {"NodeID": name, "Alive": True, "Resources": resources, "Labels": labels}
        for name, (resources, labels) in NODES.items()
    ]
    monkeypatch.setattr("ray.nodes", lambda: described)
    monkeypatch.setattr(nodes, "submit_to_node", probe_here)
    monkeypatch.setattr("ray.get", lambda ref, timeout: ("", None))

    nodes.check_nodes(load(ALONE | changes), timeout_s=60)

    assert asked == expected
