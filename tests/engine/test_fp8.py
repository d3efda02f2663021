"""`quantization: fp8` with torch's FP8 matmul on a CPU. test_gpu.py covers GPUs."""

import math
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from support.architectures import save_random
from support.checkpoints import changed, save_adapter
from support.scoring import alone, load_engine, rewards
from transformers import AutoModelForSequenceClassification

from cluster import Encoding, EngineConfig, verify
from cluster.cli import main
from cluster.engine.weights.memory import estimate_weight_bytes
from cluster.errors import ModelRefused
from cluster.serving.state.published_weights import Published

CHATS = [Encoding(np.arange(7, 7 + n, dtype=np.int32), 20) for n in (25, 30, 31, 90, 200)]
FP8 = {"quantization": "fp8", "device": "cpu"}


def rounded(x):
    scale = x.abs().amax(-1, keepdim=True) / 448
    return (x / scale).to(torch.float8_e4m3fn).float() * scale


@torch.no_grad()
def test_rewards_match_transformers_with_rounded_weights_and_inputs(tmp_path):
    """Qwen2 has biases. A tie may round either way, so the test compares the median error."""
    folder = save_random(tmp_path, "Qwen2Config", {})
    module = AutoModelForSequenceClassification.from_pretrained(folder, dtype=torch.float32)
    for layer in module.base_model.modules():
        if isinstance(layer, torch.nn.Linear):
            layer.weight.copy_(rounded(layer.weight))
            layer.register_forward_pre_hook(lambda _, inputs: rounded(inputs[0]))
    expected = [module(torch.tensor(c.input_ids)[None].long()).logits.item() for c in CHATS]
    actual = rewards(load_engine(folder, dtype="float32", **FP8), CHATS)
    assert np.median(np.abs(np.subtract(actual, expected))) < 1e-5


@pytest.mark.parametrize("compute", ["model", "float32"])
def test_rewards_are_bitwise_equal_alone_in_a_batch_and_on_a_cache_hit(load, compute):
    engine = load(compute=compute, head_dtype="float32", **FP8)
    assert engine.info.forward == "packed"
    assert rewards(engine, CHATS) == alone(engine, CHATS)
    assert engine.prompt_stats.hits


def test_fp8_has_its_own_revision_and_uses_the_estimated_memory(load):
    engine = load(compute="model", head_dtype="float32", **FP8)
    plain = load()
    assert engine.score(CHATS)[0].revision == f"{plain.info.revision}+fp8"
    assert engine.changed() == set()
    assert engine.info.n_parameters == plain.info.n_parameters
    held = sum(each.nbytes for each in engine.model.module.parameters())
    assert held == estimate_weight_bytes(engine.config) < estimate_weight_bytes(plain.config)


def test_published_weights_still_apply_after_a_change_of_quantization(load):
    plain = load().info
    rounded = load(compute="model", head_dtype="float32", **FP8).info
    for before, now in ((plain, rounded), (rounded, plain)):
        assert Published("v2", *before.source(), "owner", ()).is_based_on(*now.source())


def test_an_adapter_as_the_model_applies_to_its_quantized_base(tmp_path, random_checkpoint, load):
    pytest.importorskip("peft")
    adapter = save_adapter(tmp_path, random_checkpoint, task_type="SEQ_CLS")
    exact = np.array(rewards(load_engine(adapter), CHATS))
    base = rewards(load(), CHATS)
    actual = rewards(load_engine(adapter, **FP8), CHATS)
    assert 0 < np.abs(exact - actual).mean() < np.abs(exact - base).mean() / 3


def test_an_infinite_weight_is_not_rounded_to_a_number(tmp_path, random_checkpoint):
    def spoil(weights):
        weights["model.layers.1.mlp.down_proj.weight"][3, 5] = math.inf

    with pytest.raises(ModelRefused):
        load_engine(changed(tmp_path / "model", random_checkpoint, spoil), **FP8)


@pytest.mark.parametrize(
    ("kind", "fields"), [("MixtralConfig", {}), ("LlamaConfig", {"intermediate_size": 72})]
)
def test_a_model_with_too_many_unquantizable_weights_is_rejected(tmp_path, kind, fields):
    with pytest.raises(ModelRefused, match=r"cannot be quantized: \d+% of"):
        load_engine(save_random(tmp_path, kind, fields), **FP8)


@pytest.mark.parametrize(
    "message", ["no working FP8 matmul .*capability 8.9.*remove the quant", "float32 result by 2%"]
)
def test_a_missing_or_inaccurate_fp8_kernel_is_rejected(monkeypatch, message):
    right = torch._scaled_mm
    missing = Mock(side_effect=RuntimeError("needs capability 8.9"))
    kernel = (
        missing if "no working" in message else lambda *args, **named: 1.02 * right(*args, **named)
    )
    monkeypatch.setattr(torch, "_scaled_mm", kernel)
    with pytest.raises(ModelRefused, match=message):
        load_engine("tiny", **FP8)


@pytest.mark.slow
@pytest.mark.parametrize(("allowed", "status"), [(0.1, 0), (0.01, 1)])
def test_verify_reports_the_quantization_error_and_fails_above_the_limit(
    monkeypatch, allowed, status
):
    monkeypatch.setattr("cluster.engine.parity.QUANTIZED_SHARE", allowed)
    options = ["--quantization=fp8", "--dtype=float32", "--numerics=fast", "--max-tokens=200"]
    done = CliRunner().invoke(main, ["verify", "--model=tiny", "--device=cpu", *options])
    assert done.exit_code == status, done.output
    assert "fp8 moves rewards by" in done.stdout


def test_verify_suggests_a_larger_device_if_the_model_fits_only_in_fp8(monkeypatch):
    config = EngineConfig(model="tiny", **FP8, compute="model")
    monkeypatch.setattr(
        "cluster.engine.parity.read_free_bytes", lambda _: estimate_weight_bytes(config)
    )
    with pytest.raises(ModelRefused, match="Verify on a device with more memory"):
        verify(config)
