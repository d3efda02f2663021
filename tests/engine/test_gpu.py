"""The GPU code paths: on a GPU with TEST_GPU=1, and always with an emulated attention kernel."""

from unittest.mock import Mock

import numpy as np
import pytest
import torch
from support.architectures import save_random
from support.scoring import BF16_BOUND, alone, for_mixes, group, load_engine, rewards, unrelated
from support.varlen import engine_as_on_gpu

from cluster import Encoding
from cluster.engine.batch.packing import pack
from cluster.engine.batch.padding import pad_rows
from cluster.engine.device.host_memory import release_cuda_cache
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.plan import Plan
from cluster.engine.kernels.attention import list_gpu_kernels, load_backend, load_training_backend
from cluster.engine.weights.fp8 import quantize
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.lab.bench import models
from cluster.rlhf.training.trainable import TrainableModel

needs_cuda = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs CUDA and TEST_GPU=1")


@pytest.fixture(params=["emulated-tree", "emulated-varlen", pytest.param("cuda", marks=needs_cuda)])
def engine(request, load, random_checkpoint, numerics):
    if request.param == "cuda":
        yield load(numerics=numerics, device="cuda", head_dtype="float32", min_shared_tokens=1)
        return
    attention = request.param.removeprefix("emulated-")
    calls = request.getfixturevalue(f"{attention}_calls")
    yield engine_as_on_gpu(random_checkpoint, numerics, attention, min_shared_tokens=1)
    assert calls


@pytest.mark.thorough
@pytest.mark.parametrize("numerics", ["invariant", "fast"])
@for_mixes(10)
def test_random_prefix_trees_match_transformers(engine, load, mix):
    assert engine.info.forward == "packed"
    plain = rewards(load(numerics="reference", dtype="float32", device="cpu"), mix)
    assert rewards(engine, mix) == pytest.approx(plain, abs=BF16_BOUND)


@needs_cuda
@for_mixes(10)
def test_cuda_rewards_are_batch_invariant_with_and_without_graphs(load, mix):
    plain, graphed = (
        load(device="cuda", numerics="invariant", head_dtype="float32", cuda_graph_rows=rows)
        for rows in (0, 512)
    )
    assert graphed.forward.graphs.sizes[-2:] == (256, 512)
    expected = alone(plain, mix)
    assert rewards(plain, mix) == expected
    assert alone(graphed, mix) == expected


@needs_cuda
def test_cuda_fp8_rewards_are_close_to_float32_and_batch_invariant(load):
    if torch.cuda.get_device_capability() < (8, 9):
        pytest.skip("this GPU has no FP8")
    chats = [Encoding(np.arange(1, n, dtype=np.int32), 5) for n in range(9, 400, 30)]
    engine = load(device="cuda", quantization="fp8")
    on_cpu = load(device="cpu", numerics="reference", dtype="float32")
    actual = rewards(engine, chats)
    expected = rewards(on_cpu, chats)
    assert engine.info.forward == "packed"
    assert actual == alone(engine, chats)
    assert np.abs(np.subtract(actual, expected)).mean() < 0.3 * np.std(expected)


@needs_cuda
def test_a_sleeping_engine_holds_no_gpu_memory(random_checkpoint):
    chats = [Encoding(np.arange(1, n, dtype=np.int32), 5) for n in (9, 30, 31)]
    release_cuda_cache()
    before = torch.cuda.memory_reserved()
    engine = load_engine(random_checkpoint, device="cuda", cuda_graph_rows=512)
    first = rewards(engine, chats)
    awake = torch.cuda.memory_reserved()
    for _ in range(2):
        engine.sleep()
        assert torch.cuda.memory_reserved() <= before < awake
        engine.wake()
        assert rewards(engine, chats) == first


@pytest.mark.thorough
@pytest.mark.parametrize("numerics", ["invariant"])
def test_no_chat_that_fits_the_device_is_lost_to_padding(engine, monkeypatch):
    def small(batch, cache, original=engine.forward.compute_rewards):
        if pad_rows(batch, engine.forward.plan.row_sizes).n_unique_tokens > 1280:
            raise torch.OutOfMemoryError("too much")
        return original(batch, cache)

    monkeypatch.setattr(engine.forward, "compute_rewards", small)
    assert len(rewards(engine, unrelated(300, 1270, 500, 400, 700))) == 5


@pytest.mark.thorough
@pytest.mark.parametrize("fields", [{"head_dim": 12}, {"head_dim": 264}, {"sliding_window": 300}])
def test_unusual_heads_and_windows_stay_packed(tmp_path, varlen_calls, fields):
    engine = engine_as_on_gpu(save_random(tmp_path, "MistralConfig", fields), "fast")
    assert engine.info.forward == "packed"


def test_varlen_gives_correct_gradients_under_autocast(random_checkpoint, varlen_calls):
    """As with Accelerate, weights and rotary embeddings are float32 and values are bfloat16."""
    model = load_engine(random_checkpoint, numerics="fast", dtype="float32", device="cpu").model
    grads = []
    for attention in ("varlen", "padded"):
        trained = TrainableModel(model.module.requires_grad_(), "fast", attention=attention)
        with torch.autocast("cpu", torch.bfloat16):
            loss = trained(pack(unrelated(30, 50))).square().sum()
        grads.append(torch.autograd.grad(loss, list(model.module.parameters())))
    assert varlen_calls
    for actual, expected in zip(*grads, strict=True):
        torch.testing.assert_close(actual, expected, rtol=0.2, atol=0.05 * expected.abs().max())


@pytest.mark.parametrize(
    ("device", "capability", "dtype", "scoring", "training"),
    [
        ("cuda", (9, 0), torch.bfloat16, "varlen", "varlen"),
        ("cuda", (9, 0), torch.float32, "eager", "padded"),
        ("cuda", (7, 5), torch.float16, "eager", "padded"),
        ("cpu", None, torch.bfloat16, "tiled", "padded"),
    ],
)
def test_the_attention_backend_depends_on_the_device_and_dtype(
    monkeypatch, device, capability, dtype, scoring, training
):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    device = torch.device(device)
    assert load_backend("auto", device, dtype) is load_backend(scoring, device)
    kernels = ("tree", "varlen") if scoring == "varlen" else ()
    assert list_gpu_kernels("auto", device, dtype) == kernels
    assert load_training_backend("auto", device, dtype) is load_backend(training, device)


def test_a_model_that_was_moved_does_not_keep_the_kernel_of_its_old_device(load, monkeypatch):
    """Accelerate moves a model after it is created, and evaluates without gradients."""
    engine = load(numerics="fast", device="cpu", compute="model")
    trained = TrainableModel(engine.model.module)
    monkeypatch.setattr(LoadedModel, "device", torch.device("cuda"))
    monkeypatch.setattr(torch.cuda, "get_device_capability", Mock(side_effect=InterruptedError))
    monkeypatch.setattr("cluster.rlhf.training.trainable.upload_together", lambda arrays, _: arrays)
    with pytest.raises(InterruptedError), torch.no_grad():
        trained(pack(unrelated(5)))


@pytest.mark.thorough
def test_an_8b_forward_in_fp8_stays_on_its_device():
    """Meta tensors raise if they are read or mixed with another device's. lab/ tests bfloat16."""
    module = models.build("8b", torch.device("meta"))
    quantize(module, torch.device("meta"))
    batch = pack([*group(3, prompt=5000), *unrelated(30)], "fast")
    actual = PackedForward(LoadedModel.of(module), Plan("varlen")).compute_rewards(batch)
    assert actual.device.type == "meta"
    assert actual.dtype == torch.float32
    assert actual.shape == (4,)
