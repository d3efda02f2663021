"""Each self-check detects a small fault, even one that rounding to bfloat16 could hide.

`compute` is always set, so that every CPU runs these tests in the same dtype.
"""

import math
from dataclasses import replace

import pytest
import torch
from support import tree_kernels
from support.architectures import save_random
from support.scoring import load_engine
from support.varlen import emulated, engine_as_on_gpu

from cluster import EngineConfig
from cluster.engine.forward.compiled import CompiledLayers
from cluster.engine.forward.llama_layers import LlamaLayers
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.prefix_cache import CachedForward
from cluster.engine.invariance import RowProbe, probing
from cluster.engine.kernels import eager
from cluster.engine.kernels.cpu import NativeKernels
from cluster.engine.startup.self_checks import check_batch_invariance
from cluster.engine.verify.reference import TransformersReference
from cluster.errors import ModelRefused

in_both_dtypes = pytest.mark.parametrize("compute", ["model", "float32"])
in_both_modes = pytest.mark.parametrize("numerics", ["invariant", "fast"])


@in_both_dtypes
@in_both_modes
@pytest.mark.parametrize("quantization", [None, "fp8"])
def test_a_healthy_model_passes_every_self_check(load, quantization, numerics, compute):
    engine = load(numerics=numerics, compute=compute, quantization=quantization)
    assert [line for line in engine.info.fallbacks if "Small batches" not in line] == []
    assert engine.prompt_stats.max_bytes > 0


@in_both_dtypes
@in_both_modes
def test_one_wrong_cached_token_disables_the_cache(
    random_checkpoint, monkeypatch, numerics, compute
):
    def corrupt(self, pools, read, *others, original=CachedForward.__init__):
        if len(read):
            with torch.inference_mode():
                pools[1][read[5]] *= 1.01
        original(self, pools, read, *others)

    monkeypatch.setattr(CachedForward, "__init__", corrupt)
    engine = load_engine(random_checkpoint, numerics=numerics, compute=compute)
    assert engine.prompt_stats.max_bytes == 0
    assert "keys and values" in engine.info.fallbacks[-1]


@pytest.mark.parametrize(
    ("numerics", "compute"), [("invariant", "model"), ("invariant", "float32"), ("fast", "float32")]
)
def test_a_hit_at_the_wrong_position_disables_the_cache(
    random_checkpoint, monkeypatch, numerics, compute
):
    """The cached keys and values are right, so only the hidden states show this fault."""

    def shift(self, batch, cache=None, watch=None, original=PackedForward.compute_pooled):
        positions = batch.position_ids_T + (batch.n_cached > 0)
        return original(self, replace(batch, position_ids_T=positions), cache, watch)

    monkeypatch.setattr(PackedForward, "compute_pooled", shift)
    engine = load_engine(random_checkpoint, numerics=numerics, compute=compute)
    assert engine.prompt_stats.max_bytes == 0
    assert "hidden states" in engine.info.fallbacks[-1]


def test_one_token_that_rounds_differently_in_a_batch_fails_the_invariance_check(random_checkpoint):
    def nudge(module, args, output):
        if output.shape[1] >= 512:
            output[0, 200, :4] *= 1.01

    engine = load_engine(random_checkpoint, compute="model", layers="model")
    assert check_batch_invariance(engine.forward, 2048) is None
    engine.model.module.base_model.layers[0].register_forward_hook(nudge)
    assert "depend on its batch" in check_batch_invariance(engine.forward, 2048)


@pytest.mark.parametrize("seed", range(8))
def test_another_order_of_summation_fails_the_probe_of_a_small_bfloat16_matmul(monkeypatch, seed):
    def split_k(rows, weight, bias):
        parts = [x.float().chunk(2 if len(rows) == 128 else 1, 1) for x in (rows, weight)]
        products = (x[:, None] * w for x, w in zip(*parts, strict=True))
        return sum(sum(part.unbind(-1)) for part in products).bfloat16()

    monkeypatch.setattr(probing, "linear", split_k)
    torch.manual_seed(seed)
    probe = RowProbe([torch.nn.Linear(64, 32, bias=False, dtype=torch.bfloat16)])
    assert [probe.matches_anchor(n) for n in (64, 128, 256)] == [True, False, True]


@in_both_dtypes
def test_fused_layers_with_a_small_error_are_not_used(random_checkpoint, monkeypatch, compute):
    original = LlamaLayers._run_mlp
    monkeypatch.setattr(LlamaLayers, "_run_mlp", lambda *args: 1.01 * original(*args))
    info = load_engine(random_checkpoint, compute=compute, numerics="fast").info
    assert info.execution_plan.startswith("Transformers layers")


def test_a_fault_in_bfloat16_alone_also_rejects_the_fused_layers(random_checkpoint, monkeypatch):
    def run_mlp(self, layer, x, original=LlamaLayers._run_mlp):
        return original(self, layer, x) * (1.1 if x.dtype is torch.bfloat16 else 1)

    monkeypatch.setattr(LlamaLayers, "_run_mlp", run_mlp)
    info = load_engine(random_checkpoint, compute="model", numerics="fast").info
    assert info.execution_plan.startswith("Transformers layers")


