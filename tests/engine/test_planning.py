"""An option that fails at load falls back to the next best one, and `ModelInfo` reports why."""

from unittest.mock import Mock

import pytest
import torch
from support import tree_kernels
from support.architectures import save_random
from support.scoring import BF16_BOUND, alone, forwards, group, load_engine, rewards, unrelated
from support.varlen import emulated
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from cluster.engine.forward import compiled, llama_layers
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.plan import Plan
from cluster.engine.invariance import probing
from cluster.engine.kernels import gpu
from cluster.engine.kernels.attention import LayerAttention, varlen
from cluster.engine.startup import batching_choice, layer_choice, planning
from cluster.engine.startup.attention_choice import select_for_ranks
from cluster.engine.startup.record import Startup
from cluster.engine.startup.self_checks.attention_kernel import AttentionCall
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.errors import ModelRefused
from cluster.lab.bench import models
from cluster.lab.bench.plans import build_alternatives

VARLEN = {"attention": "varlen", "compute": "model", "head_dtype": "float32"}
TREE = VARLEN | {"attention": "tree", "layers": "model"}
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

    return install


def test_the_default_plan_is_reported():
    info = load_engine("tiny", device="cpu").info
    assert info.execution_plan.startswith("fused ")
    assert info.execution_plan.endswith(" layers, tiled attention, prefix sharing")
    assert not info.fallbacks


def test_each_self_check_reports_its_seconds():
    check_s = load_engine("tiny", device="cpu").check_s
    assert check_s.keys() >= {"packing", "fused layers", "batch invariance", "prefix cache"}


def test_plans_take_turns_on_one_model_and_stay_batch_invariant(load, random_checkpoint):
    engine = load_engine(random_checkpoint, head_dtype="float32")
    others = dict(build_alternatives(engine))
    for _ in range(2):
        for same, settings in (
            (others["Transformers layers"], {"layers": "model"}),
            (engine, {}),
            (others["eager attention"], {"attention": "eager"}),
        ):
            own_load = load(head_dtype="float32", **settings)
            assert same.model is engine.model
            assert same.info.execution_plan == own_load.info.execution_plan
            assert rewards(same, CHATS) == pytest.approx(rewards(own_load, CHATS), abs=BF16_BOUND)
            assert rewards(same, CHATS) == alone(same, CHATS)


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
    assert "varlen attention, prefix sharing" in check(**VARLEN).info.execution_plan


def test_a_failing_attention_kernel_falls_back_to_eager(check, use_kernel):
    use_kernel(Mock(side_effect=RuntimeError("no kernel image")))
    info = check(**VARLEN).info
    assert info.forward == "packed"
    assert "eager attention" in info.execution_plan
    assert "no kernel image" in info.fallbacks[0]


@pytest.mark.thorough
@pytest.mark.parametrize(("factor", "backend"), [(1, "varlen"), (1.4427, "eager")])
def test_a_log_sum_exp_in_another_base_falls_back_to_eager(use_kernel, factor, backend):
    use_kernel(lambda out, *_: (out[0], out[1] * factor))
    calls = [AttentionCall(LayerAttention(1.0, sinks_H=torch.zeros(4)), 4, 2, 32)]
    cpu = torch.device("cpu")
    assert select_for_ranks("varlen", calls, cpu, torch.bfloat16, Startup("", 128)) == backend


def test_a_tree_kernel_that_does_not_compile_falls_back_to_varlen(check, varlen_calls, monkeypatch):
    monkeypatch.setattr(gpu, "launch", Mock(side_effect=RuntimeError("out of resource")))
    info = check(**TREE).info
    assert "varlen attention, prefix sharing" in info.execution_plan
    assert "out of resource" in info.fallbacks[0]


@pytest.mark.usefixtures("tree_calls", "varlen_calls")
def test_a_tree_kernel_that_is_not_batch_invariant_falls_back_to_varlen(check, monkeypatch):
    def attend(*arguments, original=tree_kernels.attend):
        original(*arguments)
        out, _, spans = arguments[3:6]
        out *= 1.003 if len(spans) > 100 else 1

    monkeypatch.setitem(tree_kernels.KERNELS, "attend", attend)
    info = check(**TREE).info
    assert "varlen attention, prefix sharing" in info.execution_plan
    assert "not batch-invariant" in info.fallbacks[0]


def test_split_dependent_attention_disables_only_prefix_sharing(check, use_kernel):
    use_kernel(lambda output, args, _: output * (1 if args[3].equal(args[4]) else 1.003))
    engine = check(**VARLEN)
    assert "no prefix sharing" in engine.info.execution_plan
    with forwards(engine) as batches:
        rewards(engine, CHATS)
    assert [batch.n_unique_tokens for batch in batches] == [sum(c.n_tokens for c in CHATS)]


def round_by_crowd(output, args, _):
    """Round differently for many short sequences."""
    n_sequences = len(args[3]) - 1
    longest = args[5]
    return output * 1.003 if n_sequences > 74 and longest <= 128 else output


@pytest.mark.thorough
def test_a_kernel_that_is_selected_by_the_number_of_sequences_changes_no_reward(check, use_kernel):
    use_kernel(round_by_crowd)
    engine = check(**VARLEN)
    crowd = unrelated(*[8] * 128)
    assert engine.info.forward == "alone"
    assert rewards(engine, crowd)[:8] == alone(engine, crowd[:8])


