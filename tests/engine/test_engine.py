"""Every chat is answered once, in order, and never with a number the model did not give."""

import re
import sys
from pathlib import Path
from runpy import run_path

import numpy as np
import pytest
import torch
from support.scoring import alone, rewards

from cluster.config import EngineConfig
from cluster.engine.engine import FORWARDS_A_STEP, Engine, OfflineScorer
from cluster.errors import ConfigError, InvalidInput, NotFinite, ScoringFailed
from cluster.types import Encoding, Score

EXAMPLE = Path(__file__).resolve().parents[2] / "ops" / "examples" / "offline_scoring.py"


@pytest.fixture
def engine(load):
    return load(numerics="fast")


def noise(*lengths):
    """Sequences that share no prefix."""
    ids = (np.random.default_rng(n).integers(0, 250, n, dtype=np.int32) for n in lengths)
    return [Encoding(one) for one in ids]


def test_a_score_says_what_was_scored_and_by_what(engine):
    encoding = engine.encoder.encode([{"role": "user", "content": "Hi"}])
    (score,) = engine.score([encoding])
    assert (score.n_tokens, score.n_bos, score.truncated) == (encoding.n_tokens, 1, False)
    assert (score.numerics, score.queue_s) == ("fast", 0.0)
    assert score.forward_s > 0
    assert score.revision == engine.info.revision != "unknown"
    assert engine.score([]) == []


@pytest.mark.parametrize(
    "full", [torch.OutOfMemoryError(), RuntimeError("CUDA error: CUBLAS_STATUS_ALLOC_FAILED")]
)
def test_out_of_memory_splits_the_batch_and_goes_on(engine, monkeypatch, full):
    chats = noise(40, 5, 100, 30, 10)
    whole, original = rewards(engine, chats), engine.rewards

    def small_memory(batch, *rest):
        if batch.n_unique_tokens > 60:
            raise full
        return original(batch, *rest)

    monkeypatch.setattr(engine, "rewards", small_memory)
    results = engine.score(chats)
    error = results.pop(2)
    assert isinstance(error, ScoringFailed)
    assert (error.item, "out of memory on 100 tokens alone" in error.message) == (2, True)
    found = [result.reward for result in results]
    np.testing.assert_allclose(found, whole[:2] + whole[3:], rtol=0, atol=2**-4)


@pytest.mark.parametrize("bad", [float("nan"), float("inf"), float("-inf")])
def test_a_number_that_is_none_is_an_error_of_its_item(engine, monkeypatch, bad):
    original = engine.rewards
    monkeypatch.setattr(engine, "rewards", lambda *args: [bad, *original(*args)[1:]])
    results = engine.score(noise(10, 20, 30))
    [error] = [result for result in results if isinstance(result, NotFinite)]
    assert error.item == results.index(error)
    assert sum(isinstance(result, Score) for result in results) == 2


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"min_shared_tokens": 0}, "min_shared_tokens: .* greater than or equal to 1"),
        ({"token_budget": 0}, "token_budget: .* greater than or equal to 1"),
        ({"max_tokens": 0}, "max_tokens: .* greater than or equal to 1"),
        ({"attention": "magic"}, "use one of auto, cascade, eager"),
        ({"attention": "varlen", "dtype": "float32"}, "half precision"),
    ],
)
def test_a_setting_that_cannot_work_is_refused_at_load(random_checkpoint, settings, words):
    with pytest.raises(ConfigError, match=words):
        Engine.load(EngineConfig(model=str(random_checkpoint), **settings))


@pytest.fixture
def scorer(load):
    return OfflineScorer(load(device="cpu", token_budget=64))


@pytest.mark.parametrize(
    "one", ["a text", {"prompt": "a"}, ("Hi", "Ho"), ([{"role": "user", "content": "Hi"}], "Ho")]
)
def test_one_chat_in_the_place_of_several_is_refused(scorer, one):
    """Its characters, keys or sides would be scored."""
    with pytest.raises(InvalidInput, match="conversations must be a list"):
        scorer.score(one)


def test_steps_change_no_reward_count_their_tokens_and_leave_an_error_in_its_place(load, scorer):
    counted = []
    scorer.on_tokens = counted.append
    chats = [("Say it.", f"number {n} " * (1 + n % 7)) for n in range(24)]
    *scores, bad = scorer.score([*chats, []])
    expected = alone(load(device="cpu", token_budget=64), scorer.encode(chats))
    assert [score.reward for score in scores] == expected
    assert (type(bad), bad.item) == (InvalidInput, 24)
    assert sum(counted) == sum(score.n_tokens for score in scores)
    assert len(counted) > 1
    assert min(counted[:-1]) >= FORWARDS_A_STEP * 64


def test_the_example_of_offline_scoring_prints_a_reward_a_response(monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["offline_scoring.py"])
    run_path(str(EXAMPLE), run_name="__main__")
    _, *lines = capsys.readouterr().out.splitlines()
    assert len(lines) == 3
    assert all(re.search(r": -?\d+\.\d+$", line) for line in lines)
