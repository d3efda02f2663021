"""The reward functions that each release pickled still score, with their settings."""

import asyncio
import inspect
import pickle
from pathlib import Path

import pytest

RELEASES = sorted(path.parent for path in Path(__file__).parents[1].glob("release/*/surface.json"))


@pytest.mark.parametrize("release", RELEASES, ids=lambda release: release.name)
def test_pickled_reward_functions_can_be_called(release, url, reward):
    for function in pickle.loads((release / "functions.pickle").read_bytes()):
        rewards = function(prompts=["Hi", "Hi"], completions=["Yes", "\ud800"])
        rewards = asyncio.run(rewards) if inspect.isawaitable(rewards) else rewards
        assert rewards == [reward(("Hi", "Yes")), -5.0]
        assert function.failed == -5.0
