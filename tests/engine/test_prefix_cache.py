"""A prefix cache hit equals a miss bitwise and saves computation, within the cache's size limit."""

from dataclasses import replace
from unittest.mock import create_autospec, patch

import numpy as np
import pytest
import torch
from hypothesis import strategies as st
from support.architectures import save_random
from support.scoring import BF16_BOUND, alone, for_mixes, forwards, group, load_engine, rewards

from cluster import Encoding, EngineConfig
from cluster.engine.forward import prefix_tree
from cluster.engine.forward.prefix_cache import CachedForward, PrefixCache
from cluster.engine.startup import tuning
from cluster.errors import NotFinite

FAST = {"numerics": "fast", "min_shared_tokens": 1}


@pytest.mark.thorough
@pytest.mark.parametrize(
    "settings", [{}, {"dtype": "float32"}, {"attention": "eager"}, FAST], ids=str
)
@for_mixes(
    12, max_bytes=st.sampled_from([3000, 20_000, 2**24]), rng=st.randoms(use_true_random=True)
)
def test_hits_match_misses_in_any_request_order(load, settings, mix, max_bytes, rng):
    caching, plain = (load(head_dtype="float32", prompt_cache_mib=n, **settings) for n in (1, 0))
    caching.prefix_cache.resize(max_bytes)
    bound = BF16_BOUND if settings is FAST else 0
    for size in (1, 3, 5):
        call = rng.choices(mix, k=size)
        assert rewards(caching, call) == pytest.approx(rewards(plain, call), abs=bound)
        assert caching.prompt_stats.bytes <= max_bytes


@pytest.mark.parametrize("numerics", ["invariant", "fast"])
def test_a_prompt_is_computed_and_stored_once_across_calls(random_checkpoint, numerics):
    engine = load_engine(random_checkpoint, numerics=numerics)
    alone(engine, group(8, prompt=300, response=40, seed=1))
    stats = engine.prompt_stats
    config = engine.model.module.config
    assert stats.computed_tokens == 300 + 8 * 40
    assert stats.hits == 7
    assert stats.hit_tokens == 7 * 300
    width = config.num_key_value_heads * config.head_dim * config.num_hidden_layers
    assert stats.bytes == 2 * (300 + 8 * 40) * width * engine.model.dtype.itemsize


def test_a_prompt_longer_than_a_forward_is_computed_once(load):
    engine = load(token_budget=128, min_shared_tokens=2)
    with forwards(engine) as batches:
        rewards(engine, group(8, prompt=200, response=20))
    rows = [batch.n_unique_tokens for batch in batches]
    assert sum(rows) <= 200 + 8 * 20
    assert all(n <= 128 for n in rows[1:])


def test_a_batch_that_exactly_fills_the_budget_is_one_forward_pass(load):
    engine = load(token_budget=256, prompt_cache_mib=0)
    with forwards(engine) as batches:
        rewards(engine, group(8, prompt=96, response=20))
    assert len(batches) == 1


def test_every_prefix_is_computed_once_within_a_batch_and_across_calls(load):
    """Two conversations share a system prompt, and each is scored after every turn."""
    engine = load(head_dtype="float32")
    plain = load(head_dtype="float32", prompt_cache_mib=0)
    episodes = group(2, prompt=100, response=150, seed=2)
    turns = [Encoding(e.input_ids[:n], n - 20) for n in (150, 200, 250) for e in episodes]
    for score in (rewards, alone):
        engine.prefix_cache.clear()
        with forwards(engine) as batches:
            assert score(engine, turns) == alone(plain, turns)
        assert sum(batch.n_unique_tokens for batch in batches) == 100 + 2 * 150
        assert len(batches) == (1 if score is rewards else len(turns))


