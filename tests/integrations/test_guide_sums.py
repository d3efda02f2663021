"""The guide's sums state the trainer's own reward. tests/trainers runs them in the trainers."""

import re
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import torch

from cluster.data.trainer_values import get_trainer_reward

pytestmark = pytest.mark.usefixtures("url")
GUIDE = (Path(__file__).parents[2] / "ops/docs/other-trainers.md").read_text()


def load(trainer):
    source = re.search(rf"(?s)## {trainer}\n.*?```python\n(.*?)```", GUIDE)[1]
    names = {}
    exec(source.replace("Qwen/Qwen3-8B", ""), names)
    return names["reward_func"], names["service"]


@pytest.mark.parametrize("own", [0.5, [0.5], torch.tensor([0.5])])
def test_openrlhf(scorer, monkeypatch, own):
    module = SimpleNamespace(reward_func=lambda *_: {"rewards": own})
    monkeypatch.setitem(sys.modules, "my_reward", module)
    total, alone = load("OpenRLHF")
    sample = ["HiHello"], ["Hi"], ["4"]
    assert alone(*sample)["rewards"] + 0.5 == total(*sample)["rewards"]
    assert [get_trainer_reward(row) for [row] in scorer.rows] == [None, 0.5]


@pytest.mark.parametrize("key", [None, "score"])
async def test_slime(scorer, monkeypatch, key):
    module = SimpleNamespace(async_rm=AsyncMock(return_value={key: 0.5} if key else 0.5))
    monkeypatch.setitem(sys.modules, "slime.rollout.rm_hub", module)
    total, alone = load("slime")
    args = SimpleNamespace(reward_key=key)
    sample = SimpleNamespace(prompt="Hi", response="Hello", label="4", metadata={}, loss_mask=None)
    expected = await alone(args, sample) + 0.5
    assert await total(args, sample) == ({key: expected} if key else expected)
    assert [get_trainer_reward(row) for [row] in scorer.rows] == [None, 0.5]
