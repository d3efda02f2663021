"""What a GPU runs: on one where there is one, and anywhere on an emulator of its attention kernel.

Shapes, dtypes and devices of an 8B forward are checked on tensors without values.
"""

import numpy as np
import pytest
import torch
from hypothesis import HealthCheck, given, settings
from support.architectures import save_random
from support.mixes import encoding_mixes
from support.scoring import alone, load_engine, rewards
from support.varlen import engine_as_on_gpu, install
from torch.nn.attention.varlen import varlen_attn

from cluster.engine.attention import load_backend, training_backend, varlen
from cluster.engine.fp8 import quantize
from cluster.engine.invariance import candidate_sizes, pad_rows
from cluster.engine.model import PackedRewardModel
from cluster.engine.packing import pack
from cluster.engine.proofs import use_graphs
from cluster.lab.bench import models
from cluster.types import Encoding

BF16_BOUND = 2.0**-4
"""As on the CPU, see test_numerics."""
few = settings(max_examples=10, suppress_health_check=[HealthCheck.function_scoped_fixture])
needs_cuda = pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device here")


@pytest.fixture(scope="module", params=["emulated", pytest.param("cuda", marks=needs_cuda)])
def on_gpu(request, random_checkpoint):
    """Engines that share every prefix, by their numerics."""
    both = ("invariant", "fast")
    if request.param == "cuda":
        options = {"device": "cuda", "head_dtype": "float32", "min_shared_tokens": 1}
        yield {n: load_engine(random_checkpoint, numerics=n, **options) for n in both}
        return
    with pytest.MonkeyPatch.context() as patch:
        calls = install(patch)
        yield {n: engine_as_on_gpu(random_checkpoint, n, min_shared_tokens=1) for n in both}
        assert calls


@few
@given(mix=encoding_mixes())
@pytest.mark.parametrize("numerics", ["invariant", "fast"])
def test_random_trees_are_scored_as_by_the_plain_model(on_gpu, load, numerics, mix):
    assert on_gpu[numerics].info.forward == "packed"
    plain = rewards(load(numerics="reference", dtype="float32", device="cpu"), mix)
    np.testing.assert_allclose(rewards(on_gpu[numerics], mix), plain, rtol=0, atol=BF16_BOUND)


@needs_cuda
@few
@given(mix=encoding_mixes())
def test_cuda_gives_a_chat_the_same_bits_alone_in_any_batch_and_in_a_graph(load, mix):
    plain, graphed = (
        load(device="cuda", numerics="invariant", head_dtype="float32", cuda_graph_rows=rows)
        for rows in (0, 512)
    )
    assert tuple(sorted(graphed.model.graphs)) == (256, 512)
    expected = alone(plain, mix)
    assert rewards(plain, mix) == expected
    assert alone(graphed, mix) == expected


@needs_cuda
def test_cuda_gives_fp8_rewards_near_the_cpus_and_the_same_bits_in_any_batch(load):
    if torch.cuda.get_device_capability() < (8, 9):
        pytest.skip("this GPU has no FP8")
    chats = [Encoding(np.arange(1, n, dtype=np.int32), 5) for n in range(9, 400, 30)]
    engine, on_cpu = (load(device=device, quantization="fp8") for device in ("cuda", "cpu"))
    found, expected = rewards(engine, chats), rewards(on_cpu, chats)
    assert (engine.info.forward, found) == ("packed", alone(engine, chats))
    assert np.abs(np.subtract(found, expected)).mean() < 0.3 * np.std(expected)


@needs_cuda
def test_a_sleeping_engine_holds_nothing_of_its_gpu(random_checkpoint):
    chats = [Encoding(np.arange(1, n, dtype=np.int32), 5) for n in (9, 30, 31)]
    before = torch.cuda.memory_reserved()
    engine = load_engine(random_checkpoint, device="cuda", cuda_graph_rows=512)
    first, awake = rewards(engine, chats), torch.cuda.memory_reserved()
    for _ in range(2):
        engine.sleep()
        assert torch.cuda.memory_reserved() <= before < awake
        engine.wake()
        assert rewards(engine, chats) == first


@needs_cuda
def test_memory_runs_out_as_usual_after_a_recording_has_failed(random_checkpoint):
    model = load_engine(random_checkpoint, device="cuda").model
    model.module.base_model.norm.register_forward_hook(lambda _, __, out: out * out.max().item())
    use_graphs(model, 256, 256)
    assert model.graphs == {}
    with pytest.raises(torch.OutOfMemoryError):
        torch.empty(2**42, device="cuda")


def test_a_chat_too_large_with_others_is_scored_by_itself_at_little_more_than_its_rows(
    on_gpu, monkeypatch
):
    """A device that holds 1,280 rows: no chat of that many tokens is lost to padding."""
    engine = on_gpu["invariant"]
    original = engine.model.pooled

    def small(batch, wrap=None):
        if pad_rows(batch, engine.model.row_sizes).n_unique_tokens > 1280:
            raise torch.OutOfMemoryError("too much")
        return original(batch, wrap)

    monkeypatch.setattr(engine.model, "pooled", small)
    rng = np.random.default_rng(0)
    lengths = (300, 1270, 500, 400, 700)
    assert len(rewards(engine, [Encoding(rng.integers(0, 250, n, np.int32)) for n in lengths])) == 5


