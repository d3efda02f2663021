"""Each kernel of each implementation, compared with the Transformers module that it replaces."""

import sys
from types import SimpleNamespace

import pytest
import torch
from support.interpreter import compile_kernels, interpret_kernels
from transformers import Qwen3Config, Qwen3ForSequenceClassification
from transformers.models.gemma3.modeling_gemma3 import Gemma3RMSNorm
from transformers.models.gemma4.modeling_gemma4 import Gemma4RMSNorm
from transformers.models.qwen3.modeling_qwen3 import Qwen3RMSNorm, apply_rotary_pos_emb
from transformers.models.qwen3_5.modeling_qwen3_5 import apply_rotary_pos_emb as rotate_partly

from cluster.engine.device.cpu_features import has_features
from cluster.engine.forward.compiled import has_compiler
from cluster.engine.forward.llama_layers import LlamaLayers, merge_weights
from cluster.engine.kernels import cpu, eager, gpu, list_supported_kernels, load_kernels

EPS = 1e-2
"""Large enough that a kernel which ignores it fails."""
FLOAT32 = torch.float32
BFLOAT16 = torch.bfloat16
FLOAT16 = torch.float16
CUDA = torch.device("cuda")
needs_cuda = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs CUDA and TEST_GPU=1")
# The interpreter truncates when it converts to bfloat16, so it is tested in float16.
CASES = [
    *(("torch", dtype) for dtype in (FLOAT32, BFLOAT16, FLOAT16)),
    *((features, dtype) for features in cpu.INSTRUCTION_SETS for dtype in (FLOAT32, BFLOAT16)),
    *(("interpreter", dtype) for dtype in (FLOAT32, FLOAT16)),
    *(pytest.param(("cuda", dtype), marks=needs_cuda) for dtype in (FLOAT32, BFLOAT16, FLOAT16)),
]


@pytest.fixture
def interpreter(monkeypatch):
    interpret_kernels(monkeypatch)


def name_case(case):
    kind, dtype = case
    return f"{kind[-1:] if type(kind) is tuple else kind}-{dtype}"


@pytest.fixture(params=CASES, ids=name_case)
def case(request):
    kind, dtype = request.param
    if kind == "interpreter":
        request.getfixturevalue("interpreter")
    if isinstance(kind, str):
        ops = eager if kind == "torch" else gpu
    elif has_features(kind):
        ops = cpu.NativeKernels(dtype, kind)
    else:
        pytest.skip(f"this CPU lacks {kind}")
    generator = torch.Generator().manual_seed(0)

    def random(*shape):
        return torch.randn(shape, generator=generator).to(
            "cuda" if kind == "cuda" else "cpu", dtype
        )

    return SimpleNamespace(ops=ops, dtype=dtype, random=random, kind=kind)


def without_torch(test):
    """Run a test of `ModuleOps`, which plain torch does not implement, on the other cases."""
    others = [each for each in CASES if each[0] != "torch"]
    return pytest.mark.parametrize("case", others, indirect=True, ids=name_case)(test)


def only_triton(test):
    cases = [each for each in CASES if each[0] == "interpreter" or hasattr(each, "marks")]
    return pytest.mark.parametrize("case", cases, indirect=True, ids=name_case)(test)


def assert_close(actual, expected):
    """Allow a few roundings in the dtype of `actual`; `expected` is float32."""
    bound = 4 * torch.finfo(actual.dtype).eps
    torch.testing.assert_close(actual.float(), expected, rtol=bound, atol=bound)


@torch.no_grad()
def transformers_norm(x, weight):
    norm = Qwen3RMSNorm(len(weight), EPS)
    norm.weight.data = weight.float()
    return norm(x.float())


@pytest.mark.thorough
@pytest.mark.parametrize("adds", [True, False])
def test_add_norm(case, adds):
    x = case.random(5, 96)
    delta = case.random(5, 96)
    weight = case.random(96)
    total = x + delta if adds else x.clone()
    normed = case.ops.add_norm(x, delta if adds else None, weight, EPS)
    assert torch.equal(x, total)
    assert_close(normed, transformers_norm(total, weight))


