"""Gemma and Qwen3.5 run their norms and MLPs in our kernels, and match plain Transformers."""

from dataclasses import replace

import numpy as np
import pytest
import torch
import transformers
from peft import LoraConfig, get_peft_model
from support.architectures import (
    DELTA_NET,
    GEMMA3,
    GEMMA4_SHARED_KEYS,
    GEMMA4_TOWERS,
    chats,
    exact_rewards,
    plain_rewards,
    save_random,
    with_random_norms,
)
from support.blas import skip_if_blas_rounds_by_row_position
from support.checkpoints import save_adapter
from support.scoring import alone, group, load_engine, rewards, unrelated
from transformers import AutoModelForSequenceClassification

from cluster.calls.weight_chunks import pack_into_chunks
from cluster.engine.forward import module_kernels
from cluster.engine.kernels.cpu import NativeKernels
from cluster.engine.startup import layer_choice, planning, self_checks
from cluster.rlhf.training.trainable import TrainableModel

WIDE_HEADS = {"head_dim": 32, "global_head_dim": 64}
WIDE_INPUTS = {"hidden_size_per_layer_input": 32}
EXPERTS = {
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 32,
    "shared_expert_intermediate_size": 64,
}
UNIFIED = {"layer_types": ["sliding_attention", "full_attention"], "sliding_window": 32}
FAMILIES = {
    "gemma2": ("Gemma2Config", GEMMA3),
    "gemma3": ("Gemma3TextConfig", GEMMA3),
    "gemma4": ("Gemma4TextConfig", GEMMA4_SHARED_KEYS | WIDE_HEADS | WIDE_INPUTS),
    "gemma4_unified": ("Gemma4UnifiedTextConfig", UNIFIED | WIDE_HEADS),
    "qwen3_5": ("Qwen3_5TextConfig", DELTA_NET),
    "qwen3_5_moe": ("Qwen3_5MoeTextConfig", DELTA_NET | EXPERTS),
    "qwen3_next": ("Qwen3NextConfig", DELTA_NET | EXPERTS | {"mlp_only_layers": [0]}),
}
FAMILIES = {name: family for name, family in FAMILIES.items() if hasattr(transformers, family[0])}
BOTH = "Transformers layers with native norms and MLPs,"
NEITHER = "Transformers layers,"
FAST = {"dtype": "float32", "numerics": "fast"}
BFLOAT16 = {"dtype": "bfloat16", "compute": "model"}
CHATS = group(3, prompt=40)


def save(folder, family="gemma3", **changes):
    name, fields = FAMILIES[family]
    return with_random_norms(save_random(folder, name, fields | changes))


@pytest.fixture(scope="module")
def gemma(tmp_path_factory):
    return save(tmp_path_factory.mktemp("gemma"))


@pytest.fixture
def kernel_calls(monkeypatch):
    """The names of the native kernels that have run."""
    names = []

    def call(self, name, *arguments, original=NativeKernels._call):
        names.append(name)
        original(self, name, *arguments)

    monkeypatch.setattr(NativeKernels, "_call", call)
    return names


@pytest.mark.parametrize(
    "family",
    [
        name if name == "gemma3" else pytest.param(name, marks=pytest.mark.thorough)
        for name in FAMILIES
    ],
)
def test_each_family_matches_transformers_in_float32(tmp_path, family, kernel_calls):
    engine = load_engine(save(tmp_path, family), **FAST)
    assert engine.info.execution_plan.startswith(BOTH)
    assert engine.info.fallbacks == ()

    kernel_calls.clear()
    assert rewards(engine, CHATS) == pytest.approx(exact_rewards(tmp_path, CHATS), abs=3e-5)
    parts = [type(part).__name__ for part in engine.model.module.modules()]
    assert kernel_calls.count("norm") == sum(name.endswith("RMSNorm") for name in parts)
    assert kernel_calls.count("gate_mul") == sum(name.endswith("MLP") for name in parts)


