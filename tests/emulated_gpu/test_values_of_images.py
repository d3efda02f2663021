"""A model that sees, on the emulated GPU with computed values: rewards, a limit, and sleep."""

from dataclasses import replace

import pytest
import torch
from support.emulated_gpu.full_size import list_fallbacks
from support.seeing import PlainModel, draw, save_seeing_model, turn

from cluster import EngineConfig, OfflineScorer
from cluster.engine.engine import Engine
from cluster.engine.startup.footprint import estimate_footprint_gib

SAID = turn("assistant", "A shape.")
CHATS = [
    [turn("user", draw("red"), "What is it?"), SAID],
    [turn("user", "Is", draw("green", (300, 90)), "like", draw("blue", (70, 200))), SAID],
]
BOUND = 0.15
"""The rounding error of bfloat16 in these models, whose weights are large."""


@pytest.mark.usefixtures("_unlimited")
@pytest.mark.parametrize("family", ["qwen2_5_vl", "idefics3"])
def test_the_tower_fits_the_default_limit_and_sleeps(family, tmp_path, monkeypatch):
    monkeypatch.setattr(torch.backends.cudnn, "enabled", False)  # It is not emulated.
    folder = save_seeing_model(tmp_path, family)
    config = EngineConfig(model=str(folder), device="cuda", images=True, max_tokens=256)
    config = replace(config, token_budget=256, cuda_graph_rows=256, head_dtype="float32")
    engine = Engine.load(replace(config, max_memory_gib=estimate_footprint_gib(config)))
    assert list_fallbacks(engine.info) == []
    scorer = OfflineScorer(engine)
    before = [each.reward for each in scorer.score(CHATS)]
    assert before == pytest.approx([*map(PlainModel(folder).score, CHATS)], abs=BOUND)

    engine.sleep()
    weights = engine.model.module.parameters()
    assert not any(weight.is_cuda and weight.untyped_storage().nbytes() for weight in weights)
    engine.wake()

    assert [each.reward for each in scorer.score(CHATS)] == before
