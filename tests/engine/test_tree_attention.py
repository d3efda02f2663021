"""The kernel of `tree` attention: interpreted, compiled, and with TEST_GPU=1 on a GPU."""

import re
import subprocess
from dataclasses import replace

import numpy as np
import pytest
import torch
from hypothesis import example
from support.interpreter import compile_kernels, interpret_kernels
from support.scoring import for_mixes, group, unrelated, with_cached_keys
from torch.nn.functional import scaled_dot_product_attention

from cluster import Encoding
from cluster.engine.batch.packing import pack
from cluster.engine.kernels.attention import LayerAttention, blockwise, tree

CPU = torch.device("cpu")
OPTIONS = {
    "plain": {},
    "window": {"window": 7},
    "long window": {"window": 70},
    "softcap": {"softcap": 2.0},
    "sinks": {"sinks_H": torch.linspace(-1, 3, 8)},
    "all": {"window": 70, "softcap": 2.0, "sinks_H": torch.linspace(-1, 3, 8)},
}
HEADS = ((2, 1, 32), (2, 2, 64), (7, 1, 24), (6, 3, 128), (2, 1, 96), (2, 1, 256), (2, 1, 512))
"""Tuples of query heads, key/value heads and head size."""
SHARED_BYTES = {80: 163 * 1024, 89: 99 * 1024, 90: 227 * 1024, 100: 227 * 1024}
"""The shared memory of one thread block on an A100, an L4, an H100 and a B200."""
needs_cuda = pytest.mark.skipif(not torch.cuda.is_available(), reason="needs CUDA and TEST_GPU=1")


@pytest.fixture(params=["interpreter", pytest.param("cuda", marks=needs_cuda)])
def device(request, monkeypatch):
    if request.param == "cuda":
        return torch.device("cuda")
    interpret_kernels(monkeypatch)
    return CPU


class Attention:
    """Random states for `chats`, which a token's id and position determine, and a prefix cache.

    With `use_cache`, a random prefix of each chat lies in scattered slots of the cache.
    """

    def __init__(self, device, chats, use_cache=False, heads=HEADS[0]):
        rng = np.random.default_rng(0)
        cached = [int(rng.integers(chat.n_tokens)) * use_cache for chat in chats]
        self.batch = batch = pack(chats, "invariant", 1, cached)
        self.device = device
        ids, positions = with_cached_keys(batch, chats)
        n_heads, n_kv, size = heads
        generator = torch.Generator().manual_seed(0)
        by_id, by_position = torch.randn(2, 512, n_heads + 2 * n_kv, size, generator=generator)
        # The interpreter truncates when it converts to bfloat16.
        dtype = torch.float16 if device == CPU else torch.bfloat16
        states = (0.7 * (by_id[ids] + by_position[positions % 512])).to(device, dtype)
        self.states = states.transpose(0, 1).split([n_heads, n_kv, n_kv])
        self.read, self.write = np.split(rng.permutation(len(ids)), [batch.n_cached])
        self.pool = torch.full_like(states[:, n_heads:], torch.nan).contiguous()
        self.pool[self.read] = states[: batch.n_cached, n_heads:]

    def build_layer(self, options):
        query = self.states[0]
        layer = LayerAttention(query.shape[2] ** -0.5, **OPTIONS[options])
        has_sinks = layer.sinks_H is not None
        return replace(layer, sinks_H=layer.sinks_H[: len(query)].to(query)) if has_sinks else layer

    def compute(self, options="plain"):
        slots = tree.CacheSlots(self.read, self.write, np.array([self.pool.data_ptr()]))
        attend = tree.prepare(self.batch, self.device, slots)
        own = (x[:, self.batch.n_cached :] for x in self.states)
        return attend(*own, self.build_layer(options))

    def assert_matches_float32(self, options="plain"):
        query, key, value = (x.float() for x in self.states)
        attend = blockwise.prepare(self.batch, self.device)
        expected = attend(query[:, self.batch.n_cached :], key, value, self.build_layer(options))
        bound = 3 * torch.finfo(self.pool.dtype).eps
        torch.testing.assert_close(self.compute(options).float(), expected, atol=bound, rtol=bound)


def test_a_chat_matches_torchs_causal_attention(device):
    attention = Attention(device, unrelated(150))
    states = (x.float() for x in attention.states)
    expected = scaled_dot_product_attention(*states, is_causal=True, enable_gqa=True)
    torch.testing.assert_close(
        attention.compute().float(), expected.transpose(0, 1), atol=0.02, rtol=0.02
    )


