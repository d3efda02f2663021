"""Row counts at which a chat keeps its bits: each is tried, on any device, before it is used."""

import logging
import os
from itertools import pairwise

import numpy as np
import pytest
import torch
from support.architectures import save_random
from support.scoring import forwards, load_engine, rewards
from torch import nn
from torch.nn.functional import linear

from cluster.engine import invariance, proofs
from cluster.engine.invariance import (
    ANCHOR_ROWS,
    LANES,
    WORKSPACES,
    agreeing_rows,
    candidate_sizes,
    candidates,
    forbid_split_k,
    lay_out,
    linears,
    multiplies_bfloat16,
    pad_rows,
    sizes_that_agree,
    whole_vectors,
)
from cluster.engine.packing import pack
from cluster.types import Encoding


def chat(n):
    return Encoding(np.arange(n, dtype=np.int32) % 250)


class Model(nn.Module):
    """Just what is tried: the linear layers of a base model."""

    def __init__(self, width=16, inner=32, dtype=torch.float32):
        super().__init__()
        torch.manual_seed(0)
        self.base_model = nn.Sequential(
            nn.Linear(width, inner, bias=False, dtype=dtype), nn.Linear(inner, width, dtype=dtype)
        )
        self.score = nn.Linear(width, 1)


@pytest.mark.parametrize(
    ("n", "sizes", "n_rows"),
    [
        (700, (1024,), 1024),
        (257, candidate_sizes("cuda", 4096), 512),
        (5000, candidate_sizes("cuda", 1000), 5120),  # beyond the largest in steps of the first,
        (1100, (256, 1024), 2048),  # or of the largest where some do not agree
    ],
)
def test_a_batch_is_filled_up_with_short_segments_at_position_0(n, sizes, n_rows):
    batch = pad_rows(pack([chat(n)]), sizes)
    assert batch.n_unique_tokens == n_rows
    assert all((s.depth, s.parent) == (0, -1) for s in batch.segments[1:])
    assert max(s.end - s.start for s in batch.segments[1:]) <= 128
    assert not batch.position_ids_T[n:].any()


def test_a_cpus_candidates_are_few_and_close_together():
    sizes = candidates(20_000)
    assert ANCHOR_ROWS in sizes
    assert 20_000 <= sizes[-1] < 25_000
    assert len(sizes) < 50
    assert all(b - a <= max(128, a / 8) for a, b in pairwise(sizes))


@pytest.mark.parametrize(
    "dtype",
    [torch.float32, *([torch.bfloat16] if multiplies_bfloat16() else [])],  # else it takes minutes
    ids=str,
)
def test_weights_are_laid_out_anew_and_most_row_counts_agree_on_this_machine(dtype):
    model = Model(512, 1536, dtype)  # the shapes that differed most
    before = [p.clone() for p in model.parameters()]
    lay_out(model.base_model)
    assert all(torch.equal(a, b) for a, b in zip(before, model.parameters(), strict=True))
    assert [m.weight.stride() for m in linears(model.base_model)] == [(1, 1536), (1, 512)]
    sizes = agreeing_rows(linears(model.base_model), 3000)
    assert {1024, 2048} <= set(sizes) <= set(candidates(3000))


class TestMatmulsOfOtherBits:
    """Devices whose matmuls are made up here."""

    def test_row_counts_in_another_order_of_sums_are_left_out(self, monkeypatch):
        def split_k(x, weight, bias=None):
            """As cuBLAS does for few rows: two halves of the sum."""
            if len(x) not in (256, 768):
                return linear(x, weight)
            half = x.shape[1] // 2
            return linear(x[:, :half], weight[:, :half]) + linear(x[:, half:], weight[:, half:])

        monkeypatch.setattr(invariance, "linear", split_k)
        sizes = candidate_sizes("cuda", 1024)
        assert sizes == (256, 512, 768, 1024)
        assert 1024 in sizes_that_agree(Model(), sizes)
        assert set(sizes_that_agree(Model(), sizes)) <= {512, 1024}
        found = agreeing_rows(linears(Model()), 1024)
        assert {128, 512, 1024} <= set(found) <= set(candidates(1024)) - {256, 768}

    def test_a_matmul_is_tried_with_its_bias(self, monkeypatch):
        def fused(rows, weight, bias=None):
            return rows[:, :1] + (bias is not None and len(rows) == 256)

        monkeypatch.setattr(invariance, "linear", fused)
        model = Model()
        model.base_model.append(torch.nn.Linear(8, 8, bias=True))
        assert sizes_that_agree(model, (256, 512)) == (512,)

    def test_a_warning_says_if_small_ones_are_missing(
        self, smallest_checkpoint, monkeypatch, caplog
    ):
        monkeypatch.setattr(invariance, "linear", lambda x, *_: x[:, :1] + (len(x) < 1024))
        load_engine(smallest_checkpoint)
        assert "small batches are filled up to" in caplog.text

    def test_none_is_kept_where_a_rows_bits_follow_its_place(self, monkeypatch):
        def uneven(rows, weight, bias):
            out = rows[:, :1].clone()
            out[7::8] += 1
            return out

        monkeypatch.setattr(invariance, "linear", uneven)
        assert agreeing_rows(linears(Model()), 1024) == ()

    def test_large_ones_are_tried_for_so_much_work_and_not_for_a_time(self, monkeypatch):
        layers = linears(Model().base_model)
        n_weights = sum(layer.weight.numel() for layer in layers)
        monkeypatch.setattr(invariance, "LARGE_PROBE_FLOPS", 2.0 * n_weights * (2304 + 2560))
        monkeypatch.setattr(invariance, "linear", lambda rows, weight, bias: rows[:, :1])
        assert agreeing_rows(layers, 20_000) == tuple(candidates(2560))