@pytest.mark.thorough
@pytest.mark.parametrize(
    "fault",
    [
        lambda values, scales: (values, 1.01 * scales),
        lambda values, scales: ((values.view(torch.uint8) & 0xFE).view(values.dtype), scales),
    ],
    ids=["scales", "values"],
)
def test_fused_layers_that_quantize_wrongly_are_not_used(random_checkpoint, monkeypatch, fault):
    def quantize_rows(x, original=eager.quantize_rows):
        return fault(*original(x))

    monkeypatch.setattr(NativeKernels, "quantize_rows", staticmethod(quantize_rows))
    info = load_engine("tiny", quantization="fp8", compute="float32", numerics="fast").info
    assert "differs from Transformers' layers" in "".join(info.fallbacks)


@in_both_dtypes
@pytest.mark.parametrize("place", [(0, slice(None)), (slice(None), 0)], ids=["row", "column"])
def test_an_fp8_matmul_with_one_wrong_scale_is_rejected(
    random_checkpoint, monkeypatch, place, compute
):
    def scaled_mm(*args, original=torch._scaled_mm, **options):
        output = original(*args, **options)
        output[place] *= 1.01
        return output

    monkeypatch.setattr(torch, "_scaled_mm", scaled_mm)
    with pytest.raises(ModelRefused, match="no working FP8 matmul"):
        load_engine(random_checkpoint, quantization="fp8", compute=compute)


@pytest.mark.parametrize(("factor", "backend"), [(1, "varlen"), (1.01, "eager")])
def test_a_gpu_attention_kernel_with_a_small_error_is_not_used(
    random_checkpoint, monkeypatch, factor, backend
):
    def kernel(*args, enable_gqa=False, num_splits=None, **options):
        return factor * emulated(*args, enable_gqa=enable_gqa, **options)

    monkeypatch.setattr("torch.nn.attention.varlen.varlen_attn", kernel)
    assert backend in engine_as_on_gpu(random_checkpoint, "fast").info.execution_plan


@pytest.mark.usefixtures("tree_calls", "varlen_calls")
@pytest.mark.parametrize("fault", [None, "outputs", "the cache's address", "the window"])
def test_a_tree_kernel_with_a_small_error_is_not_used(tmp_path, monkeypatch, fault):
    def attend(*arguments, original=tree_kernels.attend):
        query, key, value, out, sinks, spans, table, pools, *others, window = arguments
        if fault == "the cache's address":
            table = torch.where(table == -140, -141, table)
        if fault == "the window":
            window += 1
        original(query, key, value, out, sinks, spans, table, pools, *others, window)
        out *= 1.01 if fault == "outputs" else 1

    monkeypatch.setitem(tree_kernels.KERNELS, "attend", attend)
    folder = save_random(tmp_path, "MistralConfig", {"sliding_window": 300})
    info = engine_as_on_gpu(folder, "fast", "tree").info
    assert f"{'varlen' if fault else 'tree'} attention" in info.execution_plan
    assert ["tree failed its self-check" in text for text in info.fallbacks] == [True] * bool(fault)


@pytest.mark.usefixtures("tree_calls")
def test_a_tree_kernel_that_stores_wrong_keys_disables_the_cache(random_checkpoint, monkeypatch):
    def store(key, *others, original=tree_kernels.store):
        original(1.01 * key, *others)

    monkeypatch.setitem(tree_kernels.KERNELS, "store", store)
    engine = engine_as_on_gpu(random_checkpoint, "fast", "tree")
    assert engine.prompt_stats.max_bytes == 0
    assert "keys and values" in engine.info.fallbacks[-1]


@in_both_modes
@pytest.mark.parametrize(("factor", "layers"), [(1, "compiled"), (1.01, "Transformers")])
def test_compiled_layers_with_a_small_error_are_not_used(
    random_checkpoint, monkeypatch, numerics, factor, layers
):
    def activate(self):
        first = next(iter(self._calls))
        return first.mlp.register_forward_hook(lambda _, __, output: factor * output)

    monkeypatch.setattr(CompiledLayers, "activate", activate)
    engine = load_engine(random_checkpoint, layers="compiled", numerics=numerics, compute="float32")
    assert engine.info.execution_plan.startswith(f"{layers} layers")


@pytest.fixture
def _broken_cudnn(monkeypatch):
    """Make SDPA fail wherever an H100 would select cuDNN."""
    attend = torch.nn.functional.scaled_dot_product_attention

    def attend_unless_cudnn(query, *arguments, **options):
        if query.dtype is not torch.float32 and torch.backends.cuda.cudnn_sdp_enabled():
            raise RuntimeError("cuDNN Frontend error: No valid execution plans built")
        return attend(query, *arguments, **options)

    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", attend_unless_cudnn)


@pytest.mark.thorough
@pytest.mark.usefixtures("_broken_cudnn", "varlen_calls")
@pytest.mark.parametrize("is_enabled", [True, False])
def test_a_broken_cudnn_does_not_refuse_the_model(random_checkpoint, request, is_enabled):
    request.addfinalizer(lambda: torch.backends.cuda.enable_cudnn_sdp(True))
    torch.backends.cuda.enable_cudnn_sdp(is_enabled)
    assert engine_as_on_gpu(random_checkpoint, "invariant").info.forward == "packed"
    assert torch.backends.cuda.cudnn_sdp_enabled() == is_enabled


@pytest.mark.usefixtures("_broken_cudnn")
def test_the_reference_of_verify_needs_no_cudnn(random_checkpoint):
    reference = TransformersReference(EngineConfig(model=str(random_checkpoint)), 200)
    chat = [{"role": "user", "content": "What is 7 + 5?"}, {"role": "assistant", "content": "12."}]
    assert math.isfinite(reference.reward(chat).reward)
