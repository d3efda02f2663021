"""The host launches a batch while the one before it runs. Here, a CPU stands in for the GPU."""

from unittest.mock import patch

import numpy as np
import pytest
import torch
from hypothesis import strategies as st
from support.scoring import for_mixes, group, load_engine, rewards, unrelated

from cluster import Encoding, Score
from cluster.engine.device.transfers import Download
from cluster.errors import NotFinite

SETTINGS = {"token_budget": 128, "head_dtype": "float32", "device": "cpu"}
BAD_ID = 251


def overlapped():
    return patch.object(Download, "is_asynchronous", True)


@pytest.fixture(scope="module")
def poisoned(random_checkpoint):
    """Return an engine that gives NaN for every chat with `BAD_ID`."""
    engine = load_engine(random_checkpoint, **SETTINGS, min_shared_tokens=1)
    engine.model.module.get_input_embeddings().weight[BAD_ID] = torch.nan
    return engine


def describe(results):
    return [each.reward if isinstance(each, Score) else type(each) for each in results]


def test_a_batch_is_launched_before_the_last_one_is_read_and_loses_no_hit(random_checkpoint):
    def note(name, original):
        return lambda *args: events.append(name) or original(*args)

    engine, plain = (load_engine(random_checkpoint, **SETTINGS) for _ in range(2))
    chats = group(4, prompt=100, response=70)
    events = []
    engine.forward.compute_rewards = note("launch", engine.forward.compute_rewards)
    with overlapped(), patch.object(Download, "read", note("read", Download.read)):
        actual = rewards(engine, chats)

    assert events == ["launch", *["launch", "read"] * 3, "read"]
    assert actual == rewards(plain, chats)
    assert engine.prompt_stats.computed_tokens == 100 + 4 * 70


@pytest.mark.thorough
@for_mixes(15, rng=st.randoms(use_true_random=True), max_bytes=st.sampled_from([20_000, 2**24]))
def test_interleaved_calls_with_nans_give_the_results_of_single_chats(
    poisoned, mix, rng, max_bytes
):
    spoiled = [Encoding(np.append(chat.input_ids, np.int32(BAD_ID))) for chat in rng.sample(mix, 2)]
    calls = [rng.choices(mix + spoiled, k=rng.randint(1, 6)) for _ in range(5)]
    expected = [
        [poisoned.prefix_cache.forget() or describe(poisoned.score([chat]))[0] for chat in call]
        for call in calls
    ]
    poisoned.prefix_cache.resize(max_bytes)

    with overlapped():
        pending = [poisoned.start_scoring(call) for call in calls]
        actual = {i: describe(pending[i].finish()) for i in rng.sample(range(5), 5)}

    assert [actual[i] for i in range(5)] == expected
    poisoned.prefix_cache.forget()
    assert poisoned.prompt_stats.bytes == 0


def test_a_batch_that_read_keys_of_a_nan_runs_again_and_older_keys_stay(poisoned):
    [old] = group(1, seed=3)
    bad, good = group(2)
    bad.input_ids[61] = BAD_ID
    expected = rewards(poisoned, [good])
    poisoned.prefix_cache.forget()
    rewards(poisoned, [old])

    with overlapped():
        first = poisoned.start_scoring([bad])
        second = poisoned.start_scoring([good])
        assert describe(second.finish()) == expected
        assert describe(first.finish()) == [NotFinite]

    assert poisoned.prefix_cache.match(old.input_ids) == old.n_tokens
    assert poisoned.prefix_cache.match(bad.input_ids) == 60


def test_a_batch_that_fails_on_the_device_fails_only_its_own_call(random_checkpoint):
    def fail_once(self, original=Download.read):
        if not failures:
            return original(self)
        raise failures.pop()

    engine = load_engine(random_checkpoint, **SETTINGS)
    failing, later = group(2)
    expected = rewards(engine, [later])
    engine.prefix_cache.forget()
    failures = [RuntimeError("an illegal instruction")]

    with overlapped(), patch.object(Download, "read", fail_once):
        first = engine.start_scoring([failing])
        with torch.inference_mode():
            engine.prefix_cache.allocate(fill=1.0)  # The failed batch has written wrong keys.
        assert rewards(engine, [later]) == expected
        with pytest.raises(RuntimeError, match="illegal"):
            first.finish()

    assert engine.prefix_cache.match(failing.input_ids) == 60


def test_a_cpu_finishes_each_batch_at_once(load):
    assert load(**SETTINGS).start_scoring(unrelated(100, 100)).wait is None
