"""Tensor parallelism, with two processes on the CPU."""

import subprocess
import sys
from unittest.mock import Mock

import numpy as np
import psutil
import pytest
import torch
from support.scoring import alone, load_engine, rewards
from support.serving import until

from cluster import Encoding
from cluster.engine.device.process_locks import try_lock_until_exit
from cluster.engine.startup import expert_choice
from cluster.errors import ConfigError, DeviceLost, ModelRefused

LOAD_AND_SLEEP = """
import sys, time
from cluster.config import EngineConfig
from cluster.engine.engine import Engine
engine = Engine.load(EngineConfig(model=sys.argv[1], tensor_parallel=2))
print("loaded", flush=True)
time.sleep(600)
"""


def other_ranks(process=None):
    children = (process or psutil.Process()).children()
    return {each for each in children if "cluster.engine.startup.tensor_parallel" in each.cmdline()}


def chats():
    """Return chats of different lengths, of which the first two share a prompt."""
    rng = np.random.default_rng(0)
    prompt, *rest = (rng.integers(0, 4096, n, dtype=np.int32) for n in (90, 7, 30, 1, 64, 200, 411))
    shared = [Encoding(np.concatenate([prompt, own]), len(prompt)) for own in rest[:2]]
    return [*shared, *map(Encoding, rest[2:])]


@pytest.mark.slow
def test_two_ranks_match_one_device_and_a_killed_rank_raises_device_lost(
    random_checkpoint, load, tmp_path
):
    before = other_ranks()
    assert try_lock_until_exit([tmp_path / "gpu"])
    engine = load_engine(random_checkpoint, dtype="float32", tensor_parallel=2)
    (other,) = other_ranks() - before
    assert str(tmp_path / "gpu") in [each.path for each in other.open_files()]
    one = load(dtype="float32")
    together = rewards(engine, chats())
    assert together == pytest.approx(rewards(one, chats()), abs=1e-5)
    assert engine.info.forward == "packed"
    assert together == alone(engine, chats()), "rewards must be batch-invariant"
    assert engine.info.n_parameters == one.info.n_parameters
    with pytest.raises(ConfigError, match="cannot be offloaded to host memory"):
        engine.sleep()

    assert not engine.lost_process
    other.kill()
    until(lambda: "rank 1 exited" in engine.lost_process)
    for _ in range(2):
        with pytest.raises(DeviceLost, match="one of the 2 tensor-parallel ranks failed"):
            engine.score(chats())
    assert other_ranks() == before


@pytest.mark.slow
def test_each_rank_quantizes_its_own_shard(random_checkpoint, load):
    engine = load_engine(random_checkpoint, quantization="fp8", tensor_parallel=2)
    together = rewards(engine, chats())
    exact = rewards(load(), chats())
    assert together == alone(engine, chats())
    assert 0.02 < np.abs(np.subtract(together, exact)).mean() / np.std(exact) < 0.3
    engine.sleep(keep=False)


@pytest.mark.slow
def test_workers_exit_when_the_engine_process_is_killed(smallest_checkpoint):
    command = [sys.executable, "-c", LOAD_AND_SLEEP, str(smallest_checkpoint)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "loaded\n"
            others = other_ranks(psutil.Process(process.pid))
        finally:
            process.kill()
    assert len(others) == 1
    _, alive = psutil.wait_procs(others, timeout=60)
    assert not alive


def test_a_tensor_parallel_size_that_does_not_divide_the_heads_is_rejected(random_checkpoint):
    with pytest.raises(ModelRefused, match=r"does not divide num_attention_heads .* \(4\)"):
        load_engine(random_checkpoint, tensor_parallel=3)


@pytest.mark.parametrize(("n_devices", "is_grouped"), [(1, True), (2, False)])
def test_on_gpus_rank_0_keeps_the_experts_that_the_other_ranks_run(
    monkeypatch, n_devices, is_grouped
):
    monkeypatch.setattr(expert_choice, "list_experts", lambda _: ["experts"])
    monkeypatch.setattr(expert_choice, "find_missing_requirement", lambda: None)
    monkeypatch.setattr(expert_choice, "_check_groups", lambda *_: None)
    model = Mock(device=torch.device("cuda"), dtype=torch.bfloat16, n_devices=n_devices)
    forward = Mock(model=model)

    selected = expert_choice.select_experts(forward, startup=Mock(), max_rows=256)

    assert (selected is not forward) == is_grouped
