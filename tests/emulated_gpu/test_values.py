"""Rewards on the emulated GPU, with computed values, equal those of plain Transformers."""

from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file
from support.checkpoints import changed, save_adapter
from support.scoring import BF16_BOUND, alone, group, load_engine, rewards, unrelated
from transformers import AutoModelForSequenceClassification

from cluster.engine.attention import varlen
from cluster.serving.control.weight_chunks import pack_into_chunks

CHATS = [
    replace(chat, input_ids=chat.input_ids + 6)  # Without the pad token.
    for chat in (*group(4, prompt=150, response=20), *unrelated(17, 140))
]
SETTINGS = {"device": "cuda", "head_dtype": "float32", "gpu_memory_utilization": 0.02}


def expected(checkpoint, adapter=None):
    model = AutoModelForSequenceClassification.from_pretrained(checkpoint, dtype=torch.float32)
    if adapter:
        model = pytest.importorskip("peft").PeftModel.from_pretrained(
            model, adapter, torch_device="cpu"
        )
    with torch.no_grad():
        logits = [model(torch.tensor(c.input_ids)[None].long()).logits.item() for c in CHATS]
    return pytest.approx(logits, abs=BF16_BOUND)


def test_cache_hits_cascades_and_pieces_change_no_reward(random_checkpoint, monkeypatch):
    monkeypatch.setattr(varlen, "CASCADE_DEPTH", 64)
    monkeypatch.setattr(varlen, "MAX_GATHERED_KEYS", 100)
    engine = load_engine(random_checkpoint, **SETTINGS)
    assert engine.info.fallbacks == ()
    misses = rewards(engine, CHATS)
    assert misses == expected(random_checkpoint)
    assert alone(engine, CHATS) == misses
    assert engine.prompt_stats.hits == len(CHATS)


def test_an_adapter_is_added_to_a_running_engine(random_checkpoint, tmp_path):
    adapter = str(save_adapter(tmp_path, random_checkpoint, task_type="SEQ_CLS"))
    engine = load_engine(random_checkpoint, **SETTINGS)
    base = rewards(engine, CHATS)
    engine = engine.with_adapters(replace(engine.config, adapters={"a": adapter}))
    adapted = rewards(engine, [replace(chat, adapter="a") for chat in CHATS])
    assert adapted == expected(random_checkpoint, adapter)
    assert rewards(engine, CHATS) == base


def test_new_weights_reach_graphs_and_survive_sleep(random_checkpoint, tmp_path):
    name = "model.layers.0.self_attn.k_proj.weight"
    new = changed(tmp_path / "new", random_checkpoint, lambda weights: weights[name].neg_())
    engine = load_engine(random_checkpoint, **SETTINGS, cuda_graph_rows=512)
    rewards(engine, CHATS)
    for chunk in pack_into_chunks([(name, load_file(f"{new}/model.safetensors")[name])]):
        engine.load_weights(chunk, "v2")
    updated = rewards(engine, CHATS)
    assert updated == expected(new)
    engine.sleep()
    engine.wake()
    assert rewards(engine, CHATS) == updated
