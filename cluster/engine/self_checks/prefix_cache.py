"""Prefix cache self-check: a cache hit must give the same reward as a miss.

A model may share keys between layers, or have layers that bypass the packed attention. A response
may then need more than its prompt's cached keys and values. So one response is scored with its
prompt computed, and again with its prompt cached. If the two differ, the cache is disabled.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from cluster.engine.prefix_cache import PrefixCache
from cluster.errors import RewardError
from cluster.types import Encoding, Score

PROMPT_TOKENS = 64
LONGEST_WINDOW = 1024
"""The self-check lengthens its prompt by the model's sliding attention window, but by at most this
many tokens."""
RESPONSE_TOKENS = 8
TOLERANCE = 2.0**-4
"""With `numerics: fast`, how far a reward from a cache hit may be from that of a miss, relative to
max(1, |reward|). It is 16 times the relative rounding error of bfloat16."""

ScoreFn = Callable[[Sequence[Encoding]], Sequence[Score | RewardError]]


def hit_matches_miss(
    score: ScoreFn, cache: PrefixCache, config: Any, max_tokens: int, exact: bool
) -> bool:
    """Return whether a cache hit gives the reward of a miss, and leave `cache` empty.

    Args:
        config: The model's Transformers config.
        exact: Whether the rewards must be bitwise equal.
    """
    first, second = _build_responses(config, max_tokens)
    cache.clear()
    computed = _score_one(score, second)
    cache.clear()
    _score_one(score, first)
    before = cache.stats.hits
    cached = _score_one(score, second)
    hit = cache.stats.hits == before + 1
    cache.clear()
    if not hit or computed is None or cached is None:
        return False
    return (
        cached == computed
        if exact
        else abs(cached - computed) <= TOLERANCE * max(1.0, abs(computed))
    )


def _build_responses(config: Any, max_tokens: int) -> tuple[Encoding, Encoding]:
    """Return two random conversations that share a prompt.

    Where length limits allow, the prompt is longer than the model's sliding attention window.
    """
    text = config.get_text_config()
    window = getattr(text, "sliding_window", None) or 0
    length = PROMPT_TOKENS + min(int(window), LONGEST_WINDOW)
    length = max(1, min(length, max_tokens - RESPONSE_TOKENS))
    rng = np.random.default_rng(0)
    prompt = rng.integers(0, text.vocab_size, length, dtype=np.int32)
    responses = rng.integers(0, text.vocab_size, (2, RESPONSE_TOKENS), dtype=np.int32)
    first, second = (Encoding(np.concatenate([prompt, row]), length) for row in responses)
    return first, second


def _score_one(score: ScoreFn, encoding: Encoding) -> float | None:
    result = score([encoding])[0]
    return result.reward if isinstance(result, Score) else None
