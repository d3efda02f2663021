"""The prefixes of a chat, cut from the whole chat if its template keeps earlier turns.

A round is the messages after one assistant turn, up to and including the next. Each round is
rendered directly after the chat's first prefix, which takes time in proportion to the chat's
length. If the texts of the rounds add up to the text of the whole chat, then the template writes a
round in the same way whether or not others precede or follow it, and a prefix is a slice.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from cluster.encoding.markers import Markers, PiecewiseTokenizer
from cluster.errors import InvalidInput
from cluster.types import ChatWithTools, TokenIds

Render = Callable[[ChatWithTools, bool], str | InvalidInput]
"""Returns the text of a chat, with or without the generation prompt, or the template's error."""


class Splice(NamedTuple):
    """A text that consists of the first `cut` characters of the whole chat and then `rest`."""

    cut: int
    rest: str


def splice_prefixes(
    render: Render, chat: ChatWithTools, text: str, ends: Sequence[int], with_prompts: bool
) -> list[Splice] | None:
    """Return the text of each prefix, or None if the template does not keep earlier turns.

    Args:
        render: The chat template.
        chat: The whole chat.
        text: Its rendered text.
        ends: The number of messages in each prefix.
        with_prompts: Whether each prefix is followed by the text of its prompt.
    """
    opening = list(chat.messages[: ends[0]])
    first = render(replace(chat, messages=opening), False)
    if isinstance(first, InvalidInput):
        return None
    # Some templates end a chat with text that they do not write between turns, such as an EOS.
    start = find_common_text_prefix(first, text)
    closing = first[len(start) :]
    splices = []
    cut = 0
    for begin, end in pairwise([ends[0], *ends, len(chat.messages)]):
        window = replace(chat, messages=[*opening, *chat.messages[begin:end]])
        written = render(window, False)
        if not (isinstance(written, str) and written.startswith(start)):
            return None
        added = written[len(start) : len(written) - len(closing)]
        previous = cut or len(start)
        if written != start + added + closing or not text.startswith(added, previous):
            return None
        cut = previous + len(added)
        splices.append(Splice(cut, closing))
        if with_prompts:
            prompt = render(replace(window, messages=window.messages[:-1]), True)
            if isinstance(prompt, InvalidInput) or (added and not prompt.startswith(start)):
                return None
            splices.append(Splice(previous, prompt[len(start) :]) if added else Splice(0, prompt))
    return splices[: -2 if with_prompts else -1] if text[cut:] == closing else None


def tokenize_splices(
    tokenizer: PiecewiseTokenizer,
    markers: Markers,
    text: str,
    ids: TokenIds,
    splices: Sequence[Splice],
) -> list[TokenIds] | None:
    """Return the ids of each splice, or None if one cannot be tokenized.

    The whole chat's `ids` are reused up to the last special token that the splice shares with its
    `text`, because no token spans a special token.
    """
    spans = markers.find_spans(text)
    positions = np.flatnonzero(np.isin(ids, list(markers.ids.values())))
    if len(positions) != len(spans):
        return None
    span_ends = [end for _, end in spans]
    starts = [(0, 0), *zip([start for start, _ in spans], positions.tolist(), strict=True)]
    resumed = [starts[bisect_right(span_ends, splice.cut)] for splice in splices]
    tails = tokenizer.encode(
        [text[char : s.cut] + s.rest for (char, _), s in zip(resumed, splices, strict=True)]
    )
    results = []
    for (_, n_ids), tail in zip(resumed, tails, strict=True):
        if isinstance(tail, InvalidInput):
            return None
        results.append(np.concatenate([ids[:n_ids], tail]))
    return results


def find_common_text_prefix(a: str, b: str) -> str:
    """Return the longest common prefix."""
    low, high = 0, min(len(a), len(b))
    while low < high:
        middle = (low + high + 1) // 2
        low, high = (middle, high) if b.startswith(a[low:middle], low) else (low, middle - 1)
    return a[:low]
