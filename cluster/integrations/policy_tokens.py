"""Decodes a policy's token ids with their special tokens, and reads them with its template."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any

import numpy as np

from cluster.data.converter import Converter
from cluster.errors import ConfigError
from cluster.integrations.policy_text import POLICY_VARIABLE, find_converter, find_policy


class PolicyTokens:
    """A policy's tokenizer, and the converter for its text.

    Args:
        tokenizer: The trainer's tokenizer, which is not modified.
        template: The chat template that the trainer uses instead of the tokenizer's, if any.
        stop_ids: The ids that end generation, besides the tokenizer's EOS.
        eos_ids: The same without a mere padding id, if `stop_ids` may have one.
    """

    def __init__(
        self,
        tokenizer: Any,
        template: Any = None,
        stop_ids: Iterable[int] = (),
        eos_ids: Iterable[int] | None = None,
    ) -> None:
        from cluster.encoding.policy import build_policy_parser

        if template:
            tokenizer = copy.copy(tokenizer)
            tokenizer.chat_template = template
        self.tokenizer = tokenizer
        stop_ids = list(stop_ids)
        self.stop_ids = {*stop_ids, tokenizer.eos_token_id}
        self.converter = Converter(build_policy_parser(tokenizer, stop_ids, eos_ids))

    def decode(self, ids: Sequence[int]) -> str:
        return decode_ids(self.tokenizer, ids)

    def strip_stops(self, written: str) -> str:
        """Remove the stop and padding tokens at the end of a decoded turn."""
        assert self.converter.policy is not None
        return self.converter.policy.generation.strip_stops(written)


@lru_cache(maxsize=4)
def load_policy_tokens(name: str) -> PolicyTokens:
    """Load the tokenizer of a policy's Hub name or folder. Raises ConfigError."""
    from cluster.encoding.policy import find_eos_ids, find_stop_ids, load_policy_tokenizer

    find_converter(name)  # This loads the tokenizer under a lock.
    tokenizer = load_policy_tokenizer(name)
    model = tokenizer.name_or_path
    return PolicyTokens(tokenizer, stop_ids=find_stop_ids(model), eos_ids=find_eos_ids(model))


def find_policy_tokens(name: str | None, has_ids: bool) -> PolicyTokens | None:
    """Return the tokenizer of the policy `name`, or of `REWARD_CLUSTER_POLICY` if that is None.

    The name "" asks for the trainer's text, and gives None.

    Raises:
        ConfigError: The trainer has passed token ids, and no policy is named.
    """
    name = find_policy(name)
    if name is None and has_ids:
        raise ConfigError(
            "the trainer passes token ids without their tokenizer, and its text may lack the tags "
            f"of the reasoning; set {POLICY_VARIABLE} to the policy's Hub name or folder"
        )
    return load_policy_tokens(name) if name else None


def decode_ids(tokenizer: Any, ids: Sequence[int]) -> str:
    """Return the text of `ids` as the policy wrote it."""
    array = np.asarray(ids, np.int64)  # Transformers would check each element of a list.
    return str(tokenizer.decode(array, clean_up_tokenization_spaces=False))


def restore_special_tokens(tokenizer: Any, ids: Sequence[int], text: str) -> str | None:
    """Return `text` with its special tokens, or None if it was edited or parsed after decoding."""
    array = np.asarray(ids, np.int64)
    written = decode_ids(tokenizer, ids)
    if text.strip() == written.strip():
        return written
    plain = tokenizer.decode(array, skip_special_tokens=True)
    return written if text.strip() == plain.strip() else None
