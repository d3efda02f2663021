"""The operation counter and the roofline estimate of `bench training --count`."""

import torch

from cluster.lab.bench.op_counter import META, Kernel, OpCounter
from cluster.lab.bench.roofline import Peaks, forward_s


def test_a_cache_write_counts_its_rows_and_not_the_pool():
    pool = torch.empty(1000, 8, device=META)
    states = torch.empty(10, 8, device=META)
    slots = torch.empty(10, dtype=torch.long, device=META)
    with OpCounter() as counter:
        pool.index_copy_(0, slots, states)
    assert counter.kernels[0].bytes == 2 * states.nbytes + slots.nbytes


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
