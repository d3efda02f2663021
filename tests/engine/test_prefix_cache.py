"""A kept prompt gives the bits of a computed one, costs no rows, and stays within its bytes."""

import pytest
from hypothesis import strategies as st
from support.architectures import save_random
from support.scoring import BF16_BOUND, alone, for_mixes, forwards, group, load_engine, rewards

from cluster.engine.prefix_cache import ENTRY_BYTES, CachedForward, PromptCache

FAST = {"numerics": "fast", "min_shared_tokens": 1}


@pytest.mark.parametrize("how", [{}, {"dtype": "float32"}, {"attention": "eager"}, FAST], ids=str)
@for_mixes(12, room=st.sampled_from([3000, 20_000, 2**30]), rng=st.randoms(use_true_random=True))
def test_hits_give_what_misses_give_in_any_order_of_arrival(load, how, mix, room, rng):
    keeping, plain = (load(head_dtype="float32", prompt_cache_mib=n, **how) for n in (1, 0))
    keeping.prompts, bound = PromptCache(room), BF16_BOUND if how is FAST else 0
    for size in (1, 3, 5):
        call = rng.choices(mix, k=size)
        assert rewards(keeping, call) == pytest.approx(rewards(plain, call), abs=bound)
        assert keeping.prompt_stats.bytes <= room


@pytest.mark.parametrize("numerics", ["invariant", "fast"])
def test_one_by_one_a_prompt_costs_its_tokens_and_its_bytes_once(random_checkpoint, numerics):
    engine = load_engine(random_checkpoint, numerics=numerics)
    alone(engine, group(8, prompt=300, response=40))
    stats, config = engine.prompt_stats, engine.model.module.config
    assert (stats.computed_tokens, stats.hits, stats.hit_tokens) == (300 + 8 * 40, 7, 7 * 300)
    width = config.num_key_value_heads * config.head_dim * config.num_hidden_layers
    assert stats.bytes == 2 * 300 * width * engine.model.dtype.itemsize + ENTRY_BYTES


def test_a_prompt_longer_than_a_forward_is_computed_once(load):
    engine = load(token_budget=128)
    with forwards(engine) as batches:
        rewards(engine, group(8, prompt=200, response=20))
    rows = [batch.n_unique_tokens for batch in batches]
    assert sum(rows) == 200 + 8 * 20
    assert all(n <= 128 for n in rows[1:])


def test_the_least_recently_used_prompt_makes_room_but_not_for_one_that_cannot_fit(load):
    engine, too_large = load(), group(1, prompt=500)
    a, b, c = (group(1, seed=seed) for seed in range(3))
    rewards(engine, a)
    engine.prompts.max_bytes = 2 * engine.prompt_stats.bytes
    alone(engine, b + a + c + too_large)
    assert [len(engine.prompts.lengths(chats)) for chats in (a, b, c, too_large)] == [1, 0, 1, 0]


def test_an_engine_for_short_chats_keeps_prompts_too(load):
    stats = load(max_tokens=20).prompt_stats
    assert (stats.max_bytes, stats.prompts, stats.hits) == (256 * 2**20, 0, 0)


def swap_keys(layers):
    layers[0], layers[1] = (layers[1][0], layers[0][1]), (layers[0][0], layers[1][1])


def scale_values(layers):
    layers[1] = layers[1][0], layers[1][1] * 1.01


@pytest.mark.parametrize(
    ("how", "fault"), [(FAST, swap_keys), ({}, scale_values), ({}, dict.clear)]
)
def test_none_is_kept_where_a_model_needs_more_of_it(random_checkpoint, monkeypatch, how, fault):
    def spoiling(self, forward, original=PromptCache.end):
        for layers in forward.new.values():
            fault(layers)
        original(self, forward)

    monkeypatch.setattr(PromptCache, "end", spoiling)
    assert load_engine(random_checkpoint, **how).prompt_stats.max_bytes == 0


def test_the_prompts_tried_at_load_are_longer_than_a_models_window(tmp_path, monkeypatch):
    lengths, original = [], CachedForward.wrap

    def seen(self, attend):
        lengths.extend(prompt.n_tokens for prompt in self.known)
        return original(self, attend)

    monkeypatch.setattr(CachedForward, "wrap", seen)
    folder = save_random(tmp_path, "MistralConfig", {"sliding_window": 100})
    assert load_engine(folder, dtype="float32").prompt_stats.max_bytes > 0
    assert max(lengths) > 100
