"""The execution plan on a GPU describes the kernels that are launched."""

import os
import sys
from types import ModuleType

import pytest
import torch
from support.emulated_gpu.full_size import GIB, read_counter, save_sparse_checkpoint
from support.scoring import load_engine, rewards, unrelated
from support.serve_command import python

from cluster.engine.attention import flash_versions

WITH_CUDNN = """
import sys, torch
from support.scoring import load_engine, rewards, unrelated
from torch.nn.attention import SDPBackend
engine = load_engine(sys.argv[1], device="cuda")
rewards(engine, unrelated(512, 3000))
states = [torch.zeros(1, 8, 64, 128, device="cuda", dtype=torch.bfloat16)] * 3
print(engine.info.forward, SDPBackend(torch._fused_sdp_choice(*states, is_causal=True)).name)
"""


def count_launches(engine, chats):
    before = read_counter("launches")
    rewards(engine, chats)
    return read_counter("launches") - before


@pytest.mark.cards("H100")
def test_bfloat16_matmuls_forbid_split_k_and_keep_their_workspace(llama_8b):
    engine = load_engine(llama_8b, device="cuda")
    assert count_launches(engine, unrelated(*[512] * 32)) < 500
    assert read_counter("reduction_mask") == 0
    assert read_counter("workspace_bytes") >= 2**20


@pytest.mark.cards("H100")
def test_a_broken_flash_attention_package_falls_back_to_version_2(tmp_path, monkeypatch):
    def fail(*_, **__):  # A mock would keep its error, and with it the model's memory.
        raise TypeError("changed")

    for name in ("flash_attn", "flash_attn.cute", "flash_attn.cute.interface"):
        package = ModuleType(name)
        monkeypatch.setitem(sys.modules, name, package)
    package._flash_attn_fwd = package._flash_attn_bwd = fail
    flash_versions.activate_newest.cache_clear()
    info = load_engine(save_sparse_checkpoint(tmp_path, num_hidden_layers=2), device="cuda").info
    assert "varlen (FA2)" in info.execution_plan
    assert "varlen (FA4) failed its self-check" in info.fallbacks[0]


@pytest.mark.cards("H100")
def test_a_packed_model_loads_and_scores_where_torch_prefers_a_broken_cudnn(tmp_path):
    """cuDNN fails on the emulator. torch reads the variable that avoids it once per process."""
    env = dict(os.environ)
    del env["TORCH_CUDNN_SDPA_DEPRIORITIZED"]
    model = save_sparse_checkpoint(tmp_path, num_hidden_layers=2)
    assert python("-c", WITH_CUDNN, model, env=env).split()[-2:] == ["packed", "CUDNN_ATTENTION"]


@pytest.mark.cards("H100", "A100-40")
def test_only_a_gpu_that_can_run_flash_attention_4_gets_the_advice_to_install_it(tmp_path):
    info = load_engine(save_sparse_checkpoint(tmp_path, num_hidden_layers=2), device="cuda").info
    assert sum("[flash]" in line for line in info.fallbacks) == ("H100" in info.hardware)


@pytest.mark.cards("A100-40")
def test_gemma_2_without_a_soft_capping_kernel_reports_eager_attention(tmp_path):
    model = save_sparse_checkpoint(tmp_path, "gemma2", num_hidden_layers=2)
    info = load_engine(model, device="cuda", max_tokens=1024).info
    assert "eager attention" in info.execution_plan
    assert "does not support soft-capping; install" in info.fallbacks[0]


@pytest.mark.cards("L4")
def test_fp8_halves_the_weights_and_keeps_the_plan(tmp_path):
    model = save_sparse_checkpoint(tmp_path, num_hidden_layers=4)
    before = torch.cuda.memory_allocated()
    engine = load_engine(model, device="cuda", quantization="fp8")
    assert torch.cuda.memory_allocated() - before == pytest.approx((0.98 + 0.81) * GIB, rel=0.05)
    assert engine.info.execution_plan.startswith("fused triton layers, varlen")
    rewards(engine, unrelated(*[512] * 32))