@pytest.mark.parametrize(
    "family",
    [
        pytest.param(name, marks=pytest.mark.thorough if name == "gemma3" else pytest.mark.slow)
        for name in ("gemma2", "gemma3", "gemma4", "qwen3_5")
    ],
)
def test_bfloat16_is_batch_invariant_and_as_accurate_as_transformers(tmp_path, family):
    engine = load_engine(save(tmp_path, family), **BFLOAT16, head_dtype="float32", max_tokens=120)
    if engine.info.forward == "alone":
        skip_if_blas_rounds_by_row_position()
    assert engine.info.execution_plan.startswith(BOTH)

    # The largest error of a few chats would depend on luck. The shift avoids the pad id.
    many = [*chats(120), *group(16), *unrelated(*range(20, 120))]
    encodings = [replace(chat, input_ids=chat.input_ids + 6) for chat in many]
    together = rewards(engine, encodings)
    assert rewards(engine, encodings[::-1]) == together[::-1], "from the prefix cache"
    engine.prefix_cache.clear()
    assert alone(engine, encodings) == together

    exact = np.array(exact_rewards(tmp_path, encodings, torch.bfloat16))
    own = plain_rewards(tmp_path, encodings, torch.bfloat16)
    assert np.abs(together - exact).max() <= 2 * np.abs(own - exact).max()


@pytest.mark.thorough
@pytest.mark.parametrize("family", ["gemma3", "qwen3_5"])
def test_an_adapter_on_a_running_base_matches_peft_with_the_kernels(family, tmp_path, kernel_calls):
    folder = save(tmp_path / "base", family)
    settings = LoraConfig(
        task_type="SEQ_CLS", target_modules="all-linear", init_lora_weights=False, lora_alpha=5
    )
    torch.manual_seed(0)
    peft = get_peft_model(AutoModelForSequenceClassification.from_pretrained(folder), settings)
    peft.eval().save_pretrained(tmp_path)
    expected = [peft(torch.tensor([chat.input_ids.tolist()])).logits.item() for chat in CHATS]
    engine = load_engine(folder, prompt_cache_mib=0, **FAST)
    base = rewards(engine, CHATS)

    engine = engine.with_adapters(replace(engine.config, adapters={"a": str(tmp_path)}))
    kernel_calls.clear()
    adapted = rewards(engine, [replace(chat, adapter="a") for chat in CHATS])

    assert adapted == pytest.approx(expected, abs=1e-4)
    assert set(kernel_calls) == {"norm", "gate_mul"}
    assert rewards(engine, CHATS) == base


@pytest.mark.thorough
@pytest.mark.parametrize("family", ["gemma3", "qwen3_5"])
def test_new_weights_give_the_rewards_of_a_fresh_load_also_after_sleep(tmp_path, family):
    engine = load_engine(save(tmp_path / "old", family), **BFLOAT16)
    before = rewards(engine, CHATS)
    new = save(tmp_path / "new", family, initializer_range=0.15)
    with_random_norms(new, seed=1)
    weights = AutoModelForSequenceClassification.from_pretrained(new).state_dict()
    assert engine.model.module.state_dict().keys() == weights.keys()

    for chunk in pack_into_chunks(weights):
        engine.load_weights(chunk, "v2")
    expected = rewards(load_engine(new, **BFLOAT16), CHATS)
    assert rewards(engine, CHATS) == expected != before

    engine.sleep()
    engine.wake()
    assert rewards(engine, CHATS) == expected


