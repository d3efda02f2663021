"""Qwen3.5 and Qwen3-Next compute each distinct token once, and match plain Transformers."""

import os
import sys
from dataclasses import replace
from importlib import import_module
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from peft import LoraConfig, get_peft_model
from support.architectures import DELTA_NET, plain_rewards, save_random
from support.blas import skip_if_blas_rounds_by_row_position
from support.scans import branching_chats, compare_with_torch_scan, run_scan
from support.scoring import alone, for_mixes, forwards, group, load_engine, rewards
from transformers import AutoModelForCausalLM, AutoModelForSequenceClassification

from cluster import Encoding
from cluster.calls.weight_chunks import pack_into_chunks
from cluster.engine.device.cpu_features import has_features
from cluster.engine.kernels.cpu import INSTRUCTION_SETS
from cluster.engine.kernels.recurrence import chunked, delta_rules, native, pieces, steps
from cluster.engine.startup import planning, self_checks
from cluster.engine.startup.self_checks import reduced_model
from cluster.rlhf.config import TrainConfig
from cluster.rlhf.training.model import load_starting_model

LONG = DELTA_NET | {"max_position_embeddings": 1024}
EXACT = {"dtype": "float32"}


@pytest.fixture(scope="module")
def hybrid(tmp_path_factory):
    return save_random(tmp_path_factory.mktemp("hybrid"), "Qwen3_5TextConfig", LONG)


@pytest.fixture(scope="module", params=["native", "torch"])
def engine(request, hybrid):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(planning, "list_scan_choices", lambda *_: [request.param])
        loaded = load_engine(hybrid, **EXACT)
    if loaded.info.forward == "alone":
        skip_if_blas_rounds_by_row_position()
    assert f"{request.param} scan, prefix sharing" in loaded.info.execution_plan
    return loaded


def score_uncached(engine, chats):
    found = []
    for chat in chats:
        engine.prefix_cache.clear()
        found += rewards(engine, [chat])
    return found


def test_branches_at_any_position_match_transformers_with_the_same_bits_alone(engine, hybrid):
    chats = branching_chats()
    expected = score_uncached(engine, chats)
    assert expected == pytest.approx(plain_rewards(hybrid, chats), abs=2e-5)
    engine.prefix_cache.clear()
    assert rewards(engine, chats) == expected
    engine.prefix_cache.clear()
    rewards(engine, chats[::2])
    assert rewards(engine, chats) == expected
    assert alone(engine, chats) == expected


@for_mixes(10)
def test_a_mix_has_the_same_bits_in_any_state_of_the_cache(engine, mix):
    expected = score_uncached(engine, mix)
    assert rewards(engine, mix) == expected
    assert rewards(engine, mix[::-1]) == expected[::-1]


def test_a_prompt_is_computed_once_within_a_call_and_across_calls(engine):
    chats = group(8, prompt=400, response=30)
    engine.prefix_cache.clear()
    with forwards(engine) as batches:
        rewards(engine, chats[:4])
        rewards(engine, chats[4:])
    assert [batch.n_unique_tokens for batch in batches] == [400 + 4 * 30, 4 * 30]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("features", list(filter(has_features, INSTRUCTION_SETS)), ids="+".join)
def test_the_kernel_matches_the_torch_scan_with_each_instruction_set(monkeypatch, features, dtype):
    monkeypatch.setattr(native, "INSTRUCTION_SETS", [features])
    assert compare_with_torch_scan("native", dtype) < (1e-5 if dtype is torch.float32 else 2e-2)


def test_the_padded_pieces_of_a_gpu_pass_on_their_state(monkeypatch):
    chats = branching_chats((70, 130))
    expected = run_scan("torch", torch.float32, chats)
    monkeypatch.setattr(chunked, "CPU_PIECE_TOKENS", chunked.GPU_PIECE_TOKENS)
    torch.testing.assert_close(run_scan("torch", torch.float32, chats), expected)