@pytest.mark.thorough
@pytest.mark.parametrize("options", OPTIONS)
@for_mixes(3)
@example(mix=group(2, prompt=150, response=120))
def test_outputs_match_float32_attention(device, options, mix):
    Attention(device, mix[:5], use_cache=True).assert_matches_float32(options)


@pytest.mark.thorough
@pytest.mark.parametrize("heads", HEADS, ids=str)
def test_any_head_count_and_size_works_and_each_new_key_is_stored(device, heads):
    attention = Attention(device, group(2, prompt=70, response=9), use_cache=True, heads=heads)
    attention.assert_matches_float32("all")
    slots = np.concatenate([attention.read, attention.write])
    assert torch.equal(attention.pool[slots], torch.cat(attention.states[1:]).transpose(0, 1))


@pytest.mark.slow
@pytest.mark.parametrize("options", OPTIONS)
@for_mixes(3)
@example(mix=unrelated(1, 63, 64, 65, 128, 129, 326))  # Lengths at the block boundaries.
@example(mix=[*group(n=3, prompt=131, response=170), *group(n=2, prompt=255, response=3, seed=1)])
def test_no_bit_depends_on_the_batch_or_on_where_a_chat_is_split(device, options, mix):
    def last_rows(chats, use_cache=False):
        attention = Attention(device, chats, use_cache)
        return attention.compute(options)[attention.batch.last_token_N].tolist()

    assert last_rows(mix) == last_rows(mix, use_cache=True) == [last_rows([one])[0] for one in mix]


@pytest.mark.parametrize("bad", [torch.nan, torch.inf])
def test_a_value_that_is_not_finite_reaches_no_other_chat(device, bad):
    """The first response follows its prompt in the batch, in the same block of keys."""
    chats = group(2, prompt=20, response=10)
    chats += [Encoding(chats[0].input_ids[:20]), *unrelated(3, 5)[1:]]
    attention = Attention(device, chats)
    clean = attention.compute()
    is_other = torch.ones(len(clean), dtype=torch.bool)
    rows = attention.batch.find_rows(0, np.arange(20, 30))
    is_other[rows] = False

    attention.states[2][:, rows[2]] = bad
    out = attention.compute()

    assert not out[rows[2:]].isfinite().any()
    assert torch.equal(out[is_other], clean[is_other])


def compile_attention(monkeypatch, tmp_path, capability, sizes, options):
    """Return the kernels that batches of several shapes compile, with four heads in a group."""
    compiled = compile_kernels(monkeypatch, capability, tmp_path)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _: divmod(capability, 10))
    select = tree.select_tiles.__wrapped__
    monkeypatch.setattr(tree, "select_tiles", lambda _, size: select(torch.device("cuda"), size))
    for size in sizes:
        for chats, use_cache in ((unrelated(1), False), (group(3, prompt=150), True)):
            attention = Attention(CPU, chats, use_cache, (8, 2, size))
            attention.states = [x.bfloat16() for x in attention.states]
            attention.compute(options)
    return list(compiled.values())


@pytest.mark.slow
@pytest.mark.parametrize("options", ["plain", "all"])
@pytest.mark.parametrize("capability", SHARED_BYTES)
def test_each_head_size_compiles_once_and_fits_shared_memory(
    monkeypatch, tmp_path, capability, options
):
    sizes = (64, 128, 256, 512)
    kernels = compile_attention(monkeypatch, tmp_path, capability, sizes, options)
    shared = [each.metadata.shared for each in kernels if each.name == "attend"]
    assert len(shared) == len(sizes)
    assert max(shared) <= SHARED_BYTES[capability]
    assert max(getattr(each.metadata, "tmem_size", 0) or 0 for each in kernels) <= 512


@pytest.mark.slow
def test_hopper_gets_wgmma_and_wide_asynchronous_loads_without_spills(monkeypatch, tmp_path):
    triton = pytest.importorskip("triton")
    kernels = compile_attention(monkeypatch, tmp_path, 90, [128], "plain")
    [kernel] = (each for each in kernels if each.name == "attend")
    (tmp_path / "cubin").write_bytes(kernel.asm["cubin"])
    command = [triton.knobs.nvidia.cuobjdump.path, "-res-usage", tmp_path / "cubin"]

    assert "wgmma.mma_async" in kernel.asm["ptx"]
    assert re.search(r"cp\.async\.cg\.shared\.global.* 0x10", kernel.asm["ptx"])
    assert "STACK:0 " in subprocess.check_output(command, text=True)