def test_varlen_works_on_a_torch_without_grouped_query_attention(check, varlen_calls, monkeypatch):
    monkeypatch.setattr(varlen, "_find_supported_options", lambda _: {})
    assert "varlen attention" in check(**VARLEN).info.execution_plan


@pytest.mark.thorough
@pytest.mark.usefixtures("tree_calls", "varlen_calls")
@pytest.mark.parametrize(
    ("settings", "backend", "fallback"),
    [(TREE, "tree", ""), (VARLEN, "eager", "does not support soft-capping")],
)
def test_soft_capping_runs_in_tree_or_is_reported(tmp_path, settings, backend, fallback):
    folder = save_random(tmp_path, "Gemma2Config", {})

    engine = load_engine(folder, numerics="fast", **settings)
    assert f"{backend} " in engine.info.execution_plan
    assert [fallback in text for text in engine.info.fallbacks] == [True] * bool(fallback)

    plain = load_engine(folder, numerics="reference", dtype="float32")
    assert rewards(engine, CHATS) == pytest.approx(rewards(plain, CHATS), abs=BF16_BOUND)


@pytest.mark.parametrize(
    ("is_other_kernel", "token_budget", "smallest", "largest", "fallback"),
    [
        (lambda n: False, 16_384, 16, 16_384, ""),
        (lambda n: n == 48, 16_384, 256, 16_384, ""),
        (lambda n: 256 < n < 4096, 16_384, 256, 16_384, "512 tokens are padded to 4096"),
        (lambda n: n > 8192, 16_384, 256, 8192, "limited to 8192 tokens"),
        (lambda n: n < 2048, 1024, 4096, 4096, "256 tokens are padded to 4096"),
    ],
)
def test_gpu_matmul_sizes_are_compared_with_a_fixed_size_and_drops_are_reported(
    monkeypatch, is_other_kernel, token_budget, smallest, largest, fallback
):
    model = LoadedModel.of(models.build("small", torch.device("meta")))
    monkeypatch.setattr(probing, "_apply", lambda _, __, n: torch.full((n, 1), is_other_kernel(n)))
    monkeypatch.setattr(torch, "Generator", Mock(return_value=torch.Generator()))
    startup = Startup.of(model, token_budget)
    forward = PackedForward(model, Plan(numerics="invariant"))
    sizes = batching_choice.select_row_sizes(forward, startup, token_budget).plan.row_sizes
    assert sizes[0] == smallest
    assert sizes[-1] == largest
    assert fallback in startup.fallbacks[-1] if fallback else not startup.fallbacks


def test_a_lasting_lack_of_memory_is_not_a_failed_self_check(random_checkpoint, monkeypatch):
    monkeypatch.setattr(PackedForward, "compute_pooled", Mock(side_effect=torch.OutOfMemoryError))
    with pytest.raises(ModelRefused, match="ran out of memory while model"):
        load_engine(random_checkpoint)


def test_kernels_that_cannot_be_built_fall_back_to_plain_torch(check, monkeypatch):
    def load_kernels(kernels, *others, original=llama_layers.load_kernels):
        if kernels != "torch":
            raise RuntimeError("Failed to find C compiler")
        return original(kernels, *others)

    monkeypatch.setattr(llama_layers, "load_kernels", load_kernels)
    monkeypatch.setattr(layer_choice, "list_kernel_choices", lambda _: ["triton", "torch"])
    info = check().info
    assert info.execution_plan.startswith("fused torch layers")
    assert "Failed to find C compiler" in info.fallbacks[0]


@pytest.mark.thorough
def test_a_compiler_error_leaves_the_layers_uncompiled(check, monkeypatch):
    broken = Mock(side_effect=OSError("no linker"), __name__="broken")
    monkeypatch.setattr(compiled, "BACKEND", broken)
    info = check(layers="compiled").info
    torch.compiler.reset()
    assert info.execution_plan.startswith("Transformers layers")
    assert "not compiled" in info.fallbacks[0]


def test_out_of_memory_in_the_size_probe_limits_the_forward_pass(check, monkeypatch):
    def probe(module, largest, *args, original=batching_choice.find_invariant_sizes_lazily):
        if largest > 2048:
            raise torch.OutOfMemoryError
        return original(module, largest, *args)

    monkeypatch.setattr(batching_choice, "find_invariant_sizes_lazily", probe)
    monkeypatch.setattr(planning, "largest_forward", lambda *_: 8192)
    info = check().info
    assert info.forward == "packed"
    assert "about 2048 tokens" in info.fallbacks[0]


@pytest.mark.thorough
@pytest.mark.parametrize("failing_call", range(8))
def test_a_transient_out_of_memory_error_does_not_disable_packing(check, monkeypatch, failing_call):
    calls = []

    def compute_pooled(*args, original=PackedForward.compute_pooled, **options):
        calls.append(None)
        if len(calls) == failing_call + 1:
            raise torch.OutOfMemoryError
        return original(*args, **options)

    monkeypatch.setattr(PackedForward, "compute_pooled", compute_pooled)
    assert check().info.forward == "packed"
