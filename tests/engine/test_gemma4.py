"""Gemma 4, whose layers differ in their head sizes and share keys, as a judge."""

import numpy as np
import pytest
import torch
from support.architectures import (
    GEMMA4_EXPERTS,
    GEMMA4_KEYS_AS_VALUES,
    GEMMA4_SHARED_KEYS,
    GEMMA4_TOWERS,
    save_random,
)
from support.scoring import group, load_engine
from transformers import AutoModelForCausalLM

from cluster import EngineConfig
from cluster.engine.startup.footprint import estimate_footprint_gib
from cluster.engine.startup.self_checks import reduced_model
from cluster.errors import ModelRefused
from cluster.rlhf.training.model import _make_trainable

LOW_CAP = {"final_logit_softcapping": 0.5}
UNIFIED = {k: v for k, v in GEMMA4_KEYS_AS_VALUES.items() if k != "hidden_size_per_layer_input"}
VARIANTS = {
    "shared keys": ("Gemma4Config", GEMMA4_TOWERS | {"text_config": GEMMA4_SHARED_KEYS | LOW_CAP}),
    "unified": ("Gemma4UnifiedTextConfig", UNIFIED | LOW_CAP),
    "experts": ("Gemma4TextConfig", GEMMA4_EXPERTS | LOW_CAP),
}


@pytest.mark.thorough
@pytest.mark.parametrize("variant", VARIANTS)
def test_a_large_judge_has_the_capped_logits_of_transformers(tmp_path, monkeypatch, variant):
    monkeypatch.setattr(reduced_model, "MAX_UNREDUCED_PARAMETERS", 0)
    save_random(tmp_path, *VARIANTS[variant], is_judge=True)
    engine = load_engine(tmp_path, head="judge", dtype="float32", numerics="fast")
    assert (engine.info.forward, engine.info.fallbacks) == ("packed", ())
    assert estimate_footprint_gib(EngineConfig(model=str(tmp_path), head="judge")) > 0
    model = AutoModelForCausalLM.from_pretrained(tmp_path)
    ids = engine.model.custom_head.token_rows.ids
    for chat in group(3):  # All but the first are cache hits.
        logits = model(torch.tensor([chat.input_ids.tolist()])).logits[0, -1].detach()
        [score] = engine.score([chat])
        expected = logits[[ids[token] for token in score.objectives]]
        np.testing.assert_allclose([*score.objectives.values()], expected, atol=1e-5)
    assert engine.prompt_stats.hits == 2
    mass, *_ = engine.measure_label_mass(chat, ["A"])
    assert mass == pytest.approx(logits.softmax(0)[ids["A"]].item(), rel=1e-4)
    with pytest.raises(ModelRefused, match="soft-caps"):
        _make_trainable(engine.model.custom_head)


def test_the_self_checks_run_one_layer_of_each_kind(tmp_path, monkeypatch):
    monkeypatch.setattr(reduced_model, "MAX_UNREDUCED_PARAMETERS", 0)
    save_random(tmp_path, *VARIANTS["shared keys"])
    engine = load_engine(tmp_path, dtype="bfloat16", compute="model", numerics="fast")
    reduced = reduced_model.copy_to_float32(engine.model.module).model
    layers = reduced.language_model.layers
    assert [layer.layer_idx for layer in layers if hasattr(layer, "mlp")] == [0, 1, 4, 5, 6, 7]
    assert reduced.vision_tower is None
    assert len(reduced.language_model.embed_tokens_per_layer.weight) == 1
    assert engine.info.forward == "packed"
