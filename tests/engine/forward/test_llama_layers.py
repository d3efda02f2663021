"""The fused layers are as accurate as Transformers', batch-invariant, and copy no weights."""

import numpy as np
import pytest
import torch
import transformers
from support.scoring import alone, load_engine, rewards
from torch import nn

from cluster import Encoding
from cluster.engine.batch.packing import pack
from cluster.engine.device.host_memory import HostMemory, list_tensors
from cluster.engine.forward.llama_layers import LlamaLayers, list_kernel_choices
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.plan import Plan
from cluster.engine.kernels import cpu
from cluster.engine.kernels.native import find_compiler
from cluster.engine.startup import self_checks
from cluster.engine.startup.batching_choice import select_row_sizes
from cluster.engine.startup.layer_choice import select_layers
from cluster.engine.startup.record import Startup
from cluster.engine.weights.fp8 import disable_input_rounding, find_fp8_layers, quantize
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.engine.weights.weight_storage import defer_upcast, upcast

pytestmark = pytest.mark.skipif(find_compiler() is None, reason="needs a C++ compiler")
WINDOW = {"use_sliding_window": True, "sliding_window": 24, "max_window_layers": 1}
FAMILIES = {
    "Llama": {},
    "Llama, biases": {"attention_bias": True},
    "Mistral": {"sliding_window": 24},
    "Qwen2": WINDOW,
    "Qwen3": {"head_dim": 64},
    "Llama, rope": {
        "rope_parameters": {"rope_type": "linear", "factor": 4.0, "rope_theta": 10000.0}
    },
}


def build(family, **more):
    """Build a two-layer bfloat16 classifier whose weights and biases are all random."""
    name = family.partition(",")[0]
    sizes = {"hidden_size": 128, "intermediate_size": 160, "num_hidden_layers": 2}
    heads = {"num_attention_heads": 4, "num_key_value_heads": 2, "vocab_size": 300}
    settings = {**sizes, **heads, "max_position_embeddings": 512, "pad_token_id": 299}
    make = getattr(transformers, f"{name}Config")
    config = make(num_labels=1, **(settings | FAMILIES[family] | more))
    with torch.random.fork_rng():
        torch.manual_seed(0)
        module = getattr(transformers, f"{name}ForSequenceClassification")(config)
        for parameter in module.parameters():
            around = 1.0 if parameter.ndim == 1 and parameter.mean() > 0.5 else 0.0
            nn.init.normal_(parameter, around, 0.1)
    for parameter in module.parameters():
        parameter.data = parameter.data.bfloat16()
    return module.eval().requires_grad_(False)


def plain(module, numerics="fast"):
    return PackedForward(LoadedModel.of(module), Plan("tiled", numerics))


def tune(forward):
    startup = Startup.of(forward.model, 2048)
    return select_row_sizes(select_layers(forward, startup), startup, 2048)


def fuse(module):
    return LlamaLayers(module, list_kernel_choices(module)[0])


def chats():
    rng = np.random.default_rng(0)
    prompt = rng.integers(0, 290, size=50, dtype=np.int32)
    own = [rng.integers(0, 290, n, dtype=np.int32) for n in (1, 30, 70, 200)]
    shared = [Encoding(np.concatenate([prompt, x]), 50) for x in own]
    return [*shared, *(Encoding(x) for x in own), shared[1]]


@pytest.mark.thorough
@pytest.mark.parametrize("family", FAMILIES)
def test_fused_layers_are_as_accurate_as_transformers_layers(family):
    module = build(family)
    forward = plain(module, "invariant")
    batch = pack(chats(), "invariant")
    before = {name: p.clone() for name, p in module.named_parameters()}
    own = forward.compute_pooled(batch).float()
    forward = tune(forward)
    assert forward.plan.fused_kernels
    native = forward.compute_pooled(batch).float()
    float32 = plain(module.float(), "invariant").compute_pooled(batch)
    for name, parameter in module.named_parameters():
        assert torch.equal(parameter, before[name].float())
    noise, error = ((x - float32).norm(dim=-1) / float32.norm(dim=-1) for x in (own, native))
    assert error.max() < 1.5 * noise.max() + 2.0**-8
    assert not torch.equal(own, native)