@pytest.mark.slow
def test_an_adapter_with_the_kernels_is_invariant_and_accurate_in_bfloat16(gemma, tmp_path):
    adapter = save_adapter(tmp_path, gemma, task_type="SEQ_CLS", target_modules="all-linear")
    many = unrelated(*range(20, 120))
    settings = BFLOAT16 | {"head_dtype": "float32"}
    exact = np.array(rewards(load_engine(adapter, **settings | {"compute": "float32"}), many))
    without_kernels = rewards(load_engine(adapter, layers="model", **settings), many)
    engine = load_engine(adapter, **settings)
    together = rewards(engine, many)

    assert engine.info.execution_plan.startswith(BOTH)
    assert together == alone(engine, many)
    assert np.linalg.norm(together - exact) <= 1.5 * np.linalg.norm(without_kernels - exact)


@pytest.mark.thorough
def test_an_adapter_that_is_loaded_alone_gets_the_kernels_if_it_is_plain(gemma, tmp_path):
    plain = save_adapter(tmp_path / "plain", gemma, task_type="SEQ_CLS")
    assert load_engine(plain, **FAST).info.execution_plan.startswith(BOTH)

    with_norm = save_adapter(tmp_path / "norm", gemma, modules_to_save=["model.norm"])
    info = load_engine(with_norm, **FAST).info
    assert info.execution_plan.startswith(NEITHER)
    assert "the adapter replaces a whole module (norm)" in info.fallbacks[-1]


@pytest.mark.thorough
def test_a_judge_with_towers_gets_the_kernels_only_in_its_text_layers(tmp_path):
    _, text = FAMILIES["gemma4"]
    save_random(tmp_path, "Gemma4Config", GEMMA4_TOWERS | {"text_config": text}, is_judge=True)
    engine = load_engine(tmp_path, head="judge", **FAST)
    assert engine.info.execution_plan.startswith(BOTH)
    text_modules = set(engine.model.module.base_model.language_model.modules())
    assert text_modules >= engine.forward.plan.module_kernels.build_forwards(engine.model).keys()


@pytest.mark.parametrize(
    "settings",
    [
        {"layers": "model"},
        {"layers": "compiled"},
        {"numerics": "reference"},
        {"quantization": "fp8"},
        pytest.param({"tensor_parallel": 2}, marks=pytest.mark.slow),
    ],
    ids=str,
)
def test_other_settings_keep_the_transformers_modules(gemma, settings, kernel_calls, monkeypatch):
    monkeypatch.setattr(planning, "has_compiler", lambda _: False)  # Compiling takes minutes.
    engine = load_engine(gemma, **FAST | settings)
    rewards(engine, CHATS)
    assert engine.info.execution_plan.startswith(NEITHER)
    assert kernel_calls == []


def test_gradients_and_the_copies_of_self_checks_do_not_run_the_kernels(gemma, kernel_calls):
    engine = load_engine(gemma, **FAST)
    kernel_calls.clear()
    with torch.enable_grad():
        TrainableModel(engine.model.module)(engine.pack_batch(CHATS))
    assert self_checks.check_packing(engine.forward, 128) is None
    assert kernel_calls == []


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("changes", "plan"),
    [
        ({"hidden_activation": "gelu"}, "with native norms,"),
        ({"intermediate_size": 72}, "with native norms,"),
        ({"head_dim": 24}, "with native norms and MLPs,"),
        ({"head_dim": 24, "hidden_size": 40}, "with native MLPs,"),
    ],
    ids=str,
)
def test_another_activation_or_width_keeps_that_module(tmp_path, changes, plan):
    engine = load_engine(save(tmp_path, **changes), **FAST)
    assert plan in engine.info.execution_plan
    assert rewards(engine, CHATS) == pytest.approx(exact_rewards(tmp_path, CHATS), abs=3e-5)


def scale_output(factor, dtypes):
    def norm(self, x, weight, offset, eps, out, original=NativeKernels.norm):
        original(self, x, weight, offset, eps, out)
        out *= factor if x.dtype in dtypes else 1

    return norm


def ignore_offset(self, x, weight, offset, eps, out, original=NativeKernels.norm):
    original(self, x, weight, 0.0, eps, out)


