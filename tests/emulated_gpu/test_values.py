"""Rewards on a GPU, or on the emulated one with computed values, equal Transformers'."""

from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file
from support.architectures import (
    DELTA_NET,
    GEMMA3,
    GEMMA4_KEYS_AS_VALUES,
    save_random,
    with_random_norms,
)
from support.checkpoints import changed, save_adapter
from support.emulated_gpu.full_size import list_fallbacks
from support.encoders import PAIRS, pipeline_scores, save_encoder
from support.scoring import BF16_BOUND, alone, group, load_engine, rewards, unrelated
from transformers import AutoModelForSequenceClassification

from cluster import EngineConfig, OfflineScorer
from cluster.calls.weight_chunks import pack_into_chunks
from cluster.engine.device.memory_limit import CONTEXT_BYTES, GIB
from cluster.engine.engine import Engine
from cluster.engine.forward.llama_layers import LlamaLayers
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.plan import Plan
from cluster.engine.forward.prefix_cache import count_bytes_per_token
from cluster.engine.kernels import experts, gpu
from cluster.engine.kernels.attention import varlen
from cluster.engine.kernels.bidirectional import Sequences
from cluster.engine.kernels.recurrence.layers import avoid_fla_in_float32
from cluster.engine.startup.footprint import estimate_footprint_gib
from cluster.engine.startup.self_checks import check_fused_layers, check_packing
from cluster.engine.weights.loaded_model import load_decoder

CHATS = [
    replace(chat, input_ids=chat.input_ids + 6)  # Without the pad token.
    for chat in (*group(4, prompt=150, response=20), *unrelated(17, 140))
]
SETTINGS = {"device": "cuda", "head_dtype": "float32", "gpu_memory_utilization": 0.02}
MIXTURES = [
    ("Qwen3MoeConfig", {"num_experts": 4, "num_experts_per_tok": 4, "moe_intermediate_size": 32}),
    ("GptOssConfig", {"num_local_experts": 2, "num_experts_per_tok": 2, "head_dim": 16}),
]
"""Each token takes all experts, so that rounding cannot change a route."""


def expected(checkpoint, adapter=None):
    model = AutoModelForSequenceClassification.from_pretrained(checkpoint, dtype=torch.float32)
    if adapter:
        model = pytest.importorskip("peft").PeftModel.from_pretrained(
            model, adapter, torch_device="cpu"
        )
    with torch.no_grad(), avoid_fla_in_float32(model):  # fla cannot run on a CPU.
        logits = [model(torch.tensor(c.input_ids)[None].long()).logits.item() for c in CHATS]
    return pytest.approx(logits, abs=BF16_BOUND)


@pytest.mark.parametrize(
    ("settings", "plan"),
    [
        ({}, "tree attention, prefix sharing, CUDA graphs up to"),
        ({"cuda_graph_rows": 0}, "tree attention, prefix sharing"),
        ({"attention": "varlen"}, "varlen attention, prefix sharing"),
    ],
    ids=str,
)
def test_cache_hits_and_pieces_change_no_reward(random_checkpoint, monkeypatch, settings, plan):
    monkeypatch.setattr(varlen, "MAX_GATHERED_KEYS", 100)
    engine = load_engine(random_checkpoint, **SETTINGS, **settings)
    assert plan in engine.info.execution_plan
    assert list_fallbacks(engine.info) == []
    misses = rewards(engine, CHATS)
    assert misses == expected(random_checkpoint)
    assert alone(engine, CHATS) == misses
    assert engine.prompt_stats.hits == len(CHATS)


