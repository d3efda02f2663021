"""The execution plan on a GPU describes the kernels that are launched."""

import os
import subprocess
import sys

import pytest
import torch
from support.emulated_gpu.full_size import (
    GEMMA4_E4B,
    GIB,
    count_per_layer,
    read_counter,
    save_sparse_checkpoint,
)
from support.scoring import group, load_engine, rewards, unrelated
from support.serve_command import python

WITH_CUDNN = """
import sys, torch
from support.scoring import load_engine, rewards, unrelated
from torch.nn.attention import SDPBackend
engine = load_engine(sys.argv[1], device="cuda")
rewards(engine, unrelated(512, 3000))
states = [torch.zeros(1, 8, 64, 128, device="cuda", dtype=torch.bfloat16)] * 3
print(engine.info.forward, SDPBackend(torch._fused_sdp_choice(*states, is_causal=True)).name)
"""
FEW_LAYERS = {"num_hidden_layers": 6, "vocab_size": 4096, "pad_token_id": 5}
DECODERS = {
    "Gemma 2": {"model_type": "gemma2", **FEW_LAYERS},
    "Gemma 3": {"model_type": "gemma3_text", **FEW_LAYERS},
    "Gemma 4": GEMMA4_E4B
    | FEW_LAYERS
    | {"num_kv_shared_layers": 0, "vocab_size_per_layer_input": 4096},
    "Qwen3-30B-A3B": {
        "model_type": "qwen3_moe",
        **FEW_LAYERS,
        "hidden_size": 2048,
        "head_dim": 128,
    },
}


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
def test_a_warm_small_batch_is_one_launch_three_copies_and_one_wait(llama_8b):
    engine = load_engine(llama_8b, device="cuda")
    rewards(engine, group(2))
    names = "launches", "copies", "waits"
    before = [*map(read_counter, names)]
    rewards(engine, group(8))
    assert [read_counter(name) - n for name, n in zip(names, before, strict=True)] == [1, 3, 1]


@pytest.mark.cards("H100")
def test_without_a_c_compiler_attention_falls_back_to_varlen(tmp_path, monkeypatch):
    monkeypatch.setattr("cluster.engine.kernels.gpu.has_c_compiler", lambda: False)
    info = load_engine(save_sparse_checkpoint(tmp_path, num_hidden_layers=2), device="cuda").info
    assert info.execution_plan == "fused torch layers, varlen attention, prefix sharing"
    assert "tree failed its self-check: Triton needs a C compiler" in info.fallbacks[0]


@pytest.mark.cards("H100")
def test_a_packed_model_loads_and_scores_where_torch_prefers_a_broken_cudnn(tmp_path):
    """cuDNN fails on the emulator. torch reads the variable that avoids it once per process."""
    env = dict(os.environ)
    del env["TORCH_CUDNN_SDPA_DEPRIORITIZED"]
    model = save_sparse_checkpoint(tmp_path, num_hidden_layers=2)
    assert python("-c", WITH_CUDNN, model, env=env).split()[-2:] == ["packed", "CUDNN_ATTENTION"]


@pytest.mark.cards("H100", "real")
def test_selecting_cublaslt_prints_no_warning():
    script = "from cluster.engine.device import cublas; cublas.forbid_split_k(); import torch"
    command = [
        sys.executable,
        "-c",
        f"{script}; print(torch.backends.cuda.preferred_blas_library())",
    ]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "Cublaslt" in done.stdout
    assert "experimental" not in done.stderr


@pytest.mark.cards("H100", "A100-40", "L4")
def test_gemma_2_gets_tree_attention_and_graphs(tmp_path):
    model = save_sparse_checkpoint(tmp_path, "gemma2", num_hidden_layers=2)
    info = load_engine(model, device="cuda", max_tokens=1024).info
    assert "tree attention, prefix sharing, CUDA graphs" in info.execution_plan
    assert info.fallbacks == ()


@pytest.mark.cards("L4")
def test_fp8_halves_the_weights_and_keeps_the_plan(tmp_path):
    model = save_sparse_checkpoint(tmp_path, num_hidden_layers=4)
    before = torch.cuda.memory_allocated()
    engine = load_engine(model, device="cuda", quantization="fp8")
    assert torch.cuda.memory_allocated() - before == pytest.approx((0.98 + 0.81) * GIB, rel=0.05)
    assert engine.info.execution_plan.startswith("fused triton layers, tree")
    rewards(engine, unrelated(*[512] * 32))


@pytest.mark.cards("H100")
@pytest.mark.parametrize("shape", DECODERS.values(), ids=DECODERS)
def test_figure_a_full_batch_launches_few_kernels_for_any_number_of_chats(tmp_path, shape):
    engine = load_engine(save_sparse_checkpoint(tmp_path, **shape), device="cuda", max_tokens=2048)
    per_layer, waits = count_per_layer(engine, unrelated(*[512] * 32))
    print(f"\n{shape['model_type']}: {per_layer:.0f} launches in a layer, and {waits} waits")
    assert per_layer <= 60
    assert waits == 1
    assert count_per_layer(engine, unrelated(*[64] * 256)) == (per_layer, waits)
