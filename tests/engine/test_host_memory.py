"""Offloading takes no more host memory than the weights have, and never the last of it."""

import multiprocessing
import os
import time

import pytest
import torch
from support.host_copies import list_copies

from cluster.engine.device import host_memory
from cluster.engine.device.host_memory import HostMemory

MIB = 2**20


def test_torch_has_no_piece_of_a_copy_to_round_up(monkeypatch):
    def allocate(n_bytes):
        sizes.append(n_bytes)
        return torch.empty(n_bytes, dtype=torch.uint8)

    sizes = []
    weight = torch.arange(7 * MIB // 4 + 3, dtype=torch.int32)
    expected = weight.clone()
    memory = HostMemory([weight])
    monkeypatch.setattr(host_memory, "_allocate_host", allocate)
    memory.offload()
    assert sizes == [4 * MIB, 2 * MIB, MIB, 12]
    assert weight.untyped_storage().nbytes() == 0
    memory.restore()
    assert torch.equal(weight, expected)


def test_offloading_stops_when_another_process_takes_the_host_memory(monkeypatch):
    weights = [torch.ones(MIB), torch.ones(MIB)]
    readings = iter([8 * MIB])
    monkeypatch.setattr(host_memory, "read_free_host_bytes", lambda _: next(readings, MIB))
    with pytest.raises(MemoryError, match=r"need 8\.0 MiB of host memory, but only 1\.0 MiB"):
        HostMemory(weights).offload()
    assert [each.sum().item() for each in weights] == [MIB, MIB]


def test_release_waits_for_the_device_between_freeing_and_emptying_the_cache(monkeypatch):
    steps = []
    memory = HostMemory([torch.ones(4)])
    memory.offload()
    monkeypatch.setattr(memory, "_synchronize", lambda: steps.append(len(memory._copies)))
    monkeypatch.setattr(host_memory, "_release_pinned_cache", lambda: steps.append("empty"))
    memory.release()
    assert steps == [0, "empty"]


def make_weights():
    return [torch.arange(5 * MIB, dtype=torch.int32), torch.ones(MIB), torch.tensor(os.getpid())]


def hold_a_copy(registry, pipe):
    torch.set_num_threads(1)  # The parent's threads do not survive a fork.
    weights = make_weights()
    memory = HostMemory(weights, registry)
    memory.offload()
    memory.restore()
    pipe.send(all(map(torch.equal, weights, make_weights())))
    time.sleep(600)


@pytest.mark.thorough
def test_eight_processes_share_one_copy_which_outlives_its_maker(tmp_path):
    def start(n_processes):
        for _ in range(n_processes):
            holders.append(context.Process(target=hold_a_copy, args=(tmp_path / "r", sender)))
            holders[-1].start()
        assert all(receiver.poll(600) and receiver.recv() for _ in range(n_processes))
        return [list_copies(each.pid) for each in holders]

    def kill(n_processes):
        for _ in range(n_processes):
            holders[0].kill()
            holders.pop(0).join()

    context = multiprocessing.get_context("fork")
    receiver, sender = context.Pipe()
    holders = []

    try:
        [first] = set.union(*start(8))
        assert start(1) == [{first}] * 9

        kill(8)
        assert start(1) == [{first}] * 2

        # The copy ends with its last holder.
        kill(2)
        [[later]] = start(1)
        assert later != first
    finally:
        kill(len(holders))


def test_a_full_host_has_room_only_for_weights_that_equal_a_shared_copy(tmp_path, monkeypatch):
    first, same, other = (make_weights() for _ in range(3))
    other[0][-1] += 1
    memories = [HostMemory(weights, tmp_path / "r") for weights in (first, same, other)]
    memories[0].offload()
    monkeypatch.setattr(host_memory, "read_free_host_bytes", lambda _: MIB)
    memories[1].offload()
    with pytest.raises(MemoryError, match=r"need 24\.0 MiB"):
        memories[2].offload()
    assert other[0][-1] == 5 * MIB
    for memory in memories:
        memory.release()
    assert not list_copies()
