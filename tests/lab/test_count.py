"""`bench engine --count`: the operation counter, and the GPU path's kernel and traffic budgets."""

from dataclasses import replace

import pytest
import torch

from cluster.engine.kernels import gpu
from cluster.engine.weights.fp8 import quantize
from cluster.lab.bench import models
from cluster.lab.bench.count import DEVICES, META, SHAPES, BatchShape, Peaks, count, forward_s
from cluster.lab.bench.op_counter import FusedKernels, Kernel, OpCounter

GROUP = BatchShape("a group", prompts=1, prompt=40, n=4, response=10)
FULL = next(shape for shape in SHAPES if shape.name == "full batch")
LAYERS = 8


def count_small(numerics, shape=GROUP, graphs=False, budget=16_384):
    return count(models.build("cpu", META), numerics, shape, budget, DEVICES["h200"], graphs)


def count_8b(module, shape):
    row = count(module, "invariant", shape, 16_384, DEVICES["h200"])
    return row | {"outside": row["bytes"]["gather"] + row["bytes"]["elementwise"]}


def test_a_full_8b_batch_stays_within_its_kernel_and_traffic_budgets():
    full = count_8b(models.build("8b", META), FULL)
    assert full["unique_tokens"] == 16_384
    assert full["host_syncs"] == 0
    assert full["outside"] <= 110e9
    assert full["kernels"] <= 600 * full["forwards"]
    module = models.build("8b", META)
    quantize(module, META)
    fp8 = count_8b(module, FULL)
    assert fp8["matmul_flops"] == full["matmul_flops"]
    assert fp8["kernels"] == full["kernels"] + 4 * 32 * full["forwards"]
    # Each matmul input is read in 16 bits and written in 8.
    assert fp8["outside"] - full["outside"] <= 3 * (3 * 4096 + 14_336) * full["rows"] * 32


def test_the_kernels_of_a_forward_do_not_depend_on_the_batch_size():
    """Use cached prompts with several responses, which need every gather and the cache write."""
    module = models.build("8b", META)
    shape = replace(GROUP, cached=True)
    few, many = (count_8b(module, replace(shape, prompts=n)) for n in (8, 96))
    assert few["kernels"] == many["kernels"] <= 600


def test_a_triton_launch_counts_what_its_kernel_reads_and_writes():
    x, weight, turn = (torch.empty(shape, device=META) for shape in ((10, 64), 64, (10, 16)))
    with OpCounter() as counter, FusedKernels(counter):
        gpu.add_norm(x, x, weight, 0.0)
        gpu.add_norm(x, None, weight, 0.0)
        gpu.rotate(x.view(10, 4, 16), 1, turn, turn, None, 0.0)
        gpu.silu_mul(x)
    floats = [4 * 640 + 64, 2 * 640 + 64, 2 * 480 + 2 * 160, 640 + 320]
    assert [kernel.bytes / 4 for kernel in counter.kernels] == floats


def test_a_cache_write_counts_its_rows_and_not_the_pool():
    pool = torch.empty(1000, 8, device=META)
    states = torch.empty(10, 8, device=META)
    slots = torch.empty(10, dtype=torch.long, device=META)
    with OpCounter() as counter:
        pool.index_copy_(0, slots, states)
    assert counter.kernels[0].bytes == 2 * states.nbytes + slots.nbytes


def test_flops_follow_from_the_computed_tokens_and_their_attention_spans():
    row = count_small("fast")
    pairs = 40 * 41 // 2 + 4 * (10 * 40 + 10 * 11 // 2)
    pruned = 2 * (512 * 512 + 3 * 512 * 1536) * (80 - 4)
    assert row["matmul_flops"] == models.flops_per_token(models.build("cpu", META)) * 80 - pruned
    assert row["attention_flops"] == 4 * pairs * 512 * LAYERS
    assert row["unique_tokens"] == 80
    assert count_small("reference")["rows"] == 4 * 50


def test_a_call_beyond_the_token_budget_computes_its_prompt_once():
    row = count_small("fast", replace(GROUP, prompt=200, n=8, response=100), budget=512)
    assert row["forwards"] > 1
    assert row["rows"] == 200 + 8 * 100


@pytest.mark.parametrize(
    ("shape", "rows", "padded"),
    [
        (BatchShape("alone", prompts=3, prompt=0, n=1, response=30), 90, 256),
        (GROUP, 80, 256),
        (replace(GROUP, n=64, cached=True), 640, 768),
        (replace(GROUP, prompts=2, prompt=5000), 10_080, 10_240),
    ],
)
def test_a_packed_forward_is_uploaded_once_and_the_host_never_waits(shape, rows, padded):
    for row, n_rows in (
        (count_small("fast", shape), rows),
        (count_small("invariant", shape), padded),
    ):
        assert row["rows"] == n_rows
        assert row["host_syncs"] == 0
        assert row["host_copies"] == 1


def test_a_long_prompt_is_not_gathered_once_per_response():
    few, many = (count_small("fast", replace(GROUP, prompt=4100, n=n)) for n in (8, 64))
    prompt_bytes = 4100 * 2 * 2 * 2 * 64 * LAYERS  # Keys and values in bf16, 2 heads of 64.
    assert many["bytes"]["gather"] - few["bytes"]["gather"] < 8 * prompt_bytes


def test_a_cuda_graph_is_one_launch_between_two_copies():
    alone = BatchShape("alone", prompts=1, prompt=0, n=1, response=256)
    graphed = count_small("invariant", alone, graphs=True)
    assert graphed["matmul_flops"] == models.flops_per_token(models.build("cpu", META)) * 256
    assert graphed["host_syncs"] == 0
    assert graphed["launches"] == 3


def test_the_estimate_is_the_longer_of_gpu_time_and_launch_time():
    peaks = Peaks(
        "a device", matmul_flops=100.0, attention_flops=50.0, bytes_per_s=10.0, launch_s=1.0
    )
    kernels = [Kernel("mm", "matmul", 400.0, 1.0), Kernel("add", "elementwise", 0.0, 20.0)]
    assert forward_s(kernels, 100.0, peaks, 2) == 4.0 + 2.0 + 2.0
    slow_host = Peaks(
        "slow host", matmul_flops=1e9, attention_flops=1.0, bytes_per_s=1e9, launch_s=3.0
    )
    assert forward_s(kernels, attention_flops=0.0, peaks=slow_host, launches=2) == 6.0
