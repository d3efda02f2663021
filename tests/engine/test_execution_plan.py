"""An option that fails at load falls back to the next best one, and `ModelInfo` reports why."""

import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from support.architectures import save_random
from support.scoring import BF16_BOUND, alone, forwards, group, load_engine, rewards, unrelated
from support.varlen import emulated
from torch.nn import attention, functional
from torch.overrides import TorchFunctionMode

from cluster.engine import execution_plan
from cluster.engine.attention import flash_versions, softcap, varlen
from cluster.engine.invariance import probing
from cluster.engine.model.model import PackedRewardModel
from cluster.engine.self_checks import fused_layers
from cluster.errors import ModelRefused
from cluster.lab.bench import models

VARLEN = {"attention": "varlen", "compute": "model", "head_dtype": "float32"}
CHATS = [*group(3, prompt=90, response=30), *unrelated(17, 140)]


@pytest.fixture
def check(load, random_checkpoint):
    """Return a function that loads an engine and checks its accuracy and batch invariance."""
    expected = rewards(load(numerics="reference", dtype="float32"), CHATS)

    def load_and_check(**settings):
        engine = load_engine(random_checkpoint, **settings)
        assert rewards(engine, CHATS) == pytest.approx(expected, abs=BF16_BOUND)
        assert rewards(engine, CHATS) == alone(engine, CHATS)
        return engine

    return load_and_check


@pytest.fixture
def use_kernel(monkeypatch):
    """Return a function that installs an emulated FlashAttention with a modified output."""

    def install(change):
        def kernel(*args, enable_gqa=False, num_splits=None, **options):
            output = emulated(*args, enable_gqa=enable_gqa, **options)
            return change(output, args, num_splits)

        monkeypatch.setattr("torch.nn.attention.varlen.varlen_attn", kernel)
        monkeypatch.setattr(
            varlen, "_find_supported_options", varlen._find_supported_options.__wrapped__
        )

    return install


def test_the_default_plan_is_reported():
    info = load_engine("tiny", device="cpu").info
    assert info.execution_plan.startswith("fused ")
    assert info.execution_plan.endswith(" layers, tiled attention, prefix sharing")
    assert not info.fallbacks


class Tf32(TorchFunctionMode):
    """Rounds float32 matmul inputs to ten bits whenever torch allows TF32."""

    def __torch_function__(self, func, types, args=(), kwargs=None):
        allowed = torch.backends.cuda.matmul.fp32_precision == "tf32"
        if func is functional.linear and allowed and args[0].dtype is torch.float32:
            args = args[0].half().float(), args[1].half().float(), *args[2:]
        return func(*args, **(kwargs or {}))


def test_tf32_does_not_disable_packing_and_stays_enabled(random_checkpoint):
    matmul = torch.backends.cuda.matmul
    before = matmul.fp32_precision
    matmul.fp32_precision = "tf32"
    try:
        with Tf32():
            info = load_engine(random_checkpoint, numerics="fast", dtype="float32").info
        assert info.forward == "packed"
        assert info.fallbacks == ()
        assert matmul.fp32_precision == "tf32"
    finally:
        matmul.fp32_precision = before


def test_rocm_gets_no_num_splits(check, use_kernel, monkeypatch):
    monkeypatch.setattr(torch.version, "hip", "7.0")
    use_kernel(lambda output, _, num_splits: output if num_splits is None else None)
    assert "varlen (FA2) attention, prefix sharing" in check(**VARLEN).info.execution_plan


def test_a_failing_attention_kernel_falls_back_to_eager(check, use_kernel):
    use_kernel(Mock(side_effect=RuntimeError("no kernel image")))
    info = check(**VARLEN).info
    assert info.forward == "packed"
    assert "eager attention" in info.execution_plan
    assert "no kernel image" in info.fallbacks[0]


@pytest.mark.thorough
@pytest.mark.parametrize(("factor", "backend"), [(1, "varlen"), (1.4427, "eager")])
def test_a_log_sum_exp_in_another_base_falls_back_to_eager(
    check, use_kernel, monkeypatch, factor, backend
):
    monkeypatch.setattr(varlen, "CASCADE_DEPTH", 128)
    use_kernel(lambda out, *_: (out[0], out[1] * factor) if isinstance(out, tuple) else out)
    assert backend in check(**VARLEN).info.execution_plan


