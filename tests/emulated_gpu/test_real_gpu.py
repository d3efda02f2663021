"""Faults that other servers have had on real GPUs, and that the emulator cannot show."""

import os
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import replace

import numpy as np
import pytest
import torch
from support.architectures import DELTA_NET, GEMMA3, save_random
from support.checkpoints import save_adapter
from support.scoring import alone, load_engine, rewards

from cluster import Encoding, Score
from cluster.engine.device.host_memory import release_cuda_cache
from cluster.engine.device.selection import read_gpu_uuids
from cluster.engine.forward.packed import PackedForward

pytestmark = pytest.mark.cards("real")
SETTINGS = {"device": "cuda", "head_dtype": "float32", "prompt_cache_mib": 256}
WIDE = {
    "hidden_size": 1024,
    "intermediate_size": 3072,
    "num_attention_heads": 16,
    "num_key_value_heads": 8,
    "head_dim": 128,
    "max_position_embeddings": 16_384,
}
"""The layers of Qwen3-0.6B. cuBLAS has few kernels to choose from for narrower ones."""
FAMILIES = {
    "qwen3": ("Qwen3Config", WIDE),
    "gemma3": ("Gemma3TextConfig", GEMMA3 | WIDE | {"head_dim": 256}),
    "qwen3.5": ("Qwen3_5TextConfig", DELTA_NET | {"max_position_embeddings": 16_384}),
}
MULTIPLY = """
import sys, threading, torch
x = torch.randn(4096, 4096, device="cuda")
waiting = threading.Thread(target=sys.stdin.read)
waiting.start()
print(flush=True)
while waiting.is_alive():
    (x @ x).sum().item()
"""
FILL = """
import sys, torch
torch.zeros(1, device="cuda")
print(flush=True)
for line in sys.stdin:
    x = None
    torch.cuda.empty_cache()
    size = torch.cuda.mem_get_info()[0] - int(line) if line.strip() else 0
    while x is None:
        try:
            x = torch.empty(size, dtype=torch.uint8, device="cuda")
        except torch.OutOfMemoryError:  # The driver does not hand out its last few MiB.
            size -= 2 * 2**20
    print(flush=True)
"""


@pytest.fixture(scope="module")
def wide(tmp_path_factory):
    return save_random(tmp_path_factory.mktemp("wide"), *FAMILIES["qwen3"])


def draw(*lengths, seed=0):
    rng = np.random.default_rng(seed)
    return [Encoding(rng.integers(10, 250, n, dtype=np.int32)) for n in lengths]


def uncached(engine, chats):
    """Score each chat alone, and with an empty prefix cache."""
    return [engine.prefix_cache.forget() or rewards(engine, [chat])[0] for chat in chats]


@contextmanager
def beside(script):
    """Run `script` in another process on the same GPU, until its input is closed."""
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", script], **pipes) as process:
        assert process.stdout.readline()
        yield process


def leave_free(filler, n_bytes):
    """Make the process that runs `FILL` take all but `n_bytes`, or nothing if that is ""."""
    print(n_bytes, file=filler.stdin, flush=True)
    assert filler.stdout.readline()


def test_hits_with_one_new_token_keep_their_bits(wide):
    engine = load_engine(wide, **SETTINGS)
    [first] = draw(300, seed=1)
    endings = [Encoding(np.append(first.input_ids[:-1], np.int32(i))) for i in range(10, 18)]
    for chats in (draw(*[300] * 8), endings):
        misses = rewards(engine, chats)
        assert rewards(engine, chats) == misses
        assert alone(engine, chats) == misses
        assert uncached(engine, chats) == misses


@pytest.mark.parametrize(("numerics", "bound"), [("invariant", 0), ("fast", 0.1)])
def test_a_batch_holds_70_000_chats(random_checkpoint, numerics, bound):
    engine = load_engine(random_checkpoint, **SETTINGS, numerics=numerics, token_budget=262_144)
    chats = draw(*[3] * 70_000)
    assert rewards(engine, chats)[::3500] == pytest.approx(alone(engine, chats[::3500]), abs=bound)


def test_a_hybrid_with_32_value_heads_scans_2_500_chats(tmp_path):
    """fla's grid ends at 65,535 sequences times value heads."""
    kind, fields = FAMILIES["qwen3.5"]
    heads = {"linear_num_key_heads": 16, "linear_num_value_heads": 32}
    engine = load_engine(save_random(tmp_path, kind, fields | heads), **SETTINGS)
    chats = draw(*[6] * 2500)
    assert rewards(engine, chats)[::125] == alone(engine, chats[::125])


@pytest.mark.parametrize("graph_rows", [0, 512])
def test_memory_that_was_overwritten_during_sleep_changes_no_reward(wide, graph_rows):
    engine = load_engine(wide, **SETTINGS, cuda_graph_rows=graph_rows)
    chats = draw(20, 200, 400)
    expected = alone(engine, chats)
    for _ in range(5):
        engine.sleep()
        torch.full((2**30,), torch.nan, device="cuda")
        torch.cuda.empty_cache()
        engine.wake()
        assert alone(engine, chats) == expected


@pytest.mark.parametrize("family", FAMILIES)
def test_no_bit_depends_on_the_batchs_size_or_on_a_busy_gpu(tmp_path, family):
    engine = load_engine(save_random(tmp_path, *FAMILIES[family]), **SETTINGS)
    short = draw(16)
    expected = uncached(engine, short)
    for n_tokens in (128, 257, 1000, 4097, 16_384):
        engine.prefix_cache.forget()
        assert rewards(engine, [*short, *draw(n_tokens - 16, seed=1)])[:1] == expected

    long = draw(*[8000] * (6 if family == "qwen3.5" else 40))
    expected = uncached(engine, long)
    engine.prefix_cache.forget()
    with beside(MULTIPLY):
        assert rewards(engine, long) == expected


