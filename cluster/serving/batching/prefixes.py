"""Prefix keys: hashes of token blocks, from which the batcher estimates shared prefixes.

The engine finds shared prefixes token by token. The batcher compares only whole blocks of tokens,
which takes far less CPU time. It may therefore overestimate a sequence's unshared tokens, by less
than two blocks. The hashes are valid in one process only, and a collision changes a batch's size
but never a reward.
"""

from __future__ import annotations

from collections.abc import Iterable

from cluster.types import Encoding

PrefixKey = int
BLOCK_TOKENS = 64
LONG_PROMPT_FRACTION = 1 / 16
"""A prompt is long from this fraction of the token budget on."""


def has_long_prompt(encoding: Encoding, token_budget: int) -> bool:
    """Return whether the prompt is worth keeping its responses on one replica."""
    shortest = max(BLOCK_TOKENS, LONG_PROMPT_FRACTION * token_budget)
    return shortest <= encoding.prompt_len < encoding.n_tokens


def find_shareable_blocks(encoding: Encoding) -> dict[PrefixKey, int]:
    """Split a sequence into token blocks, and return each block's length by its hash.

    A hash also covers the preceding tokens, so equal hashes mean a shared prefix. Blocks end at
    multiples of `BLOCK_TOKENS` and at the end of the prompt, so that responses share their whole
    prompt. The tokens after the last block belong to the sequence alone.
    """
    ids = encoding.input_ids.tobytes()
    width = encoding.input_ids.itemsize
    prompt_len = encoding.prompt_len % encoding.n_tokens
    blocks: dict[PrefixKey, int] = {}
    key = hash(encoding.adapter)
    for start in range(0, encoding.n_tokens, BLOCK_TOKENS):
        end = start + BLOCK_TOKENS
        in_prompt = 0
        if start < prompt_len < end:
            in_prompt = prompt_len - start
            blocks[hash((key, ids[start * width : prompt_len * width]))] = in_prompt
        if end < encoding.n_tokens:
            key = hash((key, ids[start * width : end * width]))
            blocks[hash((key, in_prompt))] = BLOCK_TOKENS - in_prompt
    return blocks


def count_unique_tokens(encodings: Iterable[Encoding]) -> int:
    """Estimate the tokens in one batch of `encodings`, counting shared prefixes once."""
    shared: dict[PrefixKey, int] = {}
    n_own = 0
    for encoding in encodings:
        blocks = find_shareable_blocks(encoding)
        shared |= blocks
        n_own += encoding.n_tokens - sum(blocks.values())
    return n_own + sum(shared.values())


def compute_anchors(encoding: Encoding) -> dict[PrefixKey, int]:
    """Hash a few prefixes (anchors) of a sequence, for finding sequences that start the same way.

    The anchors are the prompt and the first 1, 2, 4, ... blocks of `BLOCK_TOKENS` tokens. Two
    sequences that share at least one block therefore have a common anchor that covers half of what
    they share, or more.

    Returns:
        The length of each anchor by its hash, longest first.
    """
    n_blocks = (encoding.n_tokens - 1) // BLOCK_TOKENS
    lengths = {BLOCK_TOKENS << power for power in range(n_blocks.bit_length())}
    lengths.add(encoding.prompt_len % encoding.n_tokens)
    return {
        hash((encoding.adapter, encoding.input_ids[:length].tobytes())): length
        for length in sorted(lengths - {0}, reverse=True)
    }