def test_an_engine_holds_weights_once_and_is_batch_invariant(tmp_path, tiny_tokenizer):
    build("Llama", vocab_size=4096, pad_token_id=5).save_pretrained(tmp_path)
    tiny_tokenizer.save_pretrained(tmp_path)
    engine = load_engine(tmp_path, head_dtype="float32")
    held = {m.weight.untyped_storage().data_ptr() for m in engine.forward.layers.list_matmuls()}
    named = engine.model.module.named_parameters()
    own = [parameter for name, parameter in named if name.endswith("_proj.weight")]
    assert len(own) == 7 * 2
    assert {p.untyped_storage().data_ptr() for p in own} == held
    if not engine.forward.plan.row_sizes:
        pytest.skip("matmuls are not batch-invariant on this device")
    mix = chats()
    expected = alone(engine, mix)
    assert rewards(engine, mix) == expected
    assert rewards(engine, mix[::-1] * 20) == expected[::-1] * 20


def test_float32_states_do_not_depend_on_the_bucket_size():
    forward = tune(plain(build("Llama, biases").float(), "invariant"))
    if not forward.plan.row_sizes:
        pytest.skip("matmuls are not batch-invariant on this device")
    chat = chats()[0]
    others = (Encoding(np.zeros(n, np.int32)) for n in range(1, 400, 32))
    with torch.inference_mode():
        expected = forward.compute_pooled(pack([chat], "invariant"))[0]
        for other in others:
            assert torch.equal(
                forward.compute_pooled(pack([other, chat], "invariant"))[1], expected
            )


@pytest.mark.parametrize("kernels", ["native", "torch"])
@pytest.mark.parametrize("family", ["Mistral", "Qwen3"])
def test_a_long_batch_runs_its_row_wise_steps_in_pieces_with_the_same_bits(
    family, kernels, monkeypatch
):
    forward = plain(build(family).float(), "invariant").vary(fused_kernels=kernels)
    forward = select_row_sizes(forward, Startup.of(forward.model, 2048), 2048)
    batch = pack(chats(), "invariant")
    if not forward.plan.row_sizes or forward.plan.row_sizes[0] > 256:
        pytest.skip("small matmuls are not batch-invariant on this device")

    seen = []
    run_mlp = LlamaLayers._run_mlp
    with torch.inference_mode():
        whole = forward.compute_pooled(batch)
        forward = forward.vary(row_sizes=forward.plan.row_sizes[:1])
        monkeypatch.setattr(
            LlamaLayers, "_run_mlp", lambda *args: seen.append(len(args[-1])) or run_mlp(*args)
        )
        assert torch.equal(forward.compute_pooled(batch), whole)

    assert max(seen) == forward.plan.row_sizes[0]


def test_non_contiguous_rotary_embeddings_give_the_same_result():
    forward = tune(plain(build("Llama")))
    batch = pack(chats(), "fast")
    rotary = forward.model.module.base_model.rotary_emb

    class Strided(nn.Module):
        def forward(self, *args, **kwargs):
            return [x.mT.contiguous().mT for x in rotary(*args, **kwargs)]

    with torch.inference_mode():
        expected = forward.compute_pooled(batch)
        forward.model.module.base_model.rotary_emb = Strided()
        assert torch.equal(forward.compute_pooled(batch), expected)


def test_only_pooled_tokens_are_computed_after_the_last_attention(monkeypatch):
    forward = tune(plain(build("Llama")))
    sizes = []
    for matmul in forward.layers.list_matmuls():

        def counted(x, original=matmul.forward):
            sizes.append(len(x))
            return original(x)

        monkeypatch.setattr(matmul, "forward", counted)

    with torch.inference_mode():
        forward.compute_rewards(
            pack(
                [Encoding(np.arange(n, 2 * n, dtype=np.int32) % 290) for n in (300, 400)],
                "invariant",
            )
        )

    assert set(sizes[:5]) == {sizes[0]}
    assert sizes[0] >= 700
    assert set(sizes[5:]) == {forward.plan.row_sizes[0]}