def test_a_full_gpu_gives_errors_or_right_rewards_and_leaves_no_trace(wide):
    engine = load_engine(wide, **SETTINGS)
    chats = draw(8000, *[50] * 300)
    expected = rewards(engine, chats)
    engine.release_prefix_cache()
    with beside(FILL) as filler:
        leave_free(filler, 200 * 2**20)
        for result, reward in zip(engine.score(chats), expected, strict=True):
            assert not isinstance(result, Score) or result.reward == reward
        leave_free(filler, "")
        assert rewards(engine, chats) == expected

        engine.sleep()
        leave_free(filler, 8 * 2**20)
        with pytest.raises(torch.OutOfMemoryError):
            engine.wake()
    engine.wake()
    assert rewards(engine, chats) == expected


def test_reserved_memory_levels_off(wide):
    engine = load_engine(wide, **SETTINGS)
    release_cuda_cache()
    rng = np.random.default_rng(0)
    reserved = []
    for seed in range(300):
        rewards(engine, draw(*rng.integers(1, 2000, rng.integers(1, 24)), seed=seed))
        reserved.append(torch.cuda.memory_reserved())
    assert reserved[-1] <= 1.1 * reserved[150]


def test_a_failed_capture_leaves_the_process_healthy(random_checkpoint, monkeypatch):
    def read_on_the_host(self, x, original=torch.nn.Embedding.forward):
        x.max().item()
        return original(self, x)

    with monkeypatch.context() as patch:
        patch.setattr(torch.nn.Embedding, "forward", read_on_the_host)
        broken = load_engine(random_checkpoint, **SETTINGS)

    assert "Running without CUDA graphs" in broken.info.fallbacks[-1]
    assert torch.randn(8, device="cuda").isfinite().all()
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(2**42, device="cuda")
    healthy = load_engine(random_checkpoint, **SETTINGS)
    assert "CUDA graphs" in healthy.info.execution_plan
    assert rewards(broken, draw(9, 300)) == rewards(healthy, draw(9, 300))


def test_an_adapter_that_cannot_be_captured_leaves_the_others_their_graphs(
    random_checkpoint, tmp_path, monkeypatch
):
    def read_on_the_host(self, pooled, original=PackedForward.apply_head):
        pooled.max().item()
        return original(self, pooled)

    def add(engine, *names):
        return engine.with_adapters(replace(engine.config, adapters=dict.fromkeys(names, adapter)))

    adapter = str(save_adapter(tmp_path, random_checkpoint, task_type="SEQ_CLS"))
    engine = load_engine(random_checkpoint, **SETTINGS)
    expected = rewards(engine, draw(30))
    with monkeypatch.context() as patch:
        patch.setattr(PackedForward, "apply_head", read_on_the_host)
        engine = add(engine, "a")
    engine = add(engine, "a", "b")

    assert ["CUDA graphs" in plan for plan in engine.info.adapter_plans.values()] == [False, True]
    assert uncached(engine, draw(30)) == expected
    first, second = rewards(engine, [replace(*draw(30), adapter=name) for name in "ab"])
    assert first == second


@pytest.mark.parametrize("n_characters", [40, 12], ids=["whole", "shortened"])
@pytest.mark.parametrize("gpus", ["all", "0"])
def test_a_gpu_that_is_named_by_its_uuid_is_used_or_refused(lone_env, tmp_path, gpus, n_characters):
    [uuid] = read_gpu_uuids(1)
    env = lone_env | {"CUDA_VISIBLE_DEVICES": uuid[:n_characters]}
    command = [sys.executable, "-m", "cluster", "run", "tiny", "--shared-gpus", gpus, "--", "true"]
    done = subprocess.run(
        command, capture_output=True, text=True, env=env, cwd=tmp_path, check=False
    )
    output = done.stdout + done.stderr
    assert ("CUDA_VISIBLE_DEVICES" if done.returncode else "GiB") in output, output


ASSERTING_REPLICA = """
import asyncio, sys, torch
from support.scoring import unrelated
from cluster import EngineConfig
from cluster.engine.engine import Engine
from cluster.engine.forward.packed import PackedForward
from cluster.serving.replica.replica import Replica
from cluster.types import EncodedBatch

async def main():
    replica = Replica(EngineConfig(model=sys.argv[1], device="cuda"), Engine.load, 600)
    await replica.reconfigure({})
    print("loaded", flush=True)
    index = torch.tensor([9], device="cuda")
    def compute_rewards(*args, original=PackedForward.compute_rewards):
        rewards = original(*args)
        rewards[index]
        return rewards
    PackedForward.compute_rewards = compute_rewards
    print(await replica.score(EncodedBatch.from_encodings(unrelated(30))))

asyncio.run(main())
"""


def test_a_device_side_assert_ends_the_replica_without_a_result(random_checkpoint, pytestconfig):
    """Serve then replaces it, and the batcher sends the batch again."""
    paths = os.pathsep.join([str(pytestconfig.rootpath / "tests"), *sys.path])
    command = [sys.executable, "-c", ASSERTING_REPLICA, str(random_checkpoint)]
    done = subprocess.run(
        command, capture_output=True, text=True, env=os.environ | {"PYTHONPATH": paths}, check=False
    )
    assert done.stdout == "loaded\n"
    assert done.returncode == 1
    assert "Fatal device error" in done.stderr
