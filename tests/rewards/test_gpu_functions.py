"""Functions with `gpus`: how their processes share GPUs, and how they sleep."""

import asyncio

import psutil
import pytest
from support import batch_functions
from support.batch_functions import list_pids
from support.held_functions import let_calls_queue, list_calls, until

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.errors import ConfigError, NotReady
from cluster.rewards.components import Components, Question
from cluster.rewards.gpu_layout import GpuLayout
from cluster.rewards.plan import RewardPlan
from cluster.serving.config_checks import check_cluster_config


def load(function, folder):
    reward = {"call": f"{batch_functions.__name__}:{function}", "kwargs": {"folder": str(folder)}}
    reward |= {"batch": 2, "gpus": 0.5, "timeout_s": 600}
    config = parse_config(ClusterConfig, {"rewards": {"own": reward}})
    return Components(RewardPlan.from_config(config))


async def score(components, *responses):
    questions = [Question(("Hi", response), {}, {"own"}) for response in responses]
    return [row["own"].value for row in await components.compute(questions, None)]


@pytest.mark.parametrize(
    ("gpus_and_processes", "n_reserved", "devices"),
    [
        ([(0.25, 1)], 0.25, [["a"]]),
        ([(0.1, 3), (0.7, 1)], 1, [["a", "a", "a"], ["a"]]),
        ([(0.5, 3)], 2, [["a", "a", "b"]]),
        ([(0.25, 1), (2, 1), (0, 4)], 3, [["c"], ["ab"], []]),
    ],
)
def test_processes_are_packed_onto_few_gpus(gpus_and_processes, n_reserved, devices):
    rewards = {
        f"r{i}": {"call": "a:b", "gpus": gpus, "processes": processes}
        for i, (gpus, processes) in enumerate(gpus_and_processes)
    }
    layout = GpuLayout.of(parse_config(ClusterConfig, {"rewards": rewards}).rewards)

    assigned = layout.assign("abc")

    assert layout.n_reserved == n_reserved
    assert [["".join(each) for each in assigned.get(name, ())] for name in rewards] == devices


@pytest.mark.parametrize(
    ("reward", "message"),
    [
        ({"call": "a:b", "gpus": 1.5}, "rewards.own: `gpus` is 1.5"),
        ({"rule": {"exact": {}}, "gpus": 1}, "rewards.own: `gpus` applies only to a function"),
        ({"call": "a:b", "gpus": 2}, r"rewards.own need 2 GPU\(s\) on one node, but .* names 1"),
    ],
)
def test_a_wrong_setting_is_refused(reward, message):
    values = {"rewards": {"own": reward}, "replica": {"shared_gpus": [0]}}
    with pytest.raises(ConfigError, match=message):
        check_cluster_config(parse_config(ClusterConfig, values))


@pytest.mark.thorough
def test_a_class_needs_both_methods_or_neither(tmp_path):
    with pytest.raises(ConfigError, match="only one of the methods `sleep` and `wake`"):
        load("NeverWakes", tmp_path)


async def test_sleep_waits_for_the_running_batch_and_samples_wait_for_waking(tmp_path):
    components = load("Sleeper", tmp_path)
    (tmp_path / "hold").touch()
    running = asyncio.create_task(score(components, "a", "b"))
    await until(lambda: list_calls(tmp_path))

    falling_asleep = asyncio.create_task(components.set_sleep_level(1))
    await let_calls_queue()
    waiting = asyncio.create_task(score(components, "c", "d"))
    await let_calls_queue()
    (tmp_path / "hold").unlink()
    await falling_asleep
    assert await running == [1, 1]

    await components.set_sleep_level(1)
    await components.set_sleep_level(0)
    assert await waiting == [1, 1]
    assert list_calls(tmp_path) == [["a", "b"], "sleep", "wake", ["c", "d"]]
    assert len(list_pids(tmp_path)) == 1


@pytest.mark.thorough
@pytest.mark.parametrize(("function", "level"), [("Lengths", 1), ("Sleeper", 2)])
async def test_without_methods_or_at_level_2_the_process_ends(tmp_path, function, level):
    components = load(function, tmp_path)

    await components.set_sleep_level(level)
    assert not psutil.pid_exists(*list_pids(tmp_path))

    await components.set_sleep_level(0)
    assert len(list_pids(tmp_path)) == 2
    assert await score(components, "abc") == [3]


@pytest.mark.thorough
async def test_samples_outlast_a_failure_to_wake(tmp_path):
    components = load("Sleeper", tmp_path)
    await components.set_sleep_level(1)
    waiting = asyncio.create_task(score(components, "abc"))

    (tmp_path / "full").touch()
    with pytest.raises(NotReady, match=r"reward 'own': .* OutOfMemoryError"):
        await components.set_sleep_level(0)

    (tmp_path / "full").unlink()
    await components.set_sleep_level(0)
    assert await waiting == [3]