def ignore_epsilon(self, x, weight, offset, eps, out, original=NativeKernels.norm):
    original(self, x, weight, offset, 0.0, out)


def swap_activation(self, gate, up, is_gelu, original=NativeKernels.gate_mul):
    original(self, gate, up, not is_gelu)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("kernel", "fault", "kept"),
    [
        ("norm", scale_output(1.01, [torch.float32, torch.bfloat16]), "MLPs"),
        ("norm", scale_output(1.03, [torch.bfloat16]), "MLPs"),
        ("norm", ignore_offset, "MLPs"),
        ("norm", ignore_epsilon, "MLPs"),
        ("gate_mul", swap_activation, "norms"),
    ],
    ids=["1 percent", "only in bfloat16", "offset", "epsilon", "activation"],
)
def test_a_faulty_kernel_fails_the_self_check(gemma, monkeypatch, kernel, fault, kept):
    monkeypatch.setattr(NativeKernels, kernel, fault)
    info = load_engine(gemma, numerics="fast", **BFLOAT16).info
    assert f"with native {kept}," in info.execution_plan
    assert "its output differs from Transformers'" in info.fallbacks[0]


@pytest.mark.thorough
def test_a_norm_without_a_weight_is_checked_at_the_width_of_each_head(tmp_path, monkeypatch):
    def norm(self, x, weight, offset, eps, out, original=NativeKernels.norm):
        original(self, x, weight, offset, eps, out)
        out *= 1.01 if weight is None and x.shape[1] == WIDE_HEADS["head_dim"] else 1

    monkeypatch.setattr(NativeKernels, "norm", norm)
    engine = load_engine(save(tmp_path, "gemma4"), **FAST)
    assert "Gemma4RMSNorm is not used" in engine.info.fallbacks[0]
    assert rewards(engine, CHATS) == pytest.approx(exact_rewards(tmp_path, CHATS), abs=3e-5)


def test_a_misread_layout_fails_the_self_check(gemma, monkeypatch):
    def run_norm(ops, norm, offset, x, original=module_kernels._run_norm):
        return original(ops, norm, offset, x) * (1 if x.is_contiguous() else 1.01)

    monkeypatch.setattr(module_kernels, "_run_norm", run_norm)
    assert "with native MLPs," in load_engine(gemma, **FAST).info.execution_plan


def test_kernels_that_cannot_be_built_leave_the_transformers_modules(gemma, monkeypatch):
    def load(device, dtype):
        raise RuntimeError("no C++ compiler")

    monkeypatch.setattr(layer_choice, "load_module_ops", load)
    engine = load_engine(gemma, **FAST)
    assert engine.info.execution_plan.startswith(NEITHER)
    assert "no C++ compiler" in engine.info.fallbacks[0]
    assert rewards(engine, CHATS) == pytest.approx(exact_rewards(gemma, CHATS), abs=3e-5)


@pytest.mark.thorough
def test_kernels_that_are_not_batch_invariant_are_dropped_before_batching(gemma, monkeypatch):
    def gate_mul(self, gate, up, is_gelu, original=NativeKernels.gate_mul):
        original(self, gate, up, is_gelu)
        gate[1::2] *= 1 + 2.0**-20

    skip_if_blas_rounds_by_row_position()
    monkeypatch.setattr(NativeKernels, "gate_mul", gate_mul)
    info = load_engine(gemma, dtype="float32").info
    assert info.execution_plan.startswith(NEITHER)
    assert info.forward == "packed"
    assert "MLPs are not used: they are not batch-invariant" in info.fallbacks[-1]


@pytest.mark.thorough
def test_the_kernels_stay_if_something_else_breaks_batch_invariance(gemma, monkeypatch):
    monkeypatch.setattr(self_checks, "check_batch_invariance", lambda *_: "it is not")
    info = load_engine(gemma, dtype="float32").info
    assert info.execution_plan.startswith(BOTH)
    assert info.forward == "alone"
