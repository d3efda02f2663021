"""The fingerprint of an encoder: a hash that reveals whether two processes tokenize alike."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from typing import Any

from cluster.errors import RewardError
from cluster.types import Conversation, Encoding, Message

SAMPLE_CHATS: tuple[list[Message], ...] = (
    [
        {"role": "system", "content": "Be terse. "},
        {"role": "user", "content": "  你好 🙂\n\nHow is 12*3?"},
        {"role": "assistant", "content": "36.\n"},
    ],
    [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello!"}],
)
FINGERPRINT_PROBES: tuple[Conversation, ...] = (
    *SAMPLE_CHATS,
    "A text\tthat is templated already: naïve 1234567 <b>",
)
"""Sample conversations that help to detect whether two processes tokenize differently. Their token
ids, or error codes, are part of the hash `ChatEncoder.fingerprint`."""


def hash_encoder(
    tokenizer: Any, settings: dict[str, Any], probes: Sequence[Encoding | RewardError]
) -> str:
    """Return a hash of 32 hex digits that identifies how an encoder tokenizes.

    An encoder may run on another machine with another copy of the files, so the hash covers
    content, not names or paths.

    Args:
        tokenizer: The tokenizer and its chat template.
        settings: Everything else that determines the ids, such as BOS ids and limits.
        probes: The results for `FINGERPRINT_PROBES`, which reveal library version differences.
    """
    digest = hashlib.blake2b(digest_size=16)
    for part in (
        type(tokenizer).__name__,
        _serialize_rules(tokenizer),
        str(tokenizer.chat_template),
        json.dumps(tokenizer.special_tokens_map, sort_keys=True, default=str),
        json.dumps(settings, sort_keys=True),
        *(serialize_result(probe) for probe in probes),
    ):
        digest.update(part.encode(errors="surrogatepass") + b"\0")
    return digest.hexdigest()


def _serialize_rules(tokenizer: Any) -> str:
    """Serialize the tokenizer's vocabulary, merges and normalization, for hashing.

    Its padding and truncation settings are left out.
    """
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if backend is None:
        return json.dumps(sorted(tokenizer.get_vocab().items()))
    core = type(backend).from_str(backend.to_str())
    core.no_padding()
    core.no_truncation()
    rules: str = core.to_str()
    return rules


def serialize_result(probe: Encoding | RewardError) -> str:
    """Serialize an encoding, or an error's code, for hashing and comparison."""
    if isinstance(probe, RewardError):
        return probe.code
    return f"{probe.input_ids.tolist()} {probe.prompt_len} {probe.truncated}"