def test_the_torch_scan_is_not_the_wrapper_that_prefers_fla():
    modeling = import_module("transformers.models.qwen3_next.modeling_qwen3_next")
    assert delta_rules._get_torch_rule(modeling).__code__.co_name == delta_rules.TORCH_RULE


@pytest.fixture
def fla(hybrid, monkeypatch):
    """Make the engine prefer a stand-in for fla, which records its options and its environment."""

    def chunk_gated_delta_rule(*inputs, initial_state, cu_seqlens, **options):
        package.calls.append(options | {"bounds": cu_seqlens.tolist(), **os.environ})
        pieces = zip(*(x[0].split(cu_seqlens.diff().tolist()) for x in inputs), strict=True)
        results = [
            delta_rules.run_torch_rule(*piece, state[None], np.array([0, len(piece[0])]))
            for piece, state in zip(pieces, initial_state, strict=True)
        ]
        outputs, finals = zip(*results, strict=True)
        return torch.cat(outputs)[None], torch.cat(finals)

    package = SimpleNamespace(__version__="0.6.2", __spec__=True, calls=[])
    package.chunk_gated_delta_rule = chunk_gated_delta_rule
    import_module("transformers.models.qwen3_next.modeling_qwen3_next")  # It must not see fla.
    monkeypatch.setitem(sys.modules, "fla", package)
    monkeypatch.setitem(sys.modules, "fla.ops.gated_delta_rule", package)
    monkeypatch.setattr(delta_rules, "_list_autotuners", list)
    monkeypatch.setattr(steps, "convolve_in_triton", steps.convolve)
    monkeypatch.setattr(steps, "write_outputs_in_triton", steps.write_outputs)
    monkeypatch.setattr(planning, "list_scan_choices", lambda *_: ["fla", "torch"])
    return package


def test_fla_gets_its_chunk_indices_and_no_other_backend(fla, monkeypatch):
    monkeypatch.setenv("FLA_FLASH_QLA", "1")
    monkeypatch.delenv("FLA_INTRACARD_CP", raising=False)
    run_scan("fla", torch.float32, [Encoding(np.full(n, n, np.int32)) for n in (70, 10)])
    [call] = fla.calls
    assert call["bounds"] == [0, 64, 192]
    assert call["chunk_indices"].tolist() == [[0, 0], [1, 0], [1, 1]]
    assert call["FLA_FLASH_QLA"] == call["FLA_INTRACARD_CP"] == "0"
    assert os.environ["FLA_FLASH_QLA"] == "1"
    assert "FLA_INTRACARD_CP" not in os.environ


@pytest.mark.thorough
def test_an_old_fla_leaves_the_torch_scan(hybrid, fla):
    fla.__version__ = "0.5.2"
    info = load_engine(hybrid, numerics="fast", **EXACT).info
    assert "torch scan" in info.execution_plan
    [fallback] = [line for line in info.fallbacks if "fla scan is not used" in line]
    assert "fla 0.5.2 is installed" in fallback
    assert "separate environment" in fallback
    assert not fla.calls


@pytest.mark.parametrize("version", ["0.6.2", "0.6.10", "0.7.0.dev1", "1.0"])
def test_a_recent_fla_is_used(fla, version):
    fla.__version__ = version
    run_scan("fla", torch.float32, [Encoding(np.arange(10, dtype=np.int32))])
    assert fla.calls


def drop_states(monkeypatch):
    def take(self, piece, original=pieces.States.take):
        return torch.zeros_like(original(self, piece))

    monkeypatch.setattr(pieces.States, "take", take)


@pytest.mark.parametrize("check", ["scan", "packing"])
def test_a_dropped_state_fails_each_self_check(hybrid, monkeypatch, check):
    drop_states(monkeypatch)
    if check == "packing":
        monkeypatch.setattr(self_checks, "check_scan", lambda *_: None)
    engine = load_engine(hybrid, **EXACT)
    assert engine.info.forward == "own"
    assert ("no scan" if check == "scan" else "hidden states differ") in engine.info.not_packed
    chats = group(2, prompt=200)
    assert rewards(engine, chats) == plain_rewards(hybrid, chats)


