"""A reward function with torch's own allocator and errors."""

import asyncio

import pytest
from support import batch_functions

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.rewards.components import Components, Question
from cluster.rewards.plan import RewardPlan

pytestmark = pytest.mark.cards("L4")


def test_a_batch_that_does_not_fit_is_halved_and_sleep_frees_the_memory():
    async def sleep_and_score():
        await components.set_sleep_level(1)
        await components.set_sleep_level(0)
        return await components.compute([Question(("Hi", "abc"), {}, {"own"})] * 8, None)

    mib = 4096  # The card holds the weights and four responses, but not eight.
    reward = {"call": f"{batch_functions.__name__}:OnDevice", "kwargs": {"mib": mib}}
    reward |= {"batch": 8, "gpus": 1, "timeout_s": 600}
    config = parse_config(ClusterConfig, {"rewards": {"own": reward}})
    components = Components(RewardPlan.from_config(config))

    rows = asyncio.run(sleep_and_score())

    assert [row["own"].value for row in rows] == [3] * 8
    assert [row["own"].parts for row in rows] == [{"n_samples": 4, "mib_in_sleep": 0}] * 8
