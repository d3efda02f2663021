"""The guarantee of each `numerics` mode, and how `invariant` is enforced on any device."""

import os
import platform
from functools import partial
from itertools import pairwise
from unittest.mock import Mock, patch

import numpy as np
import pytest
import torch
from support.architectures import save_random
from support.blas import rounds_by_row_position, skip_if_blas_rounds_by_row_position
from support.scoring import (
    BF16_BOUND,
    PAD_ID,
    alone,
    for_mixes,
    forwards,
    group,
    load_engine,
    rewards,
    unrelated,
)

from cluster import Encoding, EngineConfig
from cluster.engine import invariance
from cluster.engine.batch.packing import pack
from cluster.engine.batch.padding import pad_rows
from cluster.engine.device import cublas
from cluster.engine.device.cpu_features import has_bfloat16_instructions
from cluster.engine.device.selection import compute_dtype
from cluster.engine.invariance import probing
from cluster.engine.startup import batching_choice, expert_choice
from cluster.engine.startup.record import Startup
from cluster.engine.startup.self_checks import batch_invariance

FLOAT32_BOUND = 1e-5
DTYPE_SETTINGS = [{}, {"compute": "model"}, {"dtype": "float32"}]


@pytest.mark.thorough
@for_mixes(12)
def test_reference_matches_transformers_bitwise_in_any_batch(load, mix):
    engine = load(numerics="reference")
    assert engine.info.compute_dtype == "bfloat16"
    plain = (engine.model.module(torch.tensor(e.input_ids)[None], use_cache=False) for e in mix)
    assert rewards(engine, mix) == [output.logits.item() for output in plain]


@pytest.mark.parametrize(
    "settings", [*DTYPE_SETTINGS, {"dtype": "float32", "attention": "eager"}], ids=str
)
@pytest.mark.parametrize("numerics", ["invariant", "fast"])
@for_mixes(12)
def test_packed_rewards_match_transformers_within_tolerance(load, numerics, settings, mix):
    engine = load(numerics=numerics, min_shared_tokens=1, **settings)
    expected = rewards(load(numerics="reference", dtype=engine.info.dtype), mix)
    for actual in (rewards(engine, mix), alone(engine, mix)):
        assert actual == pytest.approx(
            expected, abs=FLOAT32_BOUND if "dtype" in settings else BF16_BOUND
        )


def test_ids_that_end_in_pad_are_pooled_at_their_last_token(load):
    """Transformers searches for the pad id instead, and would pool the token before it."""
    engine = load(numerics="reference", dtype="float32")
    ids = np.int32([7, 8, 9, PAD_ID])
    module = engine.model.module
    assert module.config.pad_token_id == PAD_ID
    last = module.score(module.model(torch.tensor(ids)[None]).last_hidden_state[0, -1])
    assert rewards(engine, [Encoding(ids)]) == pytest.approx(last.tolist(), abs=FLOAT32_BOUND)


@pytest.mark.parametrize("head_dtype", ["model", "float32"])
def test_rewards_are_rounded_to_the_models_dtype_unless_the_head_is_float32(load, head_dtype):
    actual = rewards(load(numerics="fast", head_dtype=head_dtype), group(50))
    assert (torch.tensor(actual).bfloat16().tolist() == actual) is (head_dtype == "model")


@pytest.mark.skipif(platform.machine() != "x86_64", reason="on other CPUs, oneDNN decides")
@pytest.mark.parametrize("has", ["avx512_bf16", "amx_tile", None])
def test_only_a_cpu_without_bf16_instructions_computes_in_float32(monkeypatch, has):
    """oneDNN reports bfloat16 support on any CPU with AVX-512, so it cannot decide."""
    monkeypatch.delenv("ATEN_CPU_CAPABILITY", raising=False)
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {has or "avx512_f": True})
    cpu = torch.device("cpu")
    cuda = torch.device("cuda")
    assert compute_dtype(EngineConfig(), cpu) is (torch.bfloat16 if has else torch.float32)
    for settings, on in (({}, cuda), ({"compute": "model"}, cpu), ({"numerics": "reference"}, cpu)):
        assert compute_dtype(EngineConfig(**settings), on) is torch.bfloat16


