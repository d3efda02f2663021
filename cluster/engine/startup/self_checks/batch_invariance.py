"""Batch invariance self-check: a conversation's hidden states must not depend on its batch.

`engine.invariance` checks one matmul at a time. This check runs a few conversations of random ids
through whole layers with the current thread count, first alone and then in one batch. It compares
hidden states bitwise, because a bfloat16 head could round a difference away. A difference in an
earlier token may not reach the last one either, so each token's queries and attention outputs are
compared too. A large model is checked on its first layers.

Shape legend: T tokens, N conversations, H query heads, D hidden or head size.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor

from cluster.engine.batch.packing import NO_SHARING, Batch, pack
from cluster.engine.batch.padding import pad_rows
from cluster.engine.device.out_of_memory import NO_MEMORY_TO_CHECK, run_if_it_fits
from cluster.engine.forward.packed import PackedForward
from cluster.engine.kernels.attention import (
    GPU_KERNELS,
    AttentionFn,
    LayerAttention,
)
from cluster.engine.startup.self_checks.reduced_model import limit_layers
from cluster.engine.startup.self_checks.trials import MIN_SHARED_TOKENS, are_equal
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.types import Encoding

SHARED_PROMPT_TOKENS = 70
LENGTHS = (75, 110, 3, 130, 250)
"""The token counts of the self-check's random conversations. The first two share a prompt. One
batch of all five is padded to a larger size than any of them alone, so different sizes are
compared."""
LONG_PROMPT_TOKENS = 4096
"""On a GPU, two more conversations share a prompt of about this length."""
CROWD_CHATS, CROWD_TOKENS = 256, 4
"""The size of a batch of many short conversations, which a GPU runs without padding. FlashAttention
selects kernels by the number of sequences and by the longest one."""


def check_batch_invariance(forward: PackedForward, max_tokens: int) -> str | None:
    """Return a reason unless conversations have the same hidden states alone and in one batch."""
    is_invariant = run_if_it_fits(_is_batch_invariant, forward, max_tokens)
    if is_invariant is None:
        return NO_MEMORY_TO_CHECK
    return None if is_invariant else "a conversation's hidden states depend on its batch"


@torch.inference_mode()
def _is_batch_invariant(forward: PackedForward, max_tokens: int) -> bool:
    model = forward.model
    chats = _build_chats(model, max_tokens)
    min_shared = MIN_SHARED_TOKENS if forward.shares_prefixes else NO_SHARING
    short = pack(chats[: len(LENGTHS)], "invariant", min_shared)
    batches = [pack(chats, "invariant", min_shared)]
    batches += [pad_rows(short, (size,)) for size in list_trial_sizes(forward)]
    with limit_layers(model.module):
        if not _match_alone(forward, batches, chats):
            return False
        if forward.plan.attention not in GPU_KERNELS:
            return True
        crowd = _build_crowd(model, max_tokens)
        return _match_alone(forward, [pack(crowd, "invariant", NO_SHARING)], crowd[:2])


def _match_alone(
    forward: PackedForward, batches: Sequence[Batch], chats: Sequence[Encoding]
) -> bool:
    """Return whether `chats`, with which each batch begins, have the same states there as alone."""
    alone = [_trace(forward, pack([chat], "invariant"), [chat])[0] for chat in chats]
    return all(
        all(map(are_equal, _trace(forward, batch, chats[: len(batch)]), alone)) for batch in batches
    )


def _trace(forward: PackedForward, batch: Batch, chats: Sequence[Encoding]) -> list[list[Tensor]]:
    """Run `batch`, and return each chat's last hidden state and its tokens' checksums."""
    checksums: list[Tensor] = []

    def record(attend: AttentionFn) -> AttentionFn:
        def run(query_HTD: Tensor, key: Tensor, value: Tensor, layer: LayerAttention) -> Tensor:
            out_THD = attend(query_HTD, key, value, layer)
            checksums.extend(map(_sum_bits, (query_HTD.transpose(0, 1), out_THD)))
            return out_THD

        return run

    hidden_ND = forward.compute_pooled(batch, watch=record)[: len(chats)].cpu()
    by_token = torch.stack(checksums, 1).cpu()
    return [
        [hidden_ND[i], by_token[batch.find_rows(i, np.arange(chat.n_tokens))]]
        for i, chat in enumerate(chats)
    ]


def _sum_bits(states_THD: Tensor) -> Tensor:
    """Return a checksum [T] of each token's values. An integer sum is exact in any order."""
    integers = torch.int32 if states_THD.dtype is torch.float32 else torch.int16
    return (states_THD + 0.0).view(integers).sum((1, 2), dtype=torch.int32)  # -0.0 becomes 0.0.


def list_trial_sizes(forward: PackedForward) -> tuple[int, ...]:
    """Return extra batch sizes, in padded tokens, at which to test batch invariance on a GPU.

    A GPU reduction may round differently at another token count. The result therefore has every
    power of two, from 1,024 up, that the model pads batches to. On a CPU it is empty, because
    `select_vector_aligned` has already removed the sizes that change elementwise results.
    """
    if forward.model.device.type == "cpu":
        return ()
    sizes = forward.plan.row_sizes
    return tuple(size for size in sizes if size >= 1024 and not size & (size - 1))


def _build_crowd(model: LoadedModel, max_tokens: int) -> list[Encoding]:
    rng = np.random.default_rng(0)
    vocab_size = model.module.config.get_text_config().vocab_size
    shape = CROWD_CHATS, min(CROWD_TOKENS, max_tokens)
    return [Encoding(ids) for ids in rng.integers(0, vocab_size, shape, dtype=np.int32)]


def _build_chats(model: LoadedModel, max_tokens: int) -> list[Encoding]:
    """Return conversations of random token ids for the self-check."""
    rng = np.random.default_rng(0)
    vocab_size = model.module.config.get_text_config().vocab_size
    deep = (LONG_PROMPT_TOKENS + 90, LONG_PROMPT_TOKENS + 200)
    deep_lengths = deep if model.device.type == "cuda" and max_tokens > LONG_PROMPT_TOKENS else ()
    chats = [rng.integers(0, vocab_size, n, dtype=np.int32) for n in (*LENGTHS, *deep_lengths)]
    shared = min(SHARED_PROMPT_TOKENS, max_tokens - 1)
    chats[0][:shared] = chats[1][:shared]
    if deep_lengths:
        chats[-2][: LONG_PROMPT_TOKENS + 30] = chats[-1][: LONG_PROMPT_TOKENS + 30]
    return [Encoding(ids[:max_tokens]) for ids in chats]
