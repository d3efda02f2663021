"""The host memory of sleeping replicas, and their rewards after the checkpoint has changed."""

import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file
from support.checkpoints import changed, save_adapter
from support.host_copies import list_copies
from support.scoring import load_engine, rewards, unrelated

from cluster import EngineConfig
from cluster.calls.weight_chunks import pack_into_chunks
from cluster.engine.engine import Engine
from cluster.serving.replica.coordinator import ReplicaCoordinator
from cluster.serving.replica.lock import DeviceWorker
from cluster.serving.replica.replica import Replica
from cluster.serving.state.sleeping import Sleep
from cluster.types import EncodedBatch

CHATS = unrelated(17, 40)
SETTINGS = {"device": "cuda", "gpu_memory_utilization": 0.02}
NAME = "model.embed_tokens.weight"


@pytest.fixture
def model(random_checkpoint, tmp_path):
    return shutil.copytree(random_checkpoint, tmp_path / "model")


@pytest.fixture
def new_file(random_checkpoint, tmp_path):
    folder = changed(tmp_path / "new", random_checkpoint, lambda weights: weights[NAME].neg_())
    return Path(folder, "model.safetensors")


@pytest.fixture
def set_sleep(monkeypatch):
    async def set_level(replica, level):
        requested.return_value = Sleep(level)
        return await replica.follow()

    async def run_here(_, work, *args):  # The emulator computes values only in this thread.
        return work(*args)

    monkeypatch.setattr(DeviceWorker, "run", run_here)
    requested = Mock(return_value=Sleep())
    monkeypatch.setattr(ReplicaCoordinator, "read_sleep", requested)
    return set_level


async def start(model, load=Engine.load, **weights):
    replica = Replica(EngineConfig(**SETTINGS), load, 600)
    await replica.reconfigure({"model": str(model), **weights})
    return replica


async def score(replica, adapter=""):
    chats = [replace(chat, adapter=adapter) for chat in CHATS]
    result = await replica.score(EncodedBatch.from_encodings(chats))
    return [each.reward for each in result.to_scores(chats)]


def test_values_in_a_shared_copy_follow_updates_but_not_files(model, new_file, tmp_path):
    def take_turn():
        for engine in engines:
            engine.sleep()
            engine.wake()
        return [rewards(engine, CHATS) for engine in engines], len(list_copies())

    def update(engine):
        [chunk] = pack_into_chunks([(NAME, load_file(new_file)[NAME])])
        engine.load_weights(chunk, "v2")
        return rewards(engine, CHATS)

    engines = [load_engine(model, **SETTINGS) for _ in range(2)]
    for engine in engines:
        engine.sleep_registry = tmp_path / "registry"

    old = rewards(engines[0], CHATS)
    assert take_turn() == ([old, old], 1)

    (model / new_file.name).write_bytes(new_file.read_bytes())
    assert take_turn() == ([old, old], 1)

    shutil.rmtree(model)
    new = update(engines[0])
    assert new != old
    assert take_turn() == ([new, old], 2)

    update(engines[1])
    assert take_turn() == ([new, new], 1)

    for engine in engines:
        engine.sleep(keep=False)
    assert not list_copies()


@pytest.mark.parametrize("cause", ["level 2", "another model"])
async def test_values_that_are_discarded_return_their_pinned_memory(
    model, new_file, set_sleep, cause
):
    def count_pinned_bytes():
        return torch.cuda.host_memory_stats()["allocated_bytes.current"]

    def load(config):  # A load pins buffers of its own for uploads, which torch keeps cached.
        counts.append(count_pinned_bytes())
        return Engine.load(config)

    counts = []
    replica = await start(model, load)
    torch.cuda.synchronize()
    torch._C._host_emptyCache()
    await set_sleep(replica, 1)
    before = count_pinned_bytes()
    if cause == "level 2":
        await set_sleep(replica, 2)
        counts.append(count_pinned_bytes())
    else:
        await set_sleep(replica, 0)
        await replica.reconfigure({"model": str(new_file.parent)})
    _, after = counts
    assert before - after > 0.8 * new_file.stat().st_size


async def test_values_from_overwritten_files_never_score_on_a_full_host(
    model, new_file, set_sleep, monkeypatch, tmp_path
):
    adapter = Path(save_adapter(tmp_path / "adapter", model, task_type="SEQ_CLS"))
    replica = await start(model, adapters={"a": str(adapter)})
    old = await score(replica, "a")
    monkeypatch.setattr("cluster.engine.device.host_memory.read_free_host_bytes", lambda _: 0)
    await set_sleep(replica, 1)
    for file in (model / "model.safetensors", adapter / "adapter_model.safetensors"):
        content = file.read_bytes()
        file.write_bytes(content[:-16] + bytes(16))
        state = await set_sleep(replica, 0)
        assert state.level == 1
        assert f"{file.parent} have changed" in str(state)
        file.write_bytes(content)
    await set_sleep(replica, 0)
    assert await score(replica, "a") == old

    await set_sleep(replica, 1)
    shutil.copy(new_file, model)
    await set_sleep(replica, 2)
    await set_sleep(replica, 0)
    assert await score(replica, "a") != old


async def test_values_that_are_overwritten_while_a_reload_waits_never_score(
    model, new_file, random_checkpoint, set_sleep, monkeypatch
):
    def load(config):
        if written_meanwhile:
            shutil.copy(written_meanwhile.pop(), model)
        return Engine.load(config)

    written_meanwhile = []
    replica = await start(model, load)
    old = await score(replica)

    monkeypatch.setattr("cluster.engine.device.host_memory.read_free_host_bytes", lambda _: 0)
    await set_sleep(replica, 1)
    asleep_bytes = torch.cuda.memory_reserved()

    written_meanwhile.append(new_file)
    state = await set_sleep(replica, 0)
    assert f"{model} have changed" in str(state)
    assert torch.cuda.memory_reserved() <= asleep_bytes

    shutil.copy(Path(random_checkpoint, new_file.name), model)
    await set_sleep(replica, 0)
    assert await score(replica) == old
