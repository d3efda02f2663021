"""The kernels and memory traffic of the GPU path, counted without a GPU."""

from dataclasses import replace

import pytest
from support.gpu_work import BatchShape, count_work

from cluster.engine.weights.fp8 import quantize
from cluster.lab.bench import models
from cluster.lab.bench.op_counter import META

GROUP = BatchShape(prompts=1, prompt=40, n=4, response=10)
FULL = BatchShape(prompts=8, prompt=448, n=8, response=200)
LAYERS = 8


def count_small(numerics, shape=GROUP, **options):
    return count_work(models.build("cpu", META), numerics, shape, **options)


def test_a_full_8b_batch_stays_within_its_kernel_and_traffic_budgets():
    full = count_work(models.build("8b", META), "invariant", FULL)
    traffic = full.bytes_of("gather", "elementwise")
    assert full.rows == 16_384
    assert full.counter.host_syncs == 0
    assert traffic <= 110e9
    assert full.counter.launches <= 600 * len(full.batches)
    module = models.build("8b", META)
    quantize(module, META)
    fp8 = count_work(module, "invariant", FULL)
    assert fp8.matmul_flops == full.matmul_flops
    # Only attention's output needs a kernel of its own to be quantized.
    assert fp8.counter.launches == full.counter.launches + 32 * len(full.batches)
    # Each matmul input is read in 16 bits and written in 8.
    quantizing = 3 * (3 * 4096 + 14_336) * full.rows * 32
    assert fp8.bytes_of("gather", "elementwise") - traffic <= quantizing


def test_the_kernels_of_a_forward_do_not_depend_on_the_batch_size():
    """Use cached prompts with several responses, which need every gather and the cache write."""
    module = models.build("8b", META)
    shape = replace(GROUP, cached=True)
    few, many = (count_work(module, "invariant", replace(shape, prompts=n)) for n in (8, 96))
    assert few.counter.launches == many.counter.launches <= 600


def test_a_prompt_is_computed_once_and_the_last_layer_only_at_the_ends():
    work = count_small("fast")
    pruned = 2 * (512 * 512 + 3 * 512 * 1536) * (80 - 4)
    assert work.rows == 80
    assert work.matmul_flops == models.flops_per_token(models.build("cpu", META)) * 80 - pruned


def test_a_call_beyond_the_token_budget_computes_its_prompt_once():
    work = count_small("fast", replace(GROUP, prompt=200, n=8, response=100), token_budget=512)
    assert len(work.batches) > 1
    assert work.rows == 200 + 8 * 100


@pytest.mark.parametrize(
    ("shape", "rows", "padded"),
    [
        (BatchShape(prompts=3, prompt=0, n=1, response=30), 90, 256),
        (GROUP, 80, 256),
        (replace(GROUP, n=64, cached=True), 640, 768),
        (replace(GROUP, prompts=2, prompt=5000), 10_080, 10_240),
    ],
)
def test_a_packed_forward_is_uploaded_once_and_the_host_never_waits(shape, rows, padded):
    for numerics, n_rows in (("fast", rows), ("invariant", padded)):
        work = count_small(numerics, shape)
        assert work.rows == n_rows
        assert work.counter.host_syncs == 0
        assert work.counter.host_copies == 1


def test_a_long_prompt_is_not_gathered_once_per_response():
    few, many = (count_small("fast", replace(GROUP, prompt=4100, n=n)) for n in (8, 64))
    prompt_bytes = 4100 * 2 * 2 * 2 * 64 * LAYERS  # Keys and values in bf16, 2 heads of 64.
    assert many.bytes_of("gather") - few.bytes_of("gather") < 8 * prompt_bytes


def test_a_cuda_graph_is_one_launch_between_two_copies():
    alone = BatchShape(prompts=1, prompt=0, n=1, response=256)
    work = count_small("invariant", alone, graph_rows=256)
    assert work.matmul_flops == models.flops_per_token(models.build("cpu", META)) * 256
    assert work.counter.host_syncs == 0
    assert work.counter.launches == 3
