"""Functions and external judges score higher priorities first, and waiting samples age."""

import asyncio
import re

import pytest
from support import held_functions as held
from support.judge_server import judge_server, said

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.rewards.components import Components, Question
from cluster.rewards.judges.slots import Slots
from cluster.rewards.plan import RewardPlan
from cluster.rewards.workers.main import MAX_BATCH


def load(reward, **settings):
    config = parse_config(ClusterConfig, {"rewards": {"own": reward}, **settings})
    return Components(RewardPlan.from_config(config), scheduler=config.scheduler)


def start(components, responses, priority=0):
    questions = [Question(("Hi", response), {}, {"own"}) for response in responses]
    return asyncio.create_task(components.compute(questions, None, priority=priority))


@pytest.mark.parametrize(
    ("function", "n_at_once", "ageing_s", "n_before_urgent"),
    [
        ("blocking", 1, 5, 1),
        pytest.param("awaited", MAX_BATCH, 5, MAX_BATCH, marks=pytest.mark.thorough),
        pytest.param("blocking", 1, 1e-9, 1 + 10, marks=pytest.mark.thorough),
    ],
)
async def test_an_urgent_sample_passes_a_functions_queue_unless_that_has_aged(
    tmp_path, function, n_at_once, ageing_s, n_before_urgent
):
    reward = {"call": f"{held.__name__}:{function}", "kwargs": {"folder": str(tmp_path)}}
    components = load(reward | {"timeout_s": 600}, scheduler={"ageing_s": ageing_s})
    (tmp_path / "hold").touch()
    bulk = start(components, ["bulk"] * (n_at_once + 10))
    await held.until(lambda: len(held.list_calls(tmp_path)) == n_at_once)

    urgent = start(components, ["urgent"], priority=1000)
    await held.let_calls_queue()
    (tmp_path / "hold").unlink()
    await asyncio.gather(bulk, urgent)

    assert held.list_calls(tmp_path).index("urgent") == n_before_urgent


async def test_an_urgent_sample_passes_an_external_judges_queue(tmp_path, monkeypatch):
    def reply(request):
        held.record(tmp_path, re.search(r"bulk|urgent", request["messages"][0]["content"])[0])
        held.wait(tmp_path)
        return said("Score: 7")

    def count_and_acquire(*args, acquire=Slots.acquire):
        queued.append(args)
        return acquire(*args)

    queued = []
    monkeypatch.setattr(Slots, "acquire", count_and_acquire)
    (tmp_path / "hold").touch()
    with judge_server() as server:
        server.replies = [reply]
        components = load({"judge": {"url": server.url, "concurrency": 1}})
        bulk = [start(components, [f"bulk {i}"]) for i in range(5)]
        await held.until(lambda: len(queued) == 5)

        urgent = start(components, ["urgent"], priority=1000)
        await held.until(lambda: len(queued) == 6)
        (tmp_path / "hold").unlink()
        await asyncio.gather(*bulk, urgent)

    assert held.list_calls(tmp_path).index("urgent") == 1