@pytest.mark.parametrize("fields", [{"head_dim": 12}, {"head_dim": 264}, {"sliding_window": 300}])
def test_heads_and_windows_that_the_kernel_treats_otherwise_stay_packed(
    tmp_path, monkeypatch, fields
):
    install(monkeypatch)
    engine = engine_as_on_gpu(save_random(tmp_path, "MistralConfig", fields), "fast")
    assert engine.info.forward == "packed"


def test_training_under_autocast_takes_a_step_through_varlen(load, monkeypatch):
    """float32 weights, rotary embeddings in float32, values in bfloat16: what accelerate makes."""
    calls = install(monkeypatch)
    module = load(numerics="fast", dtype="float32").model.module
    rng = np.random.default_rng(0)
    batch = pack([Encoding(rng.integers(0, 250, n, dtype=np.int32)) for n in (30, 50)])
    module.requires_grad_(True)
    grads = []
    for attention in ("varlen", "padded"):
        model = PackedRewardModel(module, "fast", attention=attention)
        with torch.autocast("cpu", torch.bfloat16):
            loss = model(batch).square().sum()
        grads.append(torch.autograd.grad(loss, list(module.parameters())))
    module.requires_grad_(False)
    assert calls
    for found, expected in zip(*grads, strict=True):
        assert found.isfinite().all()
        torch.testing.assert_close(found, expected, rtol=0.2, atol=0.05 * expected.abs().max())


@pytest.mark.parametrize(
    ("device", "capability", "dtype", "scoring", "training"),
    [
        ("cuda", (9, 0), torch.bfloat16, "varlen", "varlen"),
        ("cuda", (9, 0), torch.float32, "eager", "padded"),
        ("cuda", (7, 5), torch.float16, "eager", "padded"),
        ("cpu", None, torch.bfloat16, "tiled", "padded"),
    ],
)
def test_the_attention_follows_the_device_and_the_arithmetic(
    monkeypatch, device, capability, dtype, scoring, training
):
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: capability)
    device = torch.device(device)
    assert load_backend("auto", device, dtype) is load_backend(scoring, device)
    assert training_backend("auto", device, dtype) is load_backend(training, device)


def test_a_model_that_was_moved_does_not_keep_the_kernel_of_its_old_device(load, monkeypatch):
    """accelerate moves a model after it is made, and evaluates without gradients."""
    model = PackedRewardModel(load(numerics="fast", dtype="float32").model.module, "fast")
    asked = []

    def chosen(name, device, dtype):
        asked.append(device.type)
        raise InterruptedError

    monkeypatch.setattr("cluster.engine.model.load_backend", chosen)
    monkeypatch.setattr(PackedRewardModel, "device", torch.device("cuda"))
    with torch.no_grad(), pytest.raises(InterruptedError):
        model(pack([Encoding(np.arange(5, dtype=np.int32))]))
    assert asked == ["cuda"]


@pytest.mark.parametrize(
    ("numerics", "fp8"), [("invariant", False), ("fast", False), ("fast", True)]
)
def test_an_8b_forward_has_the_shapes_and_dtypes_of_the_kernel_and_stays_on_its_device(
    numerics, fp8, monkeypatch
):
    """On meta tensors, which refuse other devices beside them, and to be read by the host: torch
    without CUDA cannot index tensors that a FakeTensorMode pretends to be on it."""
    seen, original = [], varlen.prepare

    def watched(*args):
        attend = original(*args)

        def run(*states):
            out = attend(*states)
            seen.append((out.device.type, out.dtype, tuple(out.shape)))
            return out

        return run

    monkeypatch.setattr(varlen, "prepare", watched)
    monkeypatch.setattr("torch.nn.attention.varlen.varlen_attn", varlen_attn)  # not the emulator
    prompt = np.arange(5000, dtype=np.int32)
    chats = [Encoding(np.append(prompt, [i, 7, 8]).astype(np.int32), 5000) for i in range(3)]
    batch = pack([*chats, Encoding(prompt[:30])], numerics)
    module = models.build("8b", torch.device("meta"))
    if fp8:
        quantize(module, torch.device("meta"))
    model = PackedRewardModel(module, numerics, attention="varlen")
    model.row_sizes = candidate_sizes("cuda", 16_384) if numerics == "invariant" else ()
    with torch.no_grad():
        found = model(batch)
    assert (found.device.type, found.dtype, tuple(found.shape)) == ("meta", torch.float32, (4,))
    rows, config = pad_rows(batch, model.row_sizes).n_unique_tokens, module.config
    out = "meta", torch.bfloat16, (rows, config.num_attention_heads, config.head_dim)
    assert seen == [out] * config.num_hidden_layers