@pytest.mark.parametrize("settings", DTYPE_SETTINGS, ids=str)
@for_mixes(12)
def test_invariant_rewards_are_bitwise_equal_in_any_batch_and_order(load, settings, mix):
    """The head is float32, because rounding to bfloat16 would hide small differences."""
    engine, small = (load(head_dtype="float32", token_budget=n, **settings) for n in (16_384, 128))
    assert alone(engine, mix) == rewards(engine, mix) == rewards(small, mix[::-1])[::-1]


WIDE = {"hidden_size": 64, "intermediate_size": 128, "max_position_embeddings": 1024}
ODD = {"hidden_size": 128, "intermediate_size": 344}
"""Sizes whose activations three threads cannot divide into whole vectors."""
QWEN = {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
GPT = {"num_local_experts": 4, "num_experts_per_tok": 2, "head_dim": 16, "sliding_window": 64}


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("kind", "fields", "n_threads", "settings"),
    [
        *(("Llama", ODD, n, {key: "float32"}) for n in (1, 3) for key in ("dtype", "compute")),
        ("Llama", ODD, 3, {"compute": "model"}),
        pytest.param("Llama", ODD, 6, {"dtype": "float32"}, marks=pytest.mark.slow),
        ("Mixtral", {}, 2, {}),
        ("Mixtral", dict(ODD, num_local_experts=2, num_experts_per_tok=1), 3, {"dtype": "float32"}),
        ("Qwen3Moe", QWEN, 2, {"dtype": "float32"}),
        ("GptOss", GPT, 2, {"dtype": "float32"}),
    ],
)
def test_batch_invariance_holds_with_any_thread_count_and_with_experts(
    tmp_path, kind, fields, n_threads, settings
):
    torch.set_num_threads(n_threads)
    save_random(tmp_path, f"{kind}Config", WIDE | fields)
    engine = load_engine(tmp_path, head_dtype="float32", prompt_cache_mib=0, **settings)
    assert engine.info.forward == "packed" or rounds_by_row_position()
    mix = unrelated(*np.random.default_rng(3).integers(3, 300, 20))
    in_two = rewards(engine, mix[:9]) + rewards(engine, mix[9:])
    assert alone(engine, mix) == rewards(engine, mix) == in_two


def test_bucket_sizes_give_each_thread_whole_vectors():
    assert probing.select_vector_aligned((64, 128, 2048), {4096, 14336}, 2) == (64, 128, 2048)
    # 256 x 344 elements exceed twice ATen's grain size, so three threads get 29,355 each.
    assert probing.select_vector_aligned((64, 128, 256, 384), {344}, 3) == (64, 128, 384)
    assert probing.select_vector_aligned((8, 64), {17}, 1) == (64,)
    # A thread would stop inside a row.
    assert probing.select_vector_aligned((2048,), {48}, 3) == ()


def test_an_odd_thread_count_gets_different_bucket_sizes(random_checkpoint):
    skip_if_blas_rounds_by_row_position()
    torch.set_num_threads(3)
    sizes = load_engine(random_checkpoint, dtype="float32").forward.plan.row_sizes
    assert [size for size in sizes if size % 128 and size > 64]
    assert not [size for size in sizes if size % 192 and size > 1024]


@pytest.mark.parametrize(
    ("n", "sizes", "n_rows"),
    [(257, (256, 512, 768), 512), (1100, (256, 512), 1280), (1300, (256, 1024), 2048)],
    ids=["to the next size", "beyond the largest", "where some sizes do not agree"],
)
def test_a_batch_is_padded_with_short_segments_at_position_0(n, sizes, n_rows):
    batch = pad_rows(pack(unrelated(n)), sizes)
    assert batch.position_ids_T[n:].tolist() == [0] * (n_rows - n)
    assert all(
        (s.depth, s.parent) == (0, -1) and s.end - s.start <= 128 for s in batch.segments[1:]
    )


