"""The manual's group builder for tinker-cookbook, with a model, a rule and a group reward."""

import asyncio
import copy
import pickle
from importlib import import_module

import numpy as np
import pytest
from support.public_templates import answer
from trainers import recipes
from trainers.reference import score_chat
from trainers.reward_code.documented import PROMPT, write_module
from trainers.with_tinker.groups import CUT, build_group, run_group

from cluster.errors import NotReady

pytest_plugins = ["trainers.recipes"]
pytestmark = pytest.mark.usefixtures("service")
REWARDS = recipes.REWARDS | {"brevity": {"rule": {"relative_length": "answer"}}}
SYSTEM = {"role": "system", "content": "Be brief."}
GROUPS = [
    [r"\boxed{12}", r"It is \boxed{13}.", r"Seven and five make \boxed{12}."],
    [r"I think that it is \boxed{11}.", r"So \boxed{12}", r"\boxed{1}"],
]


@pytest.fixture
def builder(policy, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    module = import_module(write_module("tinker-cookbook", policy, tmp_path))
    return build_group(module.Builder, policy, size=3, prefix=[SYSTEM])


def compute_rewards(responses):
    """Return the environment's rewards and the service's."""
    correct = np.array(["12" in text for text in responses], float)
    lengths = np.array([len(text) for text in responses])
    brevity = (lengths.mean() - lengths) / np.ptp(lengths)
    chats = [[SYSTEM, *PROMPT, answer(text)] for text in responses]
    quality = np.array([score_chat(chat) for chat in chats])
    return correct, recipes.MODEL_WEIGHT * quality + correct + brevity


def test_concurrent_groups_add_their_rewards_to_those_of_the_environment(builder, policy):
    async def run_all():
        return await asyncio.gather(*(run_group(builder, each, policy) for each in GROUPS))

    for responses, group in zip(GROUPS, asyncio.run(run_all()), strict=True):
        own, added = compute_rewards(responses)
        assert group.get_total_rewards() == pytest.approx(own + added, abs=1e-5)


def test_reasoning_is_not_the_answer_even_if_it_is_cut_off(builder, policy):
    policy = copy.deepcopy(policy)
    policy.add_tokens(["<think>", "</think>"])  # The renderer needs them as tokens.
    builder = build_group(type(builder), policy, size=3, prefix=[SYSTEM], template="qwen3_5")
    reasoning = r"Is it \boxed{12}"
    endings = ["?\n</think>\n\n\\boxed{12}", "?\n</think>\n\nI do not see", CUT]
    responses = [reasoning + ending for ending in endings]

    group = asyncio.run(run_group(builder, responses, policy))

    chats = [[SYSTEM, *PROMPT, answer(f"<think>\n{text}")] for text in responses]
    quality = np.array([score_chat(chat) for chat in chats])
    lengths = np.array([len(r"\boxed{12}"), len("I do not see"), 0])
    brevity = (lengths.mean() - lengths) / np.ptp(lengths)
    added = recipes.MODEL_WEIGHT * quality + [1, 0, 0] + brevity
    assert group.final_rewards_G == pytest.approx(added, abs=1e-5)


def test_the_builder_can_be_pickled_for_a_process_pool(builder):
    assert type(pickle.loads(pickle.dumps(builder))) is type(builder)


@pytest.mark.stops("service")
@pytest.mark.usefixtures("outage")
def test_an_outage_raises_or_skips_the_group(builder, policy):
    with pytest.raises(NotReady):
        asyncio.run(run_group(builder, GROUPS[0], policy))
    assert asyncio.run(run_group(builder, GROUPS[0], policy, catch_group_errors=True)) is None