def test_no_part_of_a_thread_ends_within_a_vector():
    assert whole_vectors((64, 128, 2048), {4096, 14336}, 2) == (64, 128, 2048)
    # 256 x 344 elements are more than two grains: three parts of 29,355.
    assert whole_vectors((64, 128, 256, 384), {344}, 3) == (64, 128, 384)
    assert whole_vectors((64,), {LANES // 2 + 1}, 1) == (64,)
    assert whole_vectors((8,), {LANES // 2 + 1}, 1) == ()


def test_threads_that_are_no_power_of_two_have_row_counts_of_their_own(random_checkpoint):
    torch.set_num_threads(3)
    sizes = load_engine(random_checkpoint, dtype="float32").model.row_sizes
    assert [size for size in sizes if size % 128 and size > 64]
    assert not [size for size in sizes if size % 192 and size > 1024]


def test_split_k_is_off_unless_the_environment_decides(monkeypatch):
    matmul = torch.backends.cuda.matmul
    before = matmul.allow_bf16_reduced_precision_reduction
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    monkeypatch.delenv("CUBLASLT_WORKSPACE_SIZE", raising=False)
    try:
        forbid_split_k()
        assert not matmul.allow_bf16_reduced_precision_reduction
        assert not matmul.allow_bf16_reduced_precision_reduction_split_k
        assert not matmul.allow_fp16_reduced_precision_reduction_split_k
    finally:
        matmul.allow_bf16_reduced_precision_reduction = before
        matmul.allow_fp16_reduced_precision_reduction = before
    assert os.environ["CUBLAS_WORKSPACE_CONFIG"] == ":4096:8"
    assert os.environ["CUBLASLT_WORKSPACE_SIZE"] == WORKSPACES["CUBLASLT_WORKSPACE_SIZE"]


def test_experts_without_fixed_row_counts_run_one_chat_a_forward(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(invariance, "fix_expert_rows", lambda *_: False)
    folder = save_random(tmp_path, "MixtralConfig", {})
    engine = load_engine(folder, dtype="float32", head_dtype="float32")
    assert (engine.info.forward, engine.info.numerics) == ("alone", "invariant")
    assert caplog.text.count("one chat per forward") == 1
    with forwards(engine) as batches:
        rewards(engine, [chat(n) for n in (3, 50, 120)])
    assert [len(batch) for batch in batches] == [1, 1, 1]


def test_chats_beyond_the_row_counts_that_were_tried_run_alone(random_checkpoint):
    engine = load_engine(random_checkpoint, dtype="float32")
    engine.model.row_sizes = (64, 128)
    prompt = list(range(150))
    with forwards(engine) as batches:
        rewards(engine, [Encoding(np.array([*prompt, i, i], np.int32), 150) for i in range(3)])
    assert [len(batch) for batch in batches] == [1, 1, 1]


@pytest.fixture
def layered(random_checkpoint):
    """A model whose layers run as modules, which can be spoiled."""
    return load_engine(random_checkpoint, head_dtype="float32", layers="model").model


def spoil(model, rows):
    """From so many rows on, the first layer's numbers are others; the rows of each call."""
    seen = []

    def by_rows(module, args, output):
        seen.append(output.shape[1])
        return output * 1.01 if output.shape[1] > rows else output

    model.module.base_model.layers[0].mlp.register_forward_hook(by_rows)
    return seen


def test_a_layer_whose_bits_follow_its_batch_is_found_out_at_load(layered, caplog):
    assert proofs.keeps_bits(layered, 2048)
    spoil(layered, 500)
    with caplog.at_level(logging.WARNING):
        proofs.keep_promise(layered, 2048)
    assert layered.row_sizes == ()
    assert caplog.text.count("one chat per forward") == 1


def test_a_gpu_is_tried_at_row_counts_up_to_the_largest(layered, monkeypatch):
    layered.row_sizes = candidate_sizes("cuda", 4352)
    assert proofs.trial_sizes(layered) == ()
    with monkeypatch.context() as on_gpu:
        on_gpu.setattr(type(layered), "device", torch.device("cuda"))
        sizes = proofs.trial_sizes(layered)
    assert sizes == (1024, 2048, 4096)
    monkeypatch.setattr(proofs, "trial_sizes", lambda _: sizes)
    rows = spoil(layered, 4000)
    assert not proofs.keeps_bits(layered, 2048)
    assert set(rows) == {256, 512, *sizes}


def test_a_head_sums_over_as_many_rows_as_settle_its_order_on_a_gpu(layered, monkeypatch):
    """CUDA gives a row of a sum fewer threads from 16 rows on; see `HEAD_ROWS`."""
    n_rows, original = [], torch.Tensor.sum

    def counted(self, *args):
        n_rows.append(len(self))
        return original(self, *args)

    monkeypatch.setattr(torch.Tensor, "sum", counted)
    with torch.inference_mode():
        few, many = (layered.head(torch.ones(n, 64, dtype=layered.dtype)) for n in (3, 40))
    assert n_rows == [16, 40]
    assert torch.equal(few, many[:3])