def test_transposed_weights_are_batch_invariant_at_large_bucket_sizes():
    torch.manual_seed(0)
    layers = torch.nn.Sequential(torch.nn.Linear(512, 1536, bias=False), torch.nn.Linear(1536, 512))
    invariance.transpose_weights(layers)
    assert [layer.weight.stride() for layer in layers] == [(1, 1536), (1, 512)]
    assert {1024, 2048} <= set(probing.find_agreeing_sizes(layers, 3000))
    if has_bfloat16_instructions():  # Emulated bfloat16 would take minutes.
        assert {1024, 2048} <= set(probing.find_agreeing_sizes(layers.bfloat16(), 3000))


def test_the_layout_of_an_adapter_leaves_the_merged_weights_of_its_base_updatable(
    random_checkpoint, monkeypatch
):
    monkeypatch.setattr(torch.ops.mkldnn, "_is_mkldnn_fp16_supported", lambda: False)
    engine = load_engine(random_checkpoint, dtype="float16", compute="model", numerics="fast")
    model = engine.model
    invariance.transpose_weights(model.module.base_model)
    model.module.base_model.layers[0].mlp.down_proj.weight.zero_()
    assert not engine.forward.layers.list_matmuls()[3].weight.any()


def test_cpu_bucket_sizes_are_few_close_and_limited_by_a_flop_budget(monkeypatch):
    monkeypatch.setattr(probing, "linear", lambda rows, *_: rows)
    layers = [torch.nn.Linear(10, 10)]
    sizes = probing.find_agreeing_sizes(layers, 20_000)
    assert len(sizes) < 50
    assert sizes[-1] == 20_480
    assert all(b - a <= max(128, a / 8) for a, b in pairwise(sizes))
    monkeypatch.setattr(probing, "LARGE_PROBE_FLOPS", 2 * 100 * (2304 + 2560))
    assert probing.find_agreeing_sizes(layers, 20_000)[-3:] == (2048, 2304, 2560)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("error", "expected_sizes", "warning"),
    [
        (lambda n, bias: n in (256, 768), {512, 1024}, ""),
        (lambda n, bias: n == 256 and bias is not None, {512, 768, 1024}, ""),
        (lambda n, bias: n < 1024, {1024}, "Small batches are padded to 1024"),
        (
            lambda n, bias: torch.arange(n)[:, None] % 8 == 7,
            set(),
            "no matmul size is batch-invariant",
        ),
    ],
    ids=["some sizes", "only with a bias", "all small sizes", "by row position"],
)
def test_bucket_sizes_that_round_differently_are_dropped(
    tmp_path, monkeypatch, caplog, error, expected_sizes, warning
):
    torch.set_num_threads(2)
    monkeypatch.setattr(probing, "linear", lambda rows, _, bias: rows + error(len(rows), bias))
    save_random(tmp_path, "Qwen2Config", {"num_attention_heads": 2, "num_key_value_heads": 2})
    module = load_engine(tmp_path, dtype="float32").model.module
    tried = invariance.candidate_sizes("cuda", 1000)
    as_on_gpu = probing.select_agreeing_sizes(module, tried)
    assert (
        set(invariance.find_invariant_sizes(module, 1024)) & set(tried)
        == set(as_on_gpu)
        == expected_sizes
    )
    assert warning in caplog.text
    if not warning:  # The self-check runs the real matmuls, and warns if it fails.
        skip_if_blas_rounds_by_row_position()
    assert any(line.name.startswith("cluster.") for line in caplog.records) == bool(warning)


@pytest.mark.parametrize(("n_threads", "advice"), [(1, "numerics: fast"), (3, "OMP_NUM_THREADS")])
def test_other_threads_are_advised_only_if_they_are_no_power_of_two(
    smallest_checkpoint, monkeypatch, n_threads, advice
):
    torch.set_num_threads(n_threads)
    monkeypatch.setattr(probing.RowProbe, "matches_anchor", lambda *_: False)
    engine = load_engine(smallest_checkpoint, dtype="float32", layers="model")
    assert advice in engine.info.fallbacks[-1]


