"""Weights that a training job gives score as a checkpoint that has them, bit for bit."""

import shutil
from dataclasses import replace

import numpy as np
import pytest
import torch
from support.architectures import save_random
from support.checkpoints import save_adapter
from support.scoring import load_engine, rewards
from transformers import AutoModelForSequenceClassification

from cluster.serving.weight_chunks import chunks_of
from cluster.types import Encoding

CHATS = [Encoding(np.arange(7, 7 + n, dtype=np.int32), 5) for n in (9, 30, 31)]


def trained(folder):
    """The model of `folder` after a step, in float32 as an optimizer has it."""
    module = AutoModelForSequenceClassification.from_pretrained(folder, dtype=torch.float32)
    torch.manual_seed(1)
    with torch.no_grad():
        for parameter in module.parameters():
            parameter += 0.02 * torch.randn_like(parameter)
    return module


def give(engine, tensors, version="v2"):
    for chunk in chunks_of(tensors):
        engine.load_weights(chunk, version)


@pytest.mark.parametrize(
    "options",
    [
        {"numerics": "invariant"},
        {"numerics": "fast", "compute": "float32"},
        {"numerics": "reference"},
        {"numerics": "invariant", "dtype": "float32"},
        {"numerics": "fast", "quantization": "fp8"},
    ],
    ids=str,
)
@pytest.mark.parametrize("kind", ["LlamaConfig", "Qwen2Config"])
def test_they_score_as_their_own_checkpoint(tmp_path, kind, options):
    """Qwen2 has biases, of which the native layers keep a copy."""
    folder = save_random(tmp_path / "first", kind, {})
    engine = load_engine(folder, **options)
    first = rewards(engine, CHATS)
    module, file = trained(folder), folder / "model.safetensors"
    saved = file.read_bytes()
    assert engine.shapes == {n: tuple(t.shape) for n, t in module.state_dict().items()}
    give(engine, module.state_dict())
    assert (file.read_bytes(), engine.changed()) == (saved, set())
    module.save_pretrained(folder)
    given = rewards(engine, CHATS)
    assert given == rewards(load_engine(folder, **options), CHATS) != first
    version = "v2+fp8" if "quantization" in options else "v2"
    assert {score.revision for score in engine.score(CHATS)} == {version}


def test_adapters_go_on_over_them(tmp_path, random_checkpoint):
    pytest.importorskip("peft")
    base = shutil.copytree(random_checkpoint, tmp_path / "base")
    adapter = str(save_adapter(tmp_path / "adapter", base, task_type="SEQ_CLS"))
    engine = load_engine(base, adapters={"kind": adapter})
    chats = [*CHATS, *(replace(chat, adapter="kind") for chat in CHATS)]
    module = trained(base)
    give(engine, module.state_dict())
    assert engine.info.adapters["kind"].endswith("+v2")
    assert not engine.changed()
    module.to(torch.bfloat16).save_pretrained(base)
    assert rewards(engine, chats) == rewards(load_engine(base, adapters={"kind": adapter}), chats)