@pytest.mark.parametrize("graph_rows", [0, 512])
@pytest.mark.parametrize(
    "family",
    [
        ("Qwen3_5TextConfig", DELTA_NET),
        ("Gemma4TextConfig", GEMMA4_KEYS_AS_VALUES),
        ("Gemma3TextConfig", GEMMA3),
        ("Gemma2Config", {}),
    ],
    ids=lambda x: x[0],
)
def test_module_kernels_give_the_same_rewards_with_cache_hits_graphs_and_sleep(
    tmp_path, family, graph_rows
):
    with_random_norms(save_random(tmp_path, *family))
    engine = load_engine(tmp_path, **SETTINGS, cuda_graph_rows=graph_rows)
    assert "with triton norms and MLPs, triton rotary embeddings" in engine.info.execution_plan
    assert bool(engine.forward.graphs) == bool(graph_rows and not engine.forward.plan.scan)
    assert list_fallbacks(engine.info) == []
    misses = rewards(engine, CHATS)
    assert misses == expected(tmp_path)
    assert alone(engine, CHATS) == misses
    assert engine.prompt_stats.hits == len(CHATS)
    engine.sleep()
    engine.wake()
    assert rewards(engine, CHATS) == misses


@pytest.mark.parametrize("family", MIXTURES, ids=lambda x: x[0])
def test_a_mixture_of_experts_is_batched_with_the_same_bits(tmp_path, family):
    engine = load_engine(save_random(tmp_path, *family), **SETTINGS)
    assert "grouped experts, prefix sharing" in engine.info.execution_plan
    assert list_fallbacks(engine.info) == []
    together = rewards(engine, CHATS)
    assert together == expected(tmp_path)
    engine.prefix_cache.forget()
    assert alone(engine, CHATS) == together


@pytest.mark.parametrize(
    ("fault", "reason"),
    [(lambda x: 1.01, "differs from Transformers'"), (lambda x: 1 + (len(x) == 3), "invariant")],
    ids=["error", "rounding"],
)
def test_faulty_grouped_experts_leave_one_chat_per_pass(tmp_path, monkeypatch, fault, reason):
    def multiply(x, *others, original=experts.multiply_groups):
        return original(x, *others) * fault(x)

    monkeypatch.setattr(experts, "multiply_groups", multiply)
    monkeypatch.setattr("cluster.engine.invariance.experts.multiply_groups", multiply)
    engine = load_engine(save_random(tmp_path, *MIXTURES[0]), **SETTINGS)
    assert engine.info.forward == "alone"
    assert reason in engine.info.fallbacks[0]
    assert rewards(engine, CHATS) == expected(tmp_path)


def test_a_rotary_kernel_with_a_small_error_is_not_used(tmp_path, monkeypatch):
    def rotate(x, *others, original=gpu.rotate_heads):
        original(x, *others)
        x *= 1.01

    monkeypatch.setattr(gpu, "rotate_heads", rotate)
    info = load_engine(save_random(tmp_path, "Gemma2Config", {}), **SETTINGS).info
    assert "rotary" not in info.execution_plan
    assert "rotary kernel is not used: its output differs" in info.fallbacks[0]


def test_a_chat_beyond_the_token_budget_keeps_its_bits(random_checkpoint):
    chats = [replace(chat, input_ids=chat.input_ids + 6) for chat in unrelated(600)]
    whole, in_pieces = (
        rewards(load_engine(random_checkpoint, **SETTINGS, token_budget=budget), chats)
        for budget in (1024, 256)
    )
    assert in_pieces == whole


def test_the_float32_checks_find_a_fault_of_1_percent_without_copying_weights(
    random_checkpoint, monkeypatch
):
    monkeypatch.setattr("cluster.engine.weights.merged_linear.UPCAST_VALUES", 3000)
    model = load_decoder(EngineConfig(model=str(random_checkpoint), device="cuda"))
    forward = PackedForward(model, Plan("varlen", "invariant"))
    before = {name: (x.data_ptr(), x.cpu()) for name, x in model.module.state_dict().items()}

    assert check_fused_layers(forward, "torch") is None
    assert check_packing(forward, 2048) is None
    for name, x in model.module.state_dict().items():
        assert x.data_ptr() == before[name][0]
        assert torch.equal(x.cpu(), before[name][1])

    run_mlp = LlamaLayers._run_mlp
    pooled = PackedForward.compute_pooled
    monkeypatch.setattr(LlamaLayers, "_run_mlp", lambda *args: 1.01 * run_mlp(*args))
    assert "differs" in check_fused_layers(forward, "torch")

    monkeypatch.setattr(PackedForward, "compute_pooled", lambda *args: 1.01 * pooled(*args))
    assert "hidden states differ" in check_packing(forward, 2048)


