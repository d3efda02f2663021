"""Functions with `gpus` in a service, on Ray's logical GPUs."""

from pathlib import Path

import psutil
import pytest
import ray
from ray import serve
from support import batch_functions
from support.batch_functions import list_pids
from support.held_functions import list_calls
from support.serving import client_of, deployed, get, until

from cluster import ClusterConfig, HttpClient, rewards_of
from cluster.config.loader import parse_config
from cluster.errors import ConfigError
from cluster.serving.app import assemble
from cluster.serving.rewards.gpus import check_rewards_block
from cluster.serving.status.status import snapshot

pytestmark = [pytest.mark.ray, pytest.mark.slow]
APP = "function-gpus"
MODULE = batch_functions.__name__
WHERE = {"call": f"{MODULE}:visible_gpu", "gpus": 0.25}


def make_reward(function, folder):
    return {"call": f"{MODULE}:{function}", "kwargs": {"folder": str(folder)}, "batch": 8}


@pytest.fixture(scope="module")
def gpu_node(ray_cluster):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("CUDA_VISIBLE_DEVICES", "5,6")
        patch.setenv("PYTHONPATH", str(Path(batch_functions.__file__).parents[1]), prepend=":")
        node = ray_cluster.add_node(num_cpus=2, num_gpus=2, object_store_memory=80 * 2**20)
    yield node
    ray_cluster.remove_node(node)


def test_missing_gpus_are_reported_before_anything_loads(gpu_node):
    config = parse_config(ClusterConfig, {"rewards": {"own": WHERE | {"gpus": 3}}})
    with pytest.raises(ConfigError, match=r"rewards.own need 3 GPU.* more than 2. Lower `gpus`"):
        assemble(config)
    with pytest.raises(ConfigError, match="set num_gpus: 3 there"):
        check_rewards_block(config, {"ray_actor_options": {"num_cpus": 4}})


def test_ray_reserves_the_gpu_and_a_service_without_a_model_sleeps(gpu_node, http_port, tmp_path):
    rewards = {"where": WHERE, "length": make_reward("Lengths", tmp_path) | {"gpus": 0.25}}
    config = parse_config(ClusterConfig, {"rewards": rewards})
    with deployed(config, APP, {}, route_prefix=f"/{APP}"), client_of(APP) as client:
        [score] = get(client.score.remote([("Hi", "abc")]))
        assert score.components["where"].value in (5, 6)
        until(lambda: ray.available_resources()["GPU"] == 2 - 0.5)

        http = HttpClient(f"http://127.0.0.1:{http_port}/{APP}")
        http.sleep()
        assert http.is_sleeping()
        assert snapshot(APP).queue.asleep == 1
        assert not psutil.pid_exists(*list_pids(tmp_path))

        waiting = client.score.remote([("Hi", "abc")])
        http.wake()
        assert rewards_of(get(waiting)) == [score.reward]
        assert snapshot(APP).queue.asleep == 0


def test_a_function_shares_a_trainers_gpu_and_sleeps_with_the_model(gpu_node, configure, tmp_path):
    rewards = {"quality": {"model": True}, "where": WHERE}
    rewards["length"] = make_reward("Sleeper", tmp_path) | {"gpus": 0.25}
    config = configure(rewards=rewards, replica={"shared_gpus": [6]})
    trainer = ray.util.placement_group([{"GPU": 2}])
    try:
        get(trainer.ready())
        serve.run(assemble(config), name=APP, route_prefix=None)
        with client_of(APP) as client:
            get(client.sleep.remote())
            assert list_calls(tmp_path) == ["sleep"]

            waiting = client.score.remote([("Hi", "abc")])
            get(client.wake.remote())
            [score] = get(waiting)
    finally:
        serve.delete(APP)
        ray.util.remove_placement_group(trainer)

    assert list_calls(tmp_path) == ["sleep", "wake", ["abc"]]
    assert score.components["where"].value == 6
    assert score.components["length"].value == 3
