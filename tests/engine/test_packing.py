"""Reading a sequence's segments from the root down gives back exactly its ids."""

from unittest.mock import Mock

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.scoring import mixes, with_cached_keys

from cluster import Encoding
from cluster.engine.batch.packing import group_by_token_budget, pack
from cluster.engine.kernels.attention.chains import list_context_ranges

NUMERICS = ["reference", "invariant", "fast"]
every_numerics = pytest.mark.parametrize("numerics", NUMERICS)


def encodings(*chats, split=0):
    return [Encoding(np.array(ids, np.int32), split) for ids in chats]


@every_numerics
@given(mix=mixes(max_id=3), min_shared=st.sampled_from([1, 4, 16]), use_cache=st.integers(0, 3))
def test_every_sequence_reads_back_with_positions_from_zero(numerics, mix, min_shared, use_cache):
    """Random prefixes count as cached, so their ids are not among the computed tokens."""
    rng = np.random.default_rng(use_cache)
    cached = [int(rng.integers(e.n_tokens)) if use_cache else 0 for e in mix]
    batch = pack(mix, numerics, min_shared, cached)
    ids, positions = with_cached_keys(batch, mix)
    assert batch.n_cached <= sum(cached)
    for encoding, last in zip(mix, batch.last_token_N + batch.n_cached, strict=True):
        leaf = next(segment for segment in batch.segments if segment.end == last + 1)
        path = [i for run in list_context_ranges(batch.segments, leaf) for i in range(*run)]
        assert ids[path].tolist() == encoding.input_ids.tolist()
        assert positions[path].tolist() == list(range(encoding.n_tokens))


@every_numerics
@given(mix=mixes(max_id=3), budget=st.integers(1, 300))
def test_a_plan_covers_each_index_once_and_keeps_to_the_budget(numerics, mix, budget):
    groups = list(group_by_token_budget(mix, numerics, budget, 4))
    assert sorted(i for group in groups for i in group) == list(range(len(mix)))
    for group in groups:
        longest = max(mix[i].n_tokens for i in group)
        over = longest if longest > budget else 0
        assert pack([mix[i] for i in group], numerics, 4).n_unique_tokens <= budget + over


RESPONSES = encodings(*([*range(60), *range(70 + i, 80 + i)] for i in range(6)), split=60)


@pytest.mark.parametrize(
    ("chats", "budget", "cached", "sizes"),
    [
        (RESPONSES, 80, 0, [2, 2, 2]),
        (RESPONSES, 80, 60, [6]),
        (RESPONSES, 50, 0, [5, 1]),  # A prompt beyond the budget counts once.
        (encodings(range(300), range(1, 21)), 100, 0, [1, 1]),
    ],
)
def test_a_plan_counts_a_shared_or_cached_prefix_once(chats, budget, cached, sizes):
    assert [
        len(group)
        for group in group_by_token_budget(chats, "invariant", budget, 1, lambda _: cached)
    ] == sizes


def test_a_plan_uses_the_prefixes_that_earlier_batches_cached():
    cached = Mock(return_value=0)
    groups = group_by_token_budget(RESPONSES, "invariant", 80, 1, cached)
    assert len(next(groups)) == 2
    cached.return_value = 60
    assert [len(group) for group in groups] == [4]


A = [1] * 20
B = [2] * 20
C = [3] * 20
GROUP = encodings(*([*range(100), 200 + i] for i in range(8)), split=100)
SHORT = encodings(*([1, 2, 3, i] for i in range(4)))
SPLITS = [Encoding(np.arange(50, dtype=np.int32), split) for split in (20, 30, 0)]


@pytest.mark.parametrize(
    ("numerics", "min_shared", "chats", "n_unique"),
    [
        ("reference", 16, GROUP, 8 * 101),
        ("invariant", 16, GROUP, 100 + 8),
        ("fast", 16, GROUP, 100 + 8),
        ("fast", 16, encodings(A + B + C, A + B + B, A + C + C), 20 + 3 * 20 + 40),
        ("fast", 4, SHORT, 16),
        ("fast", 3, SHORT, 7),
        ("invariant", 16, SPLITS, 50),
        ("invariant", 16, encodings(A, A + B, A + B + C, A + C), 80),
        *((numerics, 16, SPLITS[:1] * 5, 50) for numerics in NUMERICS),
    ],
)
def test_shared_tokens_are_computed_once(numerics, min_shared, chats, n_unique):
    assert pack(chats, numerics, min_shared).n_unique_tokens == n_unique
