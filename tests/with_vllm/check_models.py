"""Architectures and quantized checkpoints on real vLLM, without Ray. Run `ops/vllm-check`."""

import os
import shutil
import sys

import numpy as np
import psutil
import pytest
import torch
from support.architectures import chats, exact_rewards, plain_rewards, save_random
from support.checkpoints import changed, edit_config
from support.serving import until

from cluster.config import EngineConfig
from cluster.engine.vllm.backend import VllmBackend
from cluster.errors import ModelRefused

WIDE = {"hidden_size": 256, "intermediate_size": 256, "head_dim": 64, "initializer_range": 0.05}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 128}
ARCHITECTURES = {
    "gemma2": (
        "Gemma2Config",
        {"sliding_window": 24, "query_pre_attn_scalar": 1, "initializer_range": 0.1},
    ),
    "qwen3_moe": ("Qwen3MoeConfig", EXPERTS),
}
ENCODINGS = chats(200)
GROUP_SIZE = 128


@pytest.fixture(autouse=True)
def _vllm_interpreter(monkeypatch):
    monkeypatch.setattr(sys, "executable", os.environ["TEST_VLLM_PYTHON"])


def load(folder, **settings):
    settings = {"device": "cpu", "dtype": "float32", "prompt_cache_mib": 64} | settings
    return VllmBackend(EngineConfig(model=str(folder), numerics="fast", **settings))


def score(folder, **settings):
    backend = load(folder, **settings)
    found = [each.reward for each in backend.score(ENCODINGS)]
    backend.sleep(keep=False)
    return found


@pytest.mark.parametrize("name", ARCHITECTURES)
def test_an_architecture_matches_transformers(name, tmp_path):
    config_class, fields = ARCHITECTURES[name]
    save_random(tmp_path, config_class, WIDE | fields)
    assert score(tmp_path) == pytest.approx(exact_rewards(tmp_path, ENCODINGS), abs=2e-4)


def test_a_hybrid_model_matches_transformers_in_bfloat16(tmp_path):
    linear = {
        "layer_types": ["linear_attention", "full_attention"],
        "linear_num_key_heads": 2,
        "linear_num_value_heads": 2,
        "linear_key_head_dim": 128,
        "linear_value_head_dim": 128,
        "shared_expert_intermediate_size": 128,
    }
    save_random(tmp_path, "Qwen3NextConfig", WIDE | EXPERTS | linear)
    found = score(tmp_path, dtype="bfloat16", compute="model", prompt_cache_mib=256)
    assert found == pytest.approx(plain_rewards(tmp_path, ENCODINGS), abs=0.1)


def test_an_architecture_that_vllm_computes_differently_is_rejected(tmp_path):
    """The CPU build of vLLM 0.32.0 returns wrong rewards for LFM2, without an error."""
    fields = {"layer_types": ["conv", "full_attention"], "conv_dim": 256, "block_dim": 256}
    save_random(tmp_path, "Lfm2Config", WIDE | fields)
    with pytest.raises(ModelRefused, match="differ from Transformers"):
        score(tmp_path)


def test_the_known_answers_use_no_cached_token(tmp_path):
    save_random(tmp_path, "LlamaConfig", WIDE)
    backend = load(tmp_path)
    longest = max(ENCODINGS, key=lambda each: each.n_tokens)
    backend.score([longest])
    stats = backend.prompt_stats

    outputs = backend.list_answer_sources()[""].compute([longest])

    assert outputs == pytest.approx(plain_rewards(tmp_path, [longest]), abs=2e-4)
    assert backend.prompt_stats == stats
    for use_cache in (False, True):
        [(_, n_cached)] = backend._worker.call("score", [longest.input_ids], [""], use_cache)
        assert bool(n_cached) == use_cache
    backend.sleep(keep=False)


def test_tensor_parallelism_matches_transformers(tmp_path, monkeypatch):
    monkeypatch.setenv("VLLM_CPU_OMP_THREADS_BIND", "nobind")  # or each rank needs a NUMA node
    save_random(tmp_path, "LlamaConfig", WIDE)
    expected = plain_rewards(tmp_path, ENCODINGS)
    backend = load(tmp_path, tensor_parallel=2)
    assert [each.reward for each in backend.score(ENCODINGS)] == pytest.approx(expected, abs=2e-4)
    assert not backend.lost_process
    family = psutil.Process().children(recursive=True)
    [rank for rank in family if "Worker" in rank.name()][-1].kill()
    until(lambda: backend.lost_process)
    backend.sleep(keep=False)


def pack(values, order=range(8)):
    """Pack each eight 4-bit values of the last dimension into an int32, lowest bits first."""
    eights = values.reshape(*values.shape[:-1], -1, 8)[..., list(order)].long()
    return (eights << 4 * torch.arange(8)).sum(-1).int()


@pytest.mark.parametrize("method", ["gptq", "awq"])
def test_a_quantized_checkpoint_matches_its_dequantized_weights(method, tmp_path):
    scale = 2.0**-6

    def list_matrices(weights):
        return [name for name in weights if name.endswith("_proj.weight")]

    def round_to_grid(weights):
        for name in list_matrices(weights):
            weights[name] = (weights[name] / scale).round().clamp(-8, 7) * scale

    def quantize(weights):
        for name in list_matrices(weights):
            layer = name.removesuffix(".weight")
            values = weights.pop(name) / scale + 8
            groups = torch.ones(values.shape[1] // GROUP_SIZE, values.shape[0])
            weights[f"{layer}.scales"] = (groups * scale).half()
            if method == "gptq":  # The format stores each zero point minus 1.
                tensors = {"qweight": pack(values).T, "qzeros": pack(groups * 7)}
                tensors["g_idx"] = torch.arange(values.shape[1]).int() // GROUP_SIZE
            else:
                order = (0, 2, 4, 6, 1, 3, 5, 7)
                tensors = {"qweight": pack(values.T, order), "qzeros": pack(groups * 8)}
            weights |= {f"{layer}.{leaf}": each.contiguous() for leaf, each in tensors.items()}

    source = save_random(tmp_path / "source", "LlamaConfig", WIDE)
    plain = changed(tmp_path / "plain", source, round_to_grid)
    folder = tmp_path / method
    changed(folder, plain, quantize)
    own = {"sym": True, "desc_act": False} if method == "gptq" else {"zero_point": True}
    settings = {"quant_method": method, "bits": 4, "group_size": GROUP_SIZE, **own}
    edit_config(folder, quantization_config=settings)
    expected = plain_rewards(plain, ENCODINGS)
    found = score(folder, dtype="bfloat16")
    assert found == pytest.approx(expected, abs=0.1 * np.std(expected))


def test_a_failure_of_vllm_is_reported_with_its_cause(random_checkpoint, tmp_path):
    folder = shutil.copytree(random_checkpoint, tmp_path / "long")
    edit_config(folder, max_position_embeddings=100_000)
    with pytest.raises(ModelRefused, match=r"(?s)KV cache.*prompt_cache_mib"):
        score(folder, prompt_cache_mib=1)
