"""Offloading takes no more host memory than the weights have, and never the last of it."""

import pytest
import torch

from cluster.engine import host_memory
from cluster.engine.host_memory import HostMemory

MIB = 2**20


def test_torch_has_no_piece_of_a_copy_to_round_up(monkeypatch):
    def allocate(n_bytes):
        sizes.append(n_bytes)
        return torch.empty(n_bytes, dtype=torch.uint8)

    sizes, weight = [], torch.arange(7 * MIB // 4 + 3, dtype=torch.int32)
    expected, memory = weight.clone(), HostMemory([weight])
    monkeypatch.setattr(host_memory, "_allocate_host", allocate)
    memory.offload()
    assert (sizes, weight.untyped_storage().nbytes()) == ([4 * MIB, 2 * MIB, MIB, 12], 0)
    memory.restore()
    assert torch.equal(weight, expected)


def test_offloading_stops_when_another_process_takes_the_host_memory(monkeypatch):
    weights, readings = [torch.ones(MIB), torch.ones(MIB)], iter([8 * MIB])
    monkeypatch.setattr(host_memory, "read_free_host_bytes", lambda _: next(readings, MIB))
    with pytest.raises(MemoryError, match=r"need 8\.0 MiB of host memory, but only 1\.0 MiB"):
        HostMemory(weights).offload()
    assert [each.sum().item() for each in weights] == [MIB, MIB]