@pytest.mark.parametrize("has_norms", [True, False])
def test_rotate(case, has_norms):
    qkv = case.random(3, 15, 96)
    cosine = case.random(3, 96).cos()
    sine = case.random(3, 96).sin()
    weights = (case.random(96).cos(), case.random(96).cos()) if has_norms else None
    query, key, value = qkv.to(FLOAT32, copy=True).split([9, 3, 3], 1)
    if has_norms:
        query = transformers_norm(query, weights[0])
        key = transformers_norm(key, weights[1])
    query, key = apply_rotary_pos_emb(query, key, cosine.float(), sine.float())
    case.ops.rotate(qkv, 3, cosine, sine, weights, EPS)
    assert_close(qkv[:, :12], torch.cat([query, key], 1))
    assert torch.equal(qkv[:, 12:].float(), value)


def test_silu_mul(case):
    gate = 4 * case.random(3, 1056)
    up = case.random(3, 1056)
    gate[0, :6] = torch.tensor([0, 100, -100, 1e4, -1e4, 1e-6])
    expected = torch.nn.SiLU()(gate.float()) * up.float()
    assert_close(case.ops.silu_mul(torch.cat([gate, up], 1)), expected)


@pytest.mark.parametrize("bad", [torch.nan, torch.inf, -torch.inf])
def test_a_non_finite_value_affects_only_its_own_row(case, bad):
    x = case.random(3, 64)
    x[1, 5] = bad
    for out in (case.ops.silu_mul(x), case.ops.add_norm(x, x.clone(), case.random(64), EPS)):
        assert out.isfinite().all(1).tolist() == [True, False, True]