def test_split_dependent_attention_disables_only_prefix_sharing(check, use_kernel):
    use_kernel(lambda output, args, _: output * (1 if args[3].equal(args[4]) else 1.003))
    engine = check(**VARLEN)
    assert "no prefix sharing" in engine.info.execution_plan
    with forwards(engine) as batches:
        rewards(engine, CHATS)
    assert [batch.n_unique_tokens for batch in batches] == [sum(c.n_tokens for c in CHATS)]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("major", "installed", "works", "version"),
    [
        (9, "FA3", True, "FA3"),
        (10, "FA4", True, "FA4"),
        (8, "FA3", True, "FA2"),
        (9, "FA4", False, "FA2"),
    ],
)
def test_newer_flash_attention_is_used_where_it_is_installed_and_correct(
    check, use_kernel, monkeypatch, major, installed, works, version
):
    registry = attention._registry
    activate = flash_versions.activate_newest.__wrapped__
    monkeypatch.setattr(registry, "_FLASH_ATTENTION_IMPLS", {installed: Mock()})
    monkeypatch.setattr(registry, "_FLASH_ATTENTION_ACTIVE", None)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: (major, 0))
    monkeypatch.setattr(flash_versions, "activate_newest", lambda _: activate(torch.device("cuda")))
    use_kernel(
        lambda output, *_: output if works or not flash_versions.get_active_version() else -output
    )
    info = check(**VARLEN).info
    assert f"varlen ({version})" in info.execution_plan
    assert bool(info.fallbacks) != works


def round_by_crowd(output, args, _):
    """Round differently for many short sequences, as FlashAttention 4 does on Blackwell."""
    n_sequences = len(args[3]) - 1
    longest = args[5]
    return output * 1.003 if n_sequences > 74 and longest <= 128 else output


@pytest.mark.thorough
@pytest.mark.parametrize(("version", "forward"), [(None, "alone"), ("FA4", "packed")])
def test_a_kernel_that_is_selected_by_the_number_of_sequences_changes_no_reward(
    check, use_kernel, monkeypatch, version, forward
):
    monkeypatch.setattr(flash_versions, "get_active_version", lambda: version)
    use_kernel(round_by_crowd)
    engine = check(**VARLEN)
    crowd = unrelated(*[8] * 128)
    assert engine.info.forward == forward
    assert rewards(engine, crowd)[:8] == alone(engine, crowd[:8])


def test_a_torch_without_grouped_query_attention_is_reported(check, varlen_calls, monkeypatch):
    monkeypatch.setattr(varlen, "_find_supported_options", dict)
    monkeypatch.setattr(flash_versions, "activate_newest", Mock(side_effect=AssertionError))
    assert "environment of its own with torch 2.13" in check(**VARLEN).info.fallbacks[0]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("package", "backend", "fallback"),
    [
        ("correct", "varlen", ""),
        ("ignores the cap", "eager", "failed its self-check"),
        ("missing", "eager", "does not support soft-capping; install"),
    ],
)
def test_soft_capping_uses_flash_attn_or_is_reported(
    tmp_path, varlen_calls, monkeypatch, package, backend, fallback
):
    def kernel(*states, softmax_scale, causal, softcap, return_attn_probs, **options):
        names = "cu_seqlens_q", "cu_seqlens_k", "max_seqlen_q", "max_seqlen_k"
        return emulated(
            *states,
            *(options.pop(name) for name in names),
            scale=softmax_scale,
            softcap=softcap if package == "correct" else 0,
            enable_gqa=True,
            return_aux=SimpleNamespace(lse=return_attn_probs),
            **{"window_size": (-1, 0 if causal else -1)} | options,
        )

    module = None if package == "missing" else SimpleNamespace(flash_attn_varlen_func=kernel)
    monkeypatch.setitem(sys.modules, "flash_attn", module)
    monkeypatch.setattr(softcap, "_import_kernel", softcap._import_kernel.__wrapped__)
    monkeypatch.setattr(varlen, "CASCADE_DEPTH", 64)
    folder = save_random(tmp_path, "Gemma2Config", {})

    engine = load_engine(folder, numerics="fast", **VARLEN)
    assert f"{backend} " in engine.info.execution_plan
    assert [fallback in text for text in engine.info.fallbacks] == [True] * bool(fallback)

    plain = load_engine(folder, numerics="reference", dtype="float32")
    assert rewards(engine, CHATS) == pytest.approx(rewards(plain, CHATS), abs=BF16_BOUND)