def max_chats_per_forward(engine):
    with forwards(engine) as batches:
        rewards(engine, group(3, prompt=150))
    return max(map(len, batches))


def test_unpadded_experts_run_one_chat_per_forward_pass(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(expert_choice, "find_expert_sizes", lambda *_: ())
    engine = load_engine(save_random(tmp_path, "MixtralConfig", {}), dtype="float32")
    assert engine.info.forward == "alone"
    assert engine.info.numerics == "invariant"
    assert max_chats_per_forward(engine) == caplog.text.count("one conversation per forward") == 1


@pytest.mark.parametrize("settings", [{}, {"layers": "model"}, {"dtype": "float32"}], ids=str)
def test_a_batch_beyond_the_largest_bucket_shares_prefixes_and_is_invariant(
    load, monkeypatch, settings
):
    skip_if_blas_rounds_by_row_position()
    engine = load(head_dtype="float32", prompt_cache_mib=0, **settings)
    chats = [
        Encoding(ids)
        for e in group(n=3, prompt=300, response=20)
        for ids in (e.input_ids, e.input_ids[:100])
    ]
    expected = alone(engine, chats)

    sizes = []
    monkeypatch.setattr(engine, "forward", engine.forward.vary(row_sizes=(64, 128)))
    for layer in (
        engine.forward.layers.list_matmuls()
        if engine.forward.plan.fused_kernels
        else invariance.list_linear_layers(engine.model.module.base_model)
    ):
        counted = partial(lambda run, x: sizes.append(x.shape[-2]) or run(x), layer.forward)
        monkeypatch.setattr(layer, "forward", counted)

    assert rewards(engine, chats) == expected
    assert set(sizes) <= {64, 128}

    with forwards(engine) as batches:
        rewards(engine, group(n=3, prompt=300, response=20))
    assert [batch.n_unique_tokens for batch in batches] == [360]


@pytest.mark.parametrize(("device", "tried"), [("cpu", ()), ("cuda", (1024, 2048, 4096))])
def test_a_batch_dependent_layer_fails_the_self_check(random_checkpoint, caplog, device, tried):
    def by_rows(module, args, output):
        return output * 1.01 if output.shape[1] >= max(tried, default=512) else output

    engine = load_engine(random_checkpoint, head_dtype="float32", layers="model")
    forward = engine.forward.vary(row_sizes=invariance.candidate_sizes("cuda", 4352))
    engine.model.module.base_model.layers[0].mlp.register_forward_hook(by_rows)
    with patch.object(type(engine.model), "device", torch.device(device)):
        assert batch_invariance.list_trial_sizes(forward) == tried
    with patch.object(batch_invariance, "list_trial_sizes", return_value=tried):
        startup = Startup.of(engine.model, 2048)
        engine.forward = batching_choice.enforce_batch_invariance(forward, startup)
    assert max_chats_per_forward(engine) == caplog.text.count("one conversation per forward") == 1


def test_split_k_is_disabled_without_overriding_the_environment(smallest_checkpoint, monkeypatch):
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    monkeypatch.delenv("CUBLASLT_WORKSPACE_SIZE", raising=False)
    load_engine(smallest_checkpoint)
    assert "CUBLASLT_WORKSPACE_SIZE" not in os.environ
    load_engine(smallest_checkpoint, dtype="float32")
    assert [os.environ[name] for name in cublas.WORKSPACES] == [":4096:8", "1"]
    assert not torch.backends.cuda.matmul.allow_bf16_reduced_precision_reduction_split_k
    assert not torch.backends.cuda.matmul.allow_fp16_reduced_precision_reduction_split_k


def test_the_head_pads_its_input_to_the_minimum_row_count(load):
    """Below 16 rows, CUDA sums each row in a different order. See `MIN_HEAD_ROWS`."""
    head = load().forward.apply_head
    summed = Mock(wraps=torch.sum)
    with patch.object(torch.Tensor, "sum", lambda *args: summed(*args)):
        assert torch.equal(head(torch.ones(3, 64)), head(torch.ones(40, 64))[:3])
    assert [len(call.args[0]) for call in summed.call_args_list] == [16, 40]
