"""Every attention backend matches a float64 reference and is batch-invariant."""

from dataclasses import replace
from functools import cache
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from hypothesis import example
from support.scoring import for_mixes, group, unrelated, with_cached_keys
from transformers import AttentionInterface

from cluster.engine.batch.packing import pack
from cluster.engine.device.cpu_features import has_features
from cluster.engine.kernels.attention import LayerAttention, load_backend, tiled, varlen
from cluster.engine.kernels.attention.chains import list_context_ranges
from cluster.engine.kernels.native import find_compiler
from cluster.errors import ConfigError

pytestmark = pytest.mark.usefixtures("varlen_calls")
CPU = torch.device("cpu")
SINKS = torch.tensor([1.0, -1.0, 0.5, 3.0])
LAYERS = {
    "plain": LayerAttention(0.2),
    "window": LayerAttention(0.2, window=7),
    "long window": LayerAttention(0.2, window=70),
    "window of one": LayerAttention(0.2, window=1),
    "softcap": LayerAttention(0.2, softcap=2.0),
    "sinks": LayerAttention(0.2, sinks_H=SINKS),
    "all": LayerAttention(0.2, window=7, softcap=2.0, sinks_H=SINKS),
}
HEADS = ((4, 2, 32), (4, 4, 64), (4, 1, 24), (7, 1, 32), (6, 2, 128), (2, 1, 256))
"""Tuples of query heads, key/value heads and head size. `SINKS` needs four heads."""


@pytest.fixture(params=["eager", "tiled", "tiled, float32", "varlen", "varlen, in pieces"])
def backend(request, monkeypatch):
    if "in pieces" in request.param:
        monkeypatch.setattr(varlen, "MAX_GATHERED_KEYS", 200)
    return request.param.removesuffix(", in pieces")


class Attention:
    """Runs one backend on random queries, keys and values for the conversations in `mix`.

    A token's id and position determine its states, which have the memory layout of a real model's.
    With `use_cache`, a random prefix of each conversation counts as cached.
    """

    def __init__(self, name, mix, numerics="fast", use_cache=False, heads=HEADS[0], dtype=None):
        rng = np.random.default_rng(0)
        batch = pack(mix, numerics, 1, [int(rng.integers(e.n_tokens)) * use_cache for e in mix])
        ids, positions = with_cached_keys(batch, mix)
        self.backend = load_backend(name.split(",")[0], CPU)
        self.batch = batch
        self.states = []
        dtype = dtype or (torch.bfloat16 if name in ("tiled", "varlen") else torch.float32)
        n_heads, n_kv, size = heads
        generator = torch.Generator().manual_seed(0)
        for n, first in ((n_heads, batch.n_cached), (n_kv, 0), (n_kv, 0)):
            by_id, by_position = torch.randn(2, 512, n, size, generator=generator)
            rows = 0.7 * (by_id[ids[first:]] + by_position[positions[first:]])
            self.states.append(rows.to(dtype).transpose(0, 1))

    def compute(self, layer=LAYERS["plain"]):
        with torch.set_grad_enabled(self.states[0].requires_grad):
            return self.backend(self.batch, CPU)(*self.states, layer).double()

    def compute_reference(self, layer):
        """Compute attention in float64 from each segment's full score matrix."""
        batch = self.batch
        heads = len(self.states[0])
        outs = []
        query, key, value = (x.double().repeat_interleave(heads // len(x), 0) for x in self.states)
        for segment in batch.computed:
            rows = slice(segment.start - batch.n_cached, segment.end - batch.n_cached)
            context = [
                i for a, b in list_context_ranges(batch.segments, segment) for i in range(a, b)
            ]
            scores = query[:, rows] @ key[:, context].mT * layer.scale
            if layer.softcap:
                scores = layer.softcap * (scores / layer.softcap).tanh()
            places = torch.arange(len(context))
            distance = places[segment.depth :, None] - places
            unseen = (distance < 0) | (distance >= (layer.window or len(context)))
            scores = scores.masked_fill(unseen, -torch.inf)
            if layer.sinks_H is not None:
                sinks = layer.sinks_H.double()[:, None, None].expand(*scores.shape[:2], 1)
                scores = torch.cat([scores, sinks], -1)
            outs.append(scores.softmax(-1)[..., : len(context)] @ value[:, context])
        return torch.cat(outs, 1).transpose(0, 1)

    def assert_matches_reference(self, layer=LAYERS["plain"]):
        bound = 2e-2 if self.states[0].dtype is torch.bfloat16 else 2e-5
        expected = self.compute_reference(layer)
        torch.testing.assert_close(self.compute(layer), expected, atol=bound, rtol=bound)


@pytest.mark.thorough
@pytest.mark.parametrize("options", LAYERS)
@for_mixes(6)
@example(mix=group(2, prompt=150, response=120))
def test_outputs_match_the_reference(backend, options, mix):
    for use_cache in (False, True):
        Attention(backend, mix[:5], use_cache=use_cache).assert_matches_reference(LAYERS[options])


@pytest.mark.thorough
@pytest.mark.parametrize("options", LAYERS)
@pytest.mark.parametrize(("name", "bound"), [("padded", 1e-4), ("eager", 1e-4), ("varlen", 0.05)])
@for_mixes(6)
def test_gradients_match_the_reference(name, bound, options, mix):
    attention = Attention(name, mix[:4])
    layer = LAYERS[options]
    leaves = [x.requires_grad_() for x in attention.states]
    if layer.sinks_H is not None:
        layer = replace(layer, sinks_H=SINKS.clone().requires_grad_())
        leaves.append(layer.sinks_H)
    outs = attention.compute(layer), attention.compute_reference(layer)
    grads = ([out.detach(), *torch.autograd.grad(out.square().sum(), leaves)] for out in outs)
    for actual, expected in zip(*grads, strict=True):
        allowed = bound * max(1.0, float(expected.abs().max()))
        torch.testing.assert_close(actual, expected, atol=allowed, rtol=0)


@pytest.mark.slow
@pytest.mark.parametrize("options", ["plain", "window", "long window", "softcap", "all"])
@for_mixes(6)
@example(mix=unrelated(1, 15, 31, 32, 33, 127, 128, 129, 326))  # Lengths at the block boundaries.
@example(
    mix=[
        *group(n=3, prompt=131, response=170),
        *group(n=2, prompt=33, response=300),
        *group(n=2, prompt=255, response=3),
    ]
)
def test_an_output_depends_neither_on_the_batch_nor_on_where_the_sequence_is_split(
    backend, options, mix
):
    def last_rows(chats, use_cache=False):
        attention = Attention(backend, chats, "invariant", use_cache)
        return attention.compute(LAYERS[options])[attention.batch.last_token_N].tolist()

    assert last_rows(mix) == last_rows(mix, use_cache=True) == [last_rows([one])[0] for one in mix]


def test_a_nan_does_not_spread_to_other_sequences(backend):
    attention = Attention(backend, unrelated(50, 50), "invariant")
    clean = attention.compute()
    attention.states[2][:, 20] = torch.nan
    assert attention.compute()[20:50].isnan().all()
    assert torch.equal(attention.compute()[50:], clean[50:])


@pytest.mark.parametrize("heads", HEADS, ids=str)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32], ids=str)
@for_mixes(6)
def test_the_native_kernel_supports_any_head_count_and_size(heads, dtype, mix):
    Attention("tiled", mix[:5], heads=heads, dtype=dtype).assert_matches_reference()


