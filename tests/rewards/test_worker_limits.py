"""What a worker needs for loading does not count against its limits."""

import os

import pytest

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.rewards.components import Components, Question
from cluster.rewards.plan import RewardPlan
from cluster.rewards.workers.limits import MAX_LOADING_REWARDS, FirstCall, FunctionLimits


def test_a_process_whose_calls_are_all_quick_loses_its_time_for_loading():
    limits = FunctionLimits(os.getpid(), 1024, FirstCall(seconds=40.0))
    for is_reward in [False, True] * MAX_LOADING_REWARDS:
        assert limits.load_s == 80
        limits.note_call()
        limits.note_result(is_reward)
    assert limits.load_s == 0


@pytest.fixture
def large_host(tmp_path, monkeypatch):
    """Make each new process reserve 3 GiB at its start, as the thread pools of many cores do."""
    code = "import mmap; pools = mmap.mmap(-1, 3 * 2**30, mmap.MAP_PRIVATE)"
    (tmp_path / "sitecustomize.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("OMP_NUM_THREADS", "64")


async def compute(reward, response, **fields):
    config = parse_config(ClusterConfig, {"rewards": {"own": reward | {"timeout_s": 600}}})
    components = Components(RewardPlan.from_config(config))
    [answer] = await components.compute([Question(("Solve.", response), fields, {"own"})], None)
    return answer["own"]


async def test_a_rule_has_its_whole_memory_limit_on_a_large_host(large_host):
    response = "Let me think. " * 100_000 + r"The answer is \boxed{\frac{2}{4}}."

    result = await compute({"rule": {"math": {}}}, response, answer="0.5")

    assert result.value == 1


async def test_a_rule_that_exceeds_its_memory_limit_still_fails(large_host):
    backtracking = {"rule": {"regex": {"pattern": "(?:(a)|b)*$"}}, "memory_mib": 64}

    result = await compute(backtracking, "ab" * 2_000_000)

    assert "exceeded its memory limit" in result.message


async def test_a_function_keeps_the_users_thread_variable(large_host, tmp_path):
    code = "import os\ndef count(response): return int(os.environ['OMP_NUM_THREADS'])"
    (tmp_path / "thread_count.py").write_text(code)

    result = await compute({"call": "thread_count:count"}, "Hi")

    assert result.value == 64