@pytest.mark.parametrize(
    ("is_other_kernel", "token_budget", "smallest", "largest", "fallback"),
    [
        (lambda n: 256 < n < 4096, 16_384, 256, 16_384, "512 tokens are padded to 4096"),
        (lambda n: n > 8192, 16_384, 256, 8192, "limited to 8192 tokens"),
        (lambda n: n < 2048, 1024, 4096, 4096, "256 tokens are padded to 4096"),
    ],
)
def test_gpu_matmul_sizes_are_compared_with_a_fixed_size_and_drops_are_reported(
    monkeypatch, is_other_kernel, token_budget, smallest, largest, fallback
):
    model = PackedRewardModel(models.build("small", torch.device("meta")), "invariant")
    monkeypatch.setattr(probing, "_apply", lambda _, __, n: torch.full((n, 1), is_other_kernel(n)))
    monkeypatch.setattr(torch, "Generator", Mock(return_value=torch.Generator()))
    execution_plan.configure_layers(model, token_budget, "model")
    assert model.row_sizes[0] == smallest
    assert model.row_sizes[-1] == largest
    assert fallback in model.fallbacks[-1]


def test_a_lasting_lack_of_memory_is_not_a_failed_self_check(random_checkpoint, monkeypatch):
    monkeypatch.setattr(
        PackedRewardModel, "compute_pooled", Mock(side_effect=torch.OutOfMemoryError)
    )
    with pytest.raises(ModelRefused, match="ran out of memory while model"):
        load_engine(random_checkpoint)


def test_kernels_that_cannot_be_built_fall_back_to_plain_torch(check, monkeypatch):
    def build(module, kernels, original=fused_layers.build_fused_layers):
        if kernels != "torch":
            raise RuntimeError("Failed to find C compiler")
        return original(module, kernels)

    monkeypatch.setattr(fused_layers, "build_fused_layers", build)
    monkeypatch.setattr(execution_plan, "list_kernel_choices", lambda _: ["triton", "torch"])
    info = check().info
    assert info.execution_plan.startswith("fused torch layers")
    assert "Failed to find C compiler" in info.fallbacks[0]


@pytest.mark.thorough
def test_a_compiler_error_leaves_the_layers_uncompiled(check, monkeypatch):
    broken = Mock(side_effect=OSError("no linker"), __name__="broken")
    compile_layers = execution_plan.compile_layers
    monkeypatch.setattr(
        execution_plan, "compile_layers", lambda module: compile_layers(module, broken)
    )
    info = check(layers="compiled").info
    torch.compiler.reset()
    assert info.execution_plan.startswith("Transformers layers")
    assert "not compiled" in info.fallbacks[0]


def test_out_of_memory_in_the_size_probe_limits_the_forward_pass(check, monkeypatch):
    def probe(module, largest, *args, original=execution_plan.find_invariant_sizes_lazily):
        if largest > 2048:
            raise torch.OutOfMemoryError
        return original(module, largest, *args)

    monkeypatch.setattr(execution_plan, "find_invariant_sizes_lazily", probe)
    monkeypatch.setattr(execution_plan, "largest_forward", lambda *_: 8192)
    info = check().info
    assert info.forward == "packed"
    assert "about 2048 tokens" in info.fallbacks[0]


@pytest.mark.thorough
@pytest.mark.parametrize("failing_call", range(8))
def test_a_transient_out_of_memory_error_does_not_disable_packing(check, monkeypatch, failing_call):
    calls = []

    def compute_pooled(*args, original=PackedRewardModel.compute_pooled):
        calls.append(None)
        if len(calls) == failing_call + 1:
            raise torch.OutOfMemoryError
        return original(*args)

    monkeypatch.setattr(PackedRewardModel, "compute_pooled", compute_pooled)
    assert check().info.forward == "packed"