def test_a_row_does_not_depend_on_the_row_count(case):
    n_rows = 4 if case.kind == "interpreter" else 333
    x = case.random(n_rows, 7 * 64)
    weight = case.random(7 * 64)
    turn = case.random(n_rows, 64)

    def run(rows):
        qkv = x[rows].clone().view(-1, 7, 64)
        case.ops.rotate(qkv, 2, turn[rows], turn[rows], (weight[:64], weight[64:128]), EPS)
        normed = case.ops.add_norm(x[rows].clone(), x[rows], weight, EPS)
        return torch.cat([qkv.flatten(1), normed, case.ops.silu_mul(x[rows])], 1)

    whole = run(slice(None))
    for rows in (slice(0, 1), slice(1, None), slice(n_rows // 2, None)):
        assert torch.equal(run(rows), whole[rows])


def run_norm(ops, x, weight, offset=1.0):
    out = torch.empty_like(x)
    ops.norm(x, weight, offset, EPS, out)
    return out


def run_gate_mul(ops, gate, up, is_gelu=True):
    out = gate.clone()
    ops.gate_mul(out, up, is_gelu)
    return out


@without_torch
def test_norm(case):
    x = case.random(5, 96) / 4
    weight = case.random(96) / 4
    for module, offset in (
        (Gemma3RMSNorm(96, EPS), 1.0),
        (Gemma4RMSNorm(96, EPS), 0.0),
        (Gemma4RMSNorm(96, EPS, with_scale=False), 0.0),
    ):
        has_weight = hasattr(module, "weight")
        if has_weight:
            module.weight = torch.nn.Parameter(weight.float(), requires_grad=False)
        actual = run_norm(case.ops, x, weight if has_weight else None, offset)
        one_rounding = torch.finfo(case.dtype).eps / 2 + 1e-6
        torch.testing.assert_close(actual.float(), module(x.float()), rtol=one_rounding, atol=1e-7)


@without_torch
@pytest.mark.parametrize("activation", [torch.nn.GELU("tanh"), torch.nn.SiLU()], ids=str)
def test_gate_mul(case, activation):
    gate = 4 * case.random(3, 1056)
    up = case.random(3, 1056)
    gate[0, :6] = torch.tensor([0, 100, -100, 1e4, -1e4, 1e-6])
    actual = run_gate_mul(case.ops, gate, up, isinstance(activation, torch.nn.GELU))
    assert_close(actual, activation(gate.float()) * up.float())


@without_torch
def test_a_row_of_a_module_depends_on_no_other_row_and_no_thread_count(case):
    n_rows = 4 if case.kind == "interpreter" else 333
    x = case.random(n_rows, 7 * 64)
    weight = case.random(7 * 64)
    x[0, 5] = torch.nan

    def run(rows):
        return run_norm(case.ops, x[rows], weight), run_gate_mul(case.ops, x[rows], x[rows])

    torch.set_num_threads(1)
    wholes = run(slice(None))
    torch.set_num_threads(3)
    for rows in (slice(1, 2), slice(1, None), slice(n_rows // 2, None)):
        for part, whole in zip(run(rows), wholes, strict=True):
            assert torch.equal(part, whole[rows])
    assert all(whole[0].isnan().any() for whole in wholes)


def test_quantize_rows(case):
    if case.kind == "cuda" and torch.cuda.get_device_capability() < (8, 9):
        pytest.skip("this GPU has no FP8")
    # Multiples of FP8 values need no rounding, which the interpreter gets wrong for FP8.
    exact = (50 * case.random(5, 96).float()).to(eager.FP8).float()
    exact[:, 7] = -448
    exact[2] = 0
    factors = torch.tensor([[2.0**-6], [4.0], [1.0], [1.0], [1.0]], device=exact.device)
    x = (exact * factors).to(case.dtype)
    x[3, 1] = torch.nan
    x[4, 1] = torch.inf
    values, scales = case.ops.quantize_rows(x)
    assert torch.equal(values[:3].float(), exact[:3])
    torch.testing.assert_close(scales[:2], factors[:2])
    assert (values.float() * scales).isfinite().all(1).tolist() == [True] * 3 + [False] * 2


@only_triton
def test_the_norm_and_swiglu_quantize_as_a_separate_kernel_would(case):
    if case.kind == "cuda" and torch.cuda.get_device_capability() < (8, 9):
        pytest.skip("this GPU has no FP8")
    x = case.random(5, 2240)
    delta = case.random(5, 2240)
    weight = case.random(2240)
    for fused, rows in (
        (gpu.add_norm_to_fp8(x.clone(), delta, weight, EPS), gpu.add_norm(x, delta, weight, EPS)),
        (gpu.silu_mul_to_fp8(x), gpu.silu_mul(x)),
    ):
        values, scales = gpu.quantize_rows(rows)
        torch.testing.assert_close(fused[1], scales, rtol=torch.finfo(case.dtype).eps, atol=0)
        assert (fused[0].float() != values.float()).float().mean() < 0.01


@only_triton
def test_rotating_a_part_of_each_head_matches_transformers(case):
    x = case.random(5, 11, 96)
    cosine = case.random(5, 24)
    sine = case.random(5, 24)
    heads = x.float().transpose(0, 1)[None]
    expected, _ = rotate_partly(heads, heads, cosine.float()[None], sine.float()[None])
    gpu.rotate_heads(x, cosine, sine)
    assert_close(x, expected[0].transpose(0, 1))


@only_triton
def test_sum_experts(case):
    outputs = case.random(12, 1056)
    weights = case.random(4, 3)
    places = torch.randperm(12, generator=torch.Generator().manual_seed(0)).view(4, 3)
    expected = (outputs[places].float() * weights[:, :, None].float()).sum(1)
    assert_close(gpu.sum_experts(outputs, places.to(outputs.device), weights), expected)


@pytest.mark.parametrize(("depth", "columns"), [(32, 32), (576, 1120), (3296, 96)])
@pytest.mark.parametrize(
    ("dtype", "stored"), [(FLOAT32, FLOAT32), (FLOAT32, BFLOAT16), (BFLOAT16, BFLOAT16)]
)
def test_the_native_matmul_is_accurate_at_any_row_and_thread_count(dtype, stored, depth, columns):
    if dtype is BFLOAT16 and not has_features(cpu.INSTRUCTION_SETS[0]):
        pytest.skip("this CPU lacks AVX512-BF16")

    generator = torch.Generator().manual_seed(0)
    matmul = cpu.NativeKernels(dtype).matmul
    x, bias = (
        torch.randn(shape, generator=generator).to(dtype) for shape in ((401, depth), (columns,))
    )
    weight = (torch.randn(depth, columns, generator=generator) / depth**0.5).to(stored).t()

    for added in (None, bias):
        whole = matmul(x, weight, added)
        exact = x.double() @ weight.double().t() + (0 if added is None else added.double())
        torch.testing.assert_close(whole, exact.to(dtype), atol=2e-5, rtol=torch.finfo(dtype).eps)
    assert torch.equal(matmul(x, weight.to(dtype), bias), whole)

    for threads, rows in (
        (1, slice(None)),
        (3, slice(2, None)),
        (2, slice(7, 8)),
        (5, slice(0, 0)),
    ):
        torch.set_num_threads(threads)
        assert torch.equal(matmul(x[rows], weight, bias), whole[rows])


def build_qwen3(**sizes):
    settings = {
        "vocab_size": 50,
        "num_attention_heads": 4,
        "num_key_value_heads": 2,
        "head_dim": 16,
    }
    with torch.random.fork_rng():
        torch.manual_seed(0)
        return Qwen3ForSequenceClassification(Qwen3Config(**settings | sizes)).requires_grad_(False)


@pytest.mark.usefixtures("interpreter")
def test_a_forward_pass_with_triton_kernels_agrees_with_transformers():
    module = build_qwen3(hidden_size=48, intermediate_size=80, num_hidden_layers=2)
    ids_T = torch.arange(6)
    rows_N = torch.tensor([2, 5])
    expected_ND = module.base_model(ids_T[None]).last_hidden_state[0, rows_N]

    def attend(query, key, value, layer):
        attention = torch.nn.functional.scaled_dot_product_attention
        return attention(query, key, value, is_causal=True, enable_gqa=True).transpose(0, 1)

    actual_ND = LlamaLayers(module, "triton").compute_pooled(ids_T, ids_T, attend, rows_N)
    torch.testing.assert_close(actual_ND, expected_ND)


@needs_cuda
def test_merging_weights_needs_little_gpu_memory():
    with CUDA:
        module = build_qwen3(hidden_size=1024, intermediate_size=4096, num_hidden_layers=32)
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_reserved()
    merge_weights(module)
    weights = sum(parameter.nbytes for parameter in module.parameters())
    assert torch.cuda.max_memory_reserved() - before < 0.2 * weights


@pytest.mark.slow
@pytest.mark.parametrize("capability", [80, 90, 100])
def test_triton_compiles_each_kernel_once_for_all_row_counts(capability, monkeypatch, tmp_path):
    compiled = compile_kernels(monkeypatch, capability, tmp_path)
    for n_rows in (1, 16, 37):
        x, weight, turn = (
            torch.empty(shape, dtype=BFLOAT16) for shape in ((n_rows, 4096), 4096, (n_rows, 128))
        )
        gpu.add_norm(x, x, weight, EPS)
        gpu.rotate(x.view(n_rows, 32, 128), 8, turn, turn, (weight, weight), EPS)
        gpu.silu_mul(x)
        gpu.norm(x, weight, 1.0, EPS, x)
        gpu.norm(x, None, 0.0, EPS, x)
        gpu.gate_mul(x, x, is_gelu=True)
        gpu.gate_mul(x, x, is_gelu=False)
        gpu.rotate_heads(x.view(n_rows, 16, 256), turn, turn)
        gpu.sum_experts(x, torch.empty(n_rows, 8, dtype=torch.long), turn[:, :8].contiguous())
        if capability >= 89:
            gpu.quantize_rows(x)
            gpu.add_norm_to_fp8(x, x, weight, EPS)
            gpu.silu_mul_to_fp8(x)
    assert len(compiled) == (12 if capability >= 89 else 9)
    for kernel in compiled.values():
        assert f".target sm_{capability}" in kernel.asm["ptx"]
        assert "ld.global.v4" in kernel.asm["ptx"]
        assert kernel.asm["cubin"]


def test_a_gpu_without_a_c_compiler_falls_back_to_torch(monkeypatch):
    pytest.importorskip("triton")
    assert list_supported_kernels(CUDA, BFLOAT16, [100]) == ["triton", "torch"]
    monkeypatch.setenv("CC", sys.executable)
    assert has_compiler(CUDA)
    monkeypatch.setenv("CC", "no-such-compiler")
    assert not has_compiler(CUDA)
    with pytest.raises(RuntimeError, match="install gcc"):
        load_kernels("triton", CUDA, BFLOAT16)


def test_the_native_kernels_reject_memory_that_they_would_misread():
    kernels = cpu.NativeKernels(FLOAT32)
    for gate_up in (torch.ones(64, 64).t(), torch.ones(64, 64, dtype=BFLOAT16)):
        with pytest.raises(TypeError, match="contiguous"):
            kernels.silu_mul(gate_up)