def test_an_adapter_is_added_to_a_running_engine(random_checkpoint, tmp_path):
    adapter = str(save_adapter(tmp_path, random_checkpoint, task_type="SEQ_CLS"))
    engine = load_engine(random_checkpoint, **SETTINGS)
    base = rewards(engine, CHATS)
    engine = engine.with_adapters(replace(engine.config, adapters={"a": adapter}))
    adapted = rewards(engine, [replace(chat, adapter="a") for chat in CHATS])
    assert engine.info.adapter_plans["a"].startswith("fused triton layers")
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


@pytest.mark.usefixtures("_unlimited")
@pytest.mark.parametrize(("margin_gib", "has_graphs"), [(0, True), (-0.1, False)])
def test_a_memory_limit_holds_with_graphs_and_through_sleep(
    random_checkpoint, margin_gib, has_graphs
):
    """Graphs give way to a limit below the default one."""
    config = EngineConfig(model=str(random_checkpoint), device="cuda", head_dtype="float32")
    limit = estimate_footprint_gib(config) + margin_gib
    torch.cuda.reset_peak_memory_stats()
    engine = Engine.load(replace(config, max_memory_gib=limit))
    first = rewards(engine, CHATS)
    engine.sleep()
    engine.wake()

    assert rewards(engine, CHATS) == first
    assert first == expected(random_checkpoint)
    assert (engine.forward.graphs is not None) == has_graphs
    assert list_fallbacks(engine.info) == []
    assert torch.cuda.max_memory_reserved() <= limit * GIB - CONTEXT_BYTES


def test_graphs_follow_a_prefix_cache_that_moves(random_checkpoint):
    engine = load_engine(random_checkpoint, **SETTINGS)
    misses = alone(engine, CHATS)
    for n_bytes in (2**20, 2**23):
        engine.prefix_cache.resize(n_bytes)
        torch.cuda.empty_cache()
        hits = engine.prompt_stats.hits
        assert alone(engine, CHATS) == misses
        assert engine.prompt_stats.hits > hits


def test_a_scorer_without_a_service_caches_only_a_few_batches(random_checkpoint):
    config = EngineConfig(model=str(random_checkpoint), device="cuda", token_budget=1024)
    caches = OfflineScorer.load(config)._engine.prefix_cache, Engine.load(config).prefix_cache
    n_tokens = [each.max_bytes // count_bytes_per_token(each.layout) for each in caches]
    assert n_tokens == [4 * 1024, 2**22]


@pytest.mark.parametrize("family", ["Bert", "DebertaV2", "ModernBert"])
def test_an_encoder_is_packed_with_the_same_bits_in_any_batch(tmp_path, family):
    folder = save_encoder(tmp_path, family)
    engine = load_engine(folder, device="cuda")
    assert (engine.info.forward, engine.info.fallbacks) == ("packed", ())
    encodings = engine.encoder.encode_all(PAIRS)
    together = rewards(engine, encodings)
    assert together == pytest.approx(pipeline_scores(folder, PAIRS), abs=1e-3)
    assert alone(engine, encodings[-5:]) == together[-5:]


def test_an_encoder_whose_kernel_has_a_small_error_is_padded(tmp_path, monkeypatch):
    attend = Sequences.attend
    monkeypatch.setattr(Sequences, "attend", lambda *arguments: 1.01 * attend(*arguments))
    info = load_engine(save_encoder(tmp_path), device="cuda").info
    assert info.forward == "padded"
    assert "differ from Transformers'" in info.fallbacks[0]
