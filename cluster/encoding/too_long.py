"""Rejection of conversations that exceed `max_tokens`, before and after they are tokenized."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from cluster.data.sample import Checked
from cluster.errors import TooLong
from cluster.types import ChatWithTools

MAX_CHARS_PER_TOKEN = 32
"""A conversation with more than `MAX_CHARS_PER_TOKEN * max_tokens` characters is rejected without
being tokenized, unless truncation is on. Tokenizing takes about 140 bytes of memory per character.
English has 4 to 5 characters per token, and only runs of spaces or of one character exceed this
limit."""


def build_too_long_error(n_tokens: int, max_tokens: int) -> TooLong:
    return TooLong(
        f"{n_tokens} tokens are more than {max_tokens}; shorten the conversation or set truncate "
        "to left, which keeps its end"
    )


def reject_oversized_text(conversation: Checked, max_tokens: int) -> None:
    """Raise TooLong if the text has over `MAX_CHARS_PER_TOKEN * max_tokens` characters."""
    if isinstance(conversation, np.ndarray):
        return
    if isinstance(conversation, list):
        n_chars = 0
        for message in conversation:
            if len(message) == 2:  # Only a role and its content.
                n_chars += len(message["content"])
            else:
                n_chars += _count_characters(message)
    else:
        n_chars = _count_characters(conversation)
    limit = MAX_CHARS_PER_TOKEN * max_tokens
    if n_chars > limit:
        raise TooLong(
            f"the conversation has {n_chars} characters, over the limit of {limit} "
            f"characters ({MAX_CHARS_PER_TOKEN} times max_tokens, which is {max_tokens}); shorten "
            "it, or set `engine.truncate: left` (--truncate left) to score only its end"
        )


def _count_characters(value: Any) -> int:
    """Count the characters of all text in a conversation, and one for each item of a list."""
    if isinstance(value, str):
        return len(value)
    if isinstance(value, ChatWithTools):
        return sum(map(_count_characters, (*value.messages, value.tools, value.template_kwargs)))
    if isinstance(value, Mapping):
        return sum(map(_count_characters, value.values()))
    return sum(map(_count_characters, value), len(value)) if isinstance(value, list | tuple) else 0
