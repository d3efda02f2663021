"""Benchmark workloads: seeded random token ids in the shape of RL rollouts."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

import numpy as np

from cluster.types import Encoding

Workload = Literal["grouped", "ungrouped", "streaming", "long-8k", "long-32k"]
"""The name of a workload. `grouped` has several responses per prompt, and `ungrouped` has one.
`streaming` is `grouped` with one call per response, as when rollouts finish one by one. `long-8k`
and `long-32k` are responses to one prompt of 8,192 or 32,768 tokens."""
DEFAULT: tuple[Workload, ...] = ("grouped", "ungrouped", "streaming")
LONG: dict[str, int] = {"long-8k": 8192, "long-32k": 32_768}
"""The prompt length in tokens of each long-prompt workload, by workload name."""


def make(workload: Workload, vocab_size: int) -> list[Encoding]:
    """Generate the random token sequences of the benchmark workload named `workload`."""
    if workload == "ungrouped":
        return ungrouped(vocab_size)
    if workload in LONG:
        return long(vocab_size, LONG[workload])
    return grouped(vocab_size)


def long(vocab_size: int, prompt_tokens: int, n_responses: int = 8) -> list[Encoding]:
    """Return `n_responses` responses to one prompt of `prompt_tokens` tokens."""
    rng = np.random.default_rng(2)
    prompt = rng.integers(0, vocab_size - 1, prompt_tokens, dtype=np.int32)
    return [_add_response(prompt, rng, vocab_size) for _ in range(n_responses)]


def grouped(
    vocab_size: int,
    n_prompts: int = 16,
    n_responses: int = 8,
    seed: int = 0,
    header: Sequence[int] = (),
) -> list[Encoding]:
    """Return `n_responses` for each of `n_prompts` prompts of 100 to 600 tokens, shuffled.

    Args:
        header: Token ids that end every prompt, such as the chat template's assistant header.
    """
    rng = np.random.default_rng(seed)
    encodings = []
    for _ in range(n_prompts):
        prompt = rng.integers(0, vocab_size - 1, rng.integers(100, 601), dtype=np.int32)
        if header:
            prompt[-len(header) :] = header
        encodings += [_add_response(prompt, rng, vocab_size) for _ in range(n_responses)]
    rng.shuffle(encodings)
    return encodings


def ungrouped(vocab_size: int, n: int = 128) -> list[Encoding]:
    """Return `n` sequences that each have their own prompt, with lengths drawn as in `grouped`."""
    rng = np.random.default_rng(1)
    return [
        _add_response(
            rng.integers(0, vocab_size - 1, rng.integers(100, 601), dtype=np.int32), rng, vocab_size
        )
        for _ in range(n)
    ]


def _add_response(prompt: np.ndarray, rng: np.random.Generator, vocab_size: int) -> Encoding:
    """Append a random response of lognormal length (median 150 tokens, from 10 to 800)."""
    length = int(np.clip(rng.lognormal(np.log(150), 0.6), 10, 800))
    response = rng.integers(0, vocab_size - 1, length, dtype=np.int32)
    return Encoding(np.concatenate([prompt, response]), prompt_len=len(prompt), n_bos=0)


def uniform(vocab_size: int, n: int, length: int, seed: int) -> list[Encoding]:
    """Return `n` unrelated sequences of `length` random tokens."""
    ids = np.random.default_rng(seed).integers(0, vocab_size - 1, (n, length), dtype=np.int32)
    return [Encoding(row) for row in ids]


def n_tokens(encodings: Sequence[Encoding]) -> int:
    """Return the total length of `encodings`, counting a shared prompt once per response."""
    return sum(e.n_tokens for e in encodings)