@pytest.mark.parametrize("has_bf16", [True, False])
def test_the_native_kernel_requires_cpu_support_and_a_passing_self_check(
    monkeypatch, caplog, has_bf16
):
    monkeypatch.setattr(tiled, "_load_kernel", tiled._load_kernel.__wrapped__)
    monkeypatch.setattr(tiled, "has_features", lambda names: has_bf16 and "avx512bf16" in names)
    monkeypatch.setattr(tiled, "load_library", Mock())  # Its kernel writes no output.
    tiled.load_library.return_value.block_rows.return_value = 32
    assert not tiled.is_available()
    assert tiled.load_library.called == ("failed its self-check" in caplog.text) == has_bf16


def test_the_native_kernel_uses_avx512_without_amx(monkeypatch):
    if not has_features(tiled.BF16_FEATURES) or find_compiler() is None:
        pytest.skip("needs a CPU with AVX512-BF16 and a C++ compiler")
    assert tiled.is_available()
    monkeypatch.setattr(tiled, "_load_kernel", tiled._load_kernel.__wrapped__)
    monkeypatch.setattr(tiled, "has_amx", lambda: False)
    Attention("tiled", unrelated(1, 8, 40, 150), "invariant").assert_matches_reference()
    assert tiled.is_available()


@pytest.mark.thorough
@pytest.mark.parametrize("features", tiled.FLOAT32_FEATURES, ids=str)
def test_the_float32_kernel_works_with_each_vector_width(monkeypatch, features):
    if not has_features(features):
        pytest.skip("this CPU lacks these instructions")
    monkeypatch.setattr(tiled, "_load_kernel", cache(tiled._load_kernel.__wrapped__))
    monkeypatch.setattr(tiled, "FLOAT32_FEATURES", [features])
    assert tiled.is_available(torch.float32)
    chats = group(n=3, prompt=131, response=70)
    together, alone = (Attention("tiled, float32", part) for part in (chats, chats[:1]))
    together.assert_matches_reference()
    assert torch.equal(together.compute()[together.batch.last_token_N[0]], alone.compute()[-1])
    for layer in (LAYERS["plain"], LAYERS["long window"]):
        torch.set_num_threads(1)
        alone.assert_matches_reference(layer)
        in_blocks = alone.compute(layer)
        torch.set_num_threads(8)  # With few blocks per thread, each tile is a separate task.
        assert torch.equal(alone.compute(layer), in_blocks)


def capture_layer_options(causal_module=True, **arguments):
    state = torch.zeros(1, 2, 5, 4)
    module = Mock(layer_idx=3, is_causal=causal_module)
    arguments = {"attention_mask": None, "segments": Mock(return_value=state)} | arguments
    AttentionInterface()["segments"](module, state, state, state, **arguments)
    return arguments["segments"].call_args.args[-1]


def test_a_layers_attention_options_reach_the_backend():
    arguments = {
        "scaling": 0.3,
        "sliding_window": 4,
        "softcap": 50.0,
        "s_aux": SINKS,
        "position_ids": 1,
    }
    options = capture_layer_options(**arguments)
    assert options.sinks_H is SINKS
    assert replace(options, sinks_H=None) == LayerAttention(0.3, window=4, softcap=50.0, layer=3)
    assert capture_layer_options(use_cache=False, indices=None) == LayerAttention(0.5, layer=3)


@pytest.mark.parametrize(
    "arguments",
    [
        *({name: torch.zeros(1)} for name in ("position_bias", "indices", "attention_mask")),
        *({name: False} for name in ("is_causal", "causal_module")),
        {"dropout": 0.1},
        {"segments": None},
    ],
    ids=str,
)
def test_unsupported_attention_options_are_rejected(arguments):
    with pytest.raises(ConfigError, match="Mock"):
        capture_layer_options(**arguments)
