"""Random token sequences, and helpers that score them with an engine."""

from contextlib import contextmanager
from unittest.mock import patch

import numpy as np
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from cluster import Encoding, EngineConfig, Score
from cluster.engine.engine import Engine

PAD_ID = 5
"""The built-in tokenizer's pad id. `mixes` omits it, since Transformers pools before padding."""
BF16_BOUND = 2.0**-4
"""The tolerance for the random checkpoint, whose rewards have a standard deviation of 0.7. It is
about twice the largest change (0.033) that packing caused in 250 mixes of 1,278 sequences."""


def load_engine(model, **options):
    return Engine.load(EngineConfig(model=str(model), **options))


def change_plan(engine, **changes):
    """Make `engine` run another plan, without any self-check."""
    engine.forward = engine.forward.vary(**changes)


def rewards(engine, encodings):
    results = engine.score(encodings)
    assert all(isinstance(result, Score) for result in results), results
    return [result.reward for result in results]


def alone(engine, encodings):
    return [rewards(engine, [encoding])[0] for encoding in encodings]


@contextmanager
def forwards(engine):
    """Record the batches that `engine` computes within the block."""
    seen = []
    original = engine.forward.compute_rewards

    def watched(batch, cache=None):
        seen.append(batch)
        return original(batch, cache)

    with patch.object(engine.forward, "compute_rewards", watched):
        yield seen


def with_cached_keys(batch, encodings):
    """Return the ids and positions of all keys of a batch, including the cached ones."""
    cached = [np.arange(s.depth, s.depth + s.end - s.start) for s in batch.cached]
    ids = [encodings[s.sequence].input_ids[at] for s, at in zip(batch.cached, cached, strict=True)]
    return np.concatenate([*ids, batch.input_ids_T]), np.concatenate(
        [*cached, batch.position_ids_T]
    )


def unrelated(*lengths):
    """Return chats of the given lengths that share no prompt."""
    rng = np.random.default_rng(0)
    return [Encoding(rng.integers(0, 250, n, dtype=np.int32)) for n in lengths]


def group(n, prompt=60, response=10, seed=0):
    """Return `n` responses to one prompt."""
    ids = np.random.default_rng(seed).integers(0, 250, (n, prompt + response), dtype=np.int32)
    ids[:, :prompt] = ids[0, :prompt]
    return [Encoding(row, prompt) for row in ids]


@st.composite
def mixes(draw, max_id=300):
    """Draw a shuffled list of groups with shared prompts, duplicates and prefixes of each other."""
    rng = np.random.default_rng(draw(st.integers(0, 2**32 - 1)))
    n_prompts = draw(st.integers(1, 3))
    longest = draw(st.sampled_from([3, 20, 90]))
    ids = np.setdiff1d(np.arange(max_id, dtype=np.int32), [PAD_ID])
    mix = []
    for _ in range(n_prompts):
        lengths = rng.integers(1, longest + 1, size=rng.integers(2, 6))
        prompt, *responses = (rng.choice(ids, n) for n in lengths)
        for response in responses:
            split = len(prompt) if rng.random() < 0.8 else 0
            mix.append(Encoding(np.concatenate([prompt, response]), split))
        mix.append(Encoding(prompt))
    mix.append(mix[rng.integers(len(mix))])
    return [mix[i] for i in rng.permutation(len(mix))]


def for_mixes(n, **others):
    """Run a test on `n` values of `mix`, and of the other strategies."""
    few = settings(max_examples=n, suppress_health_check=list(HealthCheck))
    return lambda test: few(given(mix=mixes(), **others)(test))
