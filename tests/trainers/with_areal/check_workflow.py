"""The manual's workflow for AReaL, with a model and a rule."""

import pytest
import torch
from PIL import Image
from support.public_templates import answer, user
from trainers import recipes
from trainers.reference import score_chat
from trainers.reward_code.documented import FAILED, WITH_LONG, write_module
from trainers.with_areal.episodes import LOGGER, Episode, run_episodes

from cluster.errors import NotReady

pytest_plugins = ["trainers.recipes"]
pytestmark = pytest.mark.usefixtures("service")
REWARDS = recipes.REWARDS
N_EPISODES = 128
IMAGE = "<|vision_start|><|image_pad|><|vision_end|>"


@pytest.fixture
def module(policy, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    return write_module("AReaL", policy, tmp_path)


def compute_reward(prompt, response, is_right):
    return recipes.MODEL_WEIGHT * score_chat([*prompt, answer(response)]) + is_right


def test_concurrent_episodes_get_their_own_rewards(module, policy):
    episodes = []
    expected = []
    for i in range(N_EPISODES - 1):
        prompt = [user(f"What is {i} + 5?")]
        is_right = i % 3 == 0
        response = rf"It is \boxed{{{i + 5 if is_right else i}}}."
        row = {"messages": prompt, "answer": str(i + 5), "prompt": "a column of the dataset"}
        episodes.append(Episode(row, response))
        expected.append(compute_reward(prompt, response, is_right))
    episodes.append(Episode(episodes[0].row, WITH_LONG[-1]))

    rewards = run_episodes(f"{module}.Workflow", episodes, policy)

    assert rewards == pytest.approx([*expected, FAILED], abs=1e-5)


def test_the_size_of_an_image_does_not_change_the_reward(module, policy, tmp_path):
    def process(images, text, **_):
        """Write one pad per pixel, as Qwen's processor does per patch."""
        pads = "<|image_pad|>" * images[0].width * images[0].height
        ids = policy(text.replace("<|image_pad|>", pads), return_tensors="pt")["input_ids"]
        return {"input_ids": ids, "mm_token_type_ids": 0 * ids, "pixel_values": torch.zeros(1)}

    source = (tmp_path / f"{module}.py").read_text()
    source = source.replace(".rlvr", ".vision_rlvr").replace("RLVR", "VisionRLVR")
    (tmp_path / "vision_workflow.py").write_text(source)
    prompt = [user(f"{IMAGE}What is 7 + 5?")]
    text = policy.apply_chat_template(prompt, tokenize=False, add_generation_prompt=True)
    images = [Image.new("RGB", (side, side)) for side in (1, 16, 32)]
    rows = [{"messages": text, "images": [image], "answer": "12"} for image in images]
    episodes = [Episode(row, r"\boxed{12}") for row in rows]

    rewards = run_episodes(
        "vision_workflow.Workflow", episodes, policy, processor=process, enable_thinking=False
    )

    assert rewards == pytest.approx([compute_reward(prompt, r"\boxed{12}", True)] * 3, abs=1e-5)


@pytest.mark.stops("service")
@pytest.mark.usefixtures("outage")
def test_an_outage_raises_and_areal_rejects_the_episodes(module, policy, caplog, monkeypatch):
    monkeypatch.setattr(LOGGER, "handlers", [caplog.handler])
    monkeypatch.setattr(LOGGER, "propagate", False)
    episodes = [Episode({"messages": [user("What is 7 + 5?")], "answer": "12"}, "12")] * N_EPISODES

    assert run_episodes(f"{module}.Workflow", episodes, policy) == [None] * N_EPISODES

    errors = [record.exc_info[0] for record in caplog.records if record.name == LOGGER.name]
    assert errors == [NotReady] * N_EPISODES