def test_a_kernel_that_cannot_be_compiled_leaves_the_torch_scan(hybrid, monkeypatch):
    monkeypatch.setattr(native, "load_library", lambda *_: None)
    monkeypatch.setitem(native.failures, native.SOURCE, "no compiler")
    info = load_engine(hybrid, numerics="fast").info
    assert "torch scan" in info.execution_plan
    assert any(
        "native scan is not used" in line and "no compiler" in line for line in info.fallbacks
    )


def test_the_scan_follows_an_update_of_its_weights(hybrid, tmp_path):
    engine = load_engine(hybrid, numerics="fast", **EXACT)
    chats = group(2, prompt=100)
    before = rewards(engine, chats)
    model = AutoModelForSequenceClassification.from_pretrained(hybrid).requires_grad_(False)
    for weight in model.model.layers[0].linear_attn.parameters():
        weight.add_(0.1)
    model.save_pretrained(tmp_path)
    for chunk in pack_into_chunks(model.state_dict()):
        engine.load_weights(chunk, "v2")
    assert rewards(engine, chats) == pytest.approx(plain_rewards(tmp_path, chats), abs=1e-4)
    assert rewards(engine, chats) != pytest.approx(before, abs=1e-2)


def test_training_keeps_the_transformers_forward_pass(hybrid):
    start = load_starting_model(TrainConfig(model=str(hybrid), max_tokens=256))
    assert start.model.own_attention == "sdpa"


@pytest.mark.thorough
def test_an_adapter_on_the_recurrent_layers_matches_peft(hybrid, tmp_path):
    settings = LoraConfig(task_type="SEQ_CLS", target_modules="all-linear", init_lora_weights=False)
    torch.manual_seed(0)
    peft = get_peft_model(AutoModelForSequenceClassification.from_pretrained(hybrid), settings)
    peft.eval().save_pretrained(tmp_path)
    engine = load_engine(hybrid, adapters={"a": str(tmp_path)}, numerics="fast", **EXACT)
    assert "scan, prefix sharing" in engine.adapters["a"].info.execution_plan
    chats = [replace(chat, adapter="a") for chat in group(3, prompt=200)]
    expected = [peft(torch.tensor([chat.input_ids.tolist()])).logits.item() for chat in chats]
    assert rewards(engine, chats) == pytest.approx(expected, abs=1e-4)
    assert rewards(engine, chats) == pytest.approx(expected, abs=1e-4)


@pytest.mark.thorough
def test_a_large_judge_whose_tower_is_as_deep_as_its_text_is_packed(tmp_path, monkeypatch):
    monkeypatch.setattr(reduced_model, "MAX_UNREDUCED_PARAMETERS", 0)
    text = LONG | {"num_hidden_layers": 4, "layer_types": 2 * LONG["layer_types"]}
    vision = {"depth": 4, "hidden_size": 32, "intermediate_size": 32, "num_heads": 2}
    fields = {"text_config": text, "vision_config": vision}
    save_random(tmp_path, "Qwen3_5Config", fields, is_judge=True)
    engine = load_engine(tmp_path, head="judge", numerics="fast", **EXACT)
    assert "scan, prefix sharing" in engine.info.execution_plan
    model = AutoModelForCausalLM.from_pretrained(tmp_path)
    label = engine.model.custom_head.token_rows.ids["A"]
    chats = group(3, prompt=200)
    logits = [model(torch.tensor([chat.input_ids.tolist()])).logits[0, -1] for chat in chats]
    found = [score.objectives["A"] for score in engine.score(chats)]
    np.testing.assert_allclose(found, [each[label].item() for each in logits], atol=1e-4)