def test_inaccurate_fused_layers_fall_back_to_transformers_layers(monkeypatch, caplog):
    original = LlamaLayers._run_mlp
    monkeypatch.setattr(LlamaLayers, "_run_mlp", lambda *args: 1.05 * original(*args))
    assert tune(plain(build("Llama"))).plan.fused_kernels is None
    assert "fused layers" in caplog.text
    monkeypatch.setattr(LlamaLayers, "_run_mlp", lambda *args: torch.nan * original(*args))
    assert "differs" in self_checks.check_fused_layers(plain(build("Llama")), "native")


def test_kernel_choices_follow_the_model():
    assert list_kernel_choices(build("Llama")) == ["native", "torch"]
    assert list_kernel_choices(build("Llama", intermediate_size=170)) == ["torch"]
    assert list_kernel_choices(build("Llama", hidden_act="gelu")) == []
    assert tune(plain(build("Llama", hidden_act="gelu"))).plan.fused_kernels is None


def test_without_a_compiler_the_torch_kernels_run(monkeypatch):
    monkeypatch.setattr("cluster.engine.kernels.cpu.load_library", lambda *_: None)
    monkeypatch.setitem(cpu.failures, cpu.SOURCE, "no compiler; install g++")
    assert tune(plain(build("Llama"))).plan.fused_kernels == "torch"
    with pytest.raises(RuntimeError, match="install g"):
        LlamaLayers(build("Llama"), "native")


def stored_as(storage, family="Qwen2"):
    """Build a model with float32 arithmetic whose matrices are float32, bfloat16 or FP8."""
    module = build(family)
    if storage == "fp8":
        quantize(module, torch.device("cpu"))
    elif storage == "bfloat16":
        defer_upcast(module.base_model)
    upcast(module)
    return module


@torch.inference_mode()
def fused(layers):
    ids_T = torch.arange(20)
    return layers.compute_pooled(ids_T, ids_T, causal_attention, ids_T)


@torch.inference_mode()
def unfused(module):
    return module.base_model(torch.arange(20)[None]).last_hidden_state[0]


def causal_attention(query, key, value, layer):
    attention = nn.functional.scaled_dot_product_attention
    return attention(query, key, value, is_causal=True, enable_gqa=True).transpose(0, 1)


@pytest.mark.parametrize("storage", ["float32", "bfloat16", "fp8"])
@pytest.mark.parametrize("family", ["Qwen2", "Qwen3"])
def test_merged_weights_are_held_once_and_follow_updates_and_sleep(family, storage):
    module = stored_as(storage, family)
    with disable_input_rounding(module):
        expected = unfused(module)
        with torch.inference_mode():
            every = [LlamaLayers(module, name) for name in (*list_kernel_choices(module), "torch")]

        held = {x.untyped_storage().data_ptr() for x in list_tensors(module)}
        for matmul in (matmul for layers in every for matmul in layers.list_matmuls()):
            assert {x.untyped_storage().data_ptr() for x in list_tensors(matmul)} <= held
        torch.testing.assert_close(unfused(module), expected, atol=1e-4, rtol=0)

        for name, tensor in module.state_dict().items():
            if tensor.is_floating_point() and "_proj" in name:
                tensor.mul_(0.5)
        for layer in find_fp8_layers(module).values():
            layer.load(torch.eye(layer.out_features, layer.in_features))
        memory = HostMemory(list_tensors(module))
        memory.offload()
        memory.restore()

        assert not torch.allclose(unfused(module), expected, atol=0.1)
        for layers in every:
            torch.testing.assert_close(fused(layers), unfused(module), atol=1e-4, rtol=0)


def test_fp8_inputs_are_rounded_as_in_the_transformers_forward():
    """Tokens attend only to themselves: a tie may round either way, and must not spread."""
    module = stored_as("fp8")
    ids_T = torch.arange(50)
    with torch.inference_mode():
        expected = module.base_model(ids_T[:, None]).last_hidden_state[:, 0]

    def attend_to_self(query, key, value, layer):
        return value.repeat_interleave(len(query) // len(key), 0).transpose(0, 1)

    actual = fuse(module).compute_pooled(
        ids_T, torch.zeros_like(ids_T), attend_to_self, torch.arange(len(ids_T))
    )
    assert (actual - expected).abs().median() < 1e-5


def test_converting_weights_per_layer_gives_bitwise_equal_results():
    at_load, per_layer = (fuse(stored_as(kind)) for kind in ("float32", "bfloat16"))
    assert torch.equal(fused(at_load), fused(per_layer))
