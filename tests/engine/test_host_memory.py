"""Weights that come back from host memory are the same objects with the same bits."""

import numpy as np
import pytest
from support.scoring import rewards

from cluster.engine.loading import HostMemory, tensors_of
from cluster.types import Encoding

CHATS = [Encoding(np.arange(1, n, dtype=np.int32), 5) for n in (9, 30, 31)]


def held(module):
    return sum(tensor.untyped_storage().nbytes() for tensor in tensors_of(module))


@pytest.mark.parametrize("quantization", [None, "fp8"])
def test_a_models_storages_are_emptied_and_filled_in_place(load, quantization):
    """On the CPU, whose own layers of C++ read copies of their own."""
    engine = load(dtype="float32", layers="model", device="cpu", quantization=quantization)
    module, before = engine.model.module, rewards(engine, CHATS)
    n_bytes, memory = held(module), HostMemory(tensors_of(module))
    for _ in range(2):
        memory.move_there()
        assert held(module) == 0 < n_bytes
        memory.move_back()
        assert (held(module), rewards(engine, CHATS)) == (n_bytes, before)


def test_a_sleeping_engine_keeps_no_prompts(load):
    engine = load(numerics="fast", device="cpu")
    before = rewards(engine, CHATS)
    assert engine.prompt_stats.prompts
    engine.sleep()
    assert not engine.prompt_stats.prompts
    engine.wake()
    assert rewards(engine, CHATS) == before