def test_the_ends_of_the_least_recently_used_prefixes_are_evicted_first(random_checkpoint):
    engine = load_engine(random_checkpoint)
    cache = engine.prefix_cache
    a, b, c = (group(1, seed=seed) for seed in range(3))
    rewards(engine, a)
    cache.resize(engine.prompt_stats.bytes // 70 * 170)
    alone(engine, a + b + a + c)
    assert [cache.match(chat.input_ids) for [chat] in (a, b, c)] == [70, 30, 70]
    [too_long] = group(1, prompt=500, seed=4)
    rewards(engine, [too_long])
    assert cache.match(too_long.input_ids) == 170


def test_a_failed_forward_pass_caches_nothing_and_leaks_no_slots(random_checkpoint):
    engine = load_engine(random_checkpoint)
    failing_head = patch.object(type(engine.forward), "apply_head", side_effect=KeyError)
    with failing_head, pytest.raises(KeyError):
        engine.score(group(2))
    assert engine.prompt_stats.bytes == 0
    assert engine.prefix_cache.match(group(1)[0].input_ids) == 0


@pytest.mark.thorough
@pytest.mark.parametrize("settings", [{}, {"dtype": "float32"}, {"attention": "eager"}], ids=str)
def test_a_nan_in_one_response_does_not_affect_others_with_its_prompt(random_checkpoint, settings):
    engine = load_engine(random_checkpoint, **settings)
    bad, good = group(2)
    bad.input_ids[60] = 251
    good.input_ids[60] = 252
    expected = rewards(engine, [good])
    engine.model.module.get_input_embeddings().weight[251] = torch.nan
    engine.prefix_cache.clear()
    assert isinstance(engine.score([bad])[0], NotFinite)
    assert rewards(engine, [good]) == expected
    engine.prefix_cache.clear()
    error, score = engine.score([bad, good])
    assert type(error) is NotFinite
    assert [score.reward] == expected


def test_layers_that_share_an_index_are_not_cached(random_checkpoint, monkeypatch):
    """A random head may hide the wrong keys within the tolerance of `fast`."""

    def wrap(self, attend, is_in_place, original=CachedForward.wrap):
        cached = original(self, attend, is_in_place)
        return lambda query, key, value, layer: cached(query, key, value, replace(layer, layer=0))

    monkeypatch.setattr(CachedForward, "wrap", wrap)
    engine = load_engine(random_checkpoint, **FAST)
    assert engine.prompt_stats.max_bytes == 0
    assert "call attention exactly once" in engine.info.fallbacks[0]


def test_the_index_has_a_bounded_number_of_nodes(random_checkpoint, monkeypatch):
    monkeypatch.setattr(prefix_tree, "MAX_NODES", 4)
    engine = load_engine(random_checkpoint)
    alone(engine, [Encoding(np.full(30, i, np.int32)) for i in range(10, 30)])
    assert engine.prompt_stats.prompts == 5


def test_an_engine_with_a_low_max_tokens_has_a_prefix_cache(load):
    stats = load(max_tokens=20).prompt_stats
    assert stats.max_bytes == 256 * 2**20
    assert stats.prompts == 0
    assert stats.hits == 0


def swap_layers(pools):
    pools[0], pools[1] = pools[1], pools[0]


def scale_one_layer(pools):
    pools[1] *= 1.01


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("settings", "fault"),
    [(FAST, swap_layers), ({}, scale_one_layer), ({}, lambda pools: pools.pop(1))],
)
def test_the_cache_is_disabled_if_a_hit_is_wrong(random_checkpoint, monkeypatch, settings, fault):
    def corrupt(self, pools, read, *others, original=CachedForward.__init__):
        if len(read):
            with torch.inference_mode():
                fault(pools)
        original(self, pools, read, *others)

    monkeypatch.setattr(CachedForward, "__init__", corrupt)
    engine = load_engine(random_checkpoint, **settings)
    assert engine.prompt_stats.max_bytes == 0
    assert engine.info.forward == "packed"
    assert engine.info.fallbacks[0].startswith("Prefix caching is disabled")


def test_the_prefix_of_the_self_check_is_longer_than_a_models_window(tmp_path, monkeypatch):
    use = create_autospec(PrefixCache.use, side_effect=PrefixCache.use)
    monkeypatch.setattr(PrefixCache, "use", use)
    folder = save_random(tmp_path, "MistralConfig", {"sliding_window": 100})
    assert load_engine(folder, dtype="float32").prompt_stats.max_bytes > 0
    assert max(call.args[1].n_cached for call in use.call_args_list) > 100


@pytest.mark.parametrize(("device", "size"), [("cuda", 2**31), ("cpu", 2**28)])
def test_the_default_size_follows_the_free_memory(monkeypatch, device, size):
    monkeypatch.setattr(tuning, "read_free_bytes", lambda _: 2**33)
    assert tuning.resolve_prefix_cache_bytes(EngineConfig(), torch.device(device)) == size
