"""Tokenization of plain text with `fastokens`, where it gives the same ids as `tokenizers`.

Only byte-level BPE with a known word pattern qualifies, and only after a comparison at load. Text
with an added token, text that normalization would change, and text that `fastokens` rejects are
left to `tokenizers`.
"""

from __future__ import annotations

import asyncio
import ctypes
import json
import logging
import os
import random
import unicodedata
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Any

import numpy as np
from tokenizers import models, normalizers

from cluster.data.text.grammar import compile_alternatives
from cluster.types import TokenIds

log = logging.getLogger(__name__)

WORD_PATTERNS = {
    family: rf"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{{L}}\p{{N}}]?{words}+[\r\n]*"
    r"|\s*[\r\n]+|\s+(?!\S)|\s+"
    for family, words in {
        "Llama 3": r"\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]",
        "Qwen 2": r"\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]",
        "Qwen 3.5": r"[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]",
    }.items()
}
"""The patterns that the differential test covers, besides GPT-2's, which `ByteLevel` includes."""
LONG_S = "\u017f"
"""The only character beyond ASCII that their `(?i:...)` matches, which `fastokens` overlooks."""


class FastBpe:
    """A faster equivalent of a tokenizer of `tokenizers`, for most texts. It is thread-safe."""

    def __init__(self, reference: Any) -> None:
        # Each thread that tokenizes keeps a cache of 16 MiB, and one thread is fast enough.
        os.environ.setdefault("FASTOKENS_BPE_THREADS", "1")
        self._thread = ThreadPoolExecutor(1, "fastokens")
        self._pid = os.getpid()
        from fastokens import Tokenizer

        self._tokenizer = Tokenizer.from_json_str(reference.to_str())
        self._is_nfc = reference.normalizer is not None
        added = {token.content for token in reference.get_added_tokens_decoder().values()}
        added |= {unicodedata.normalize("NFC", text) for text in added}
        self._added = compile_alternatives(added)

    @classmethod
    def load(cls, reference: Any) -> FastBpe | None:
        """Return the equivalent of `reference`, or None if equal ids are not assured."""
        if not _is_covered(reference):
            return None
        try:
            fast = cls(reference)
        except BaseException as error:
            _require_library_error(error)
            log.info("Tokenizing with tokenizers, because fastokens does not load: %s", error)
            return None
        matches = [
            ids.tolist() == reference.encode(probe, add_special_tokens=False).ids
            for probe in _generate_probes(reference)
            for ids in fast.encode([probe]).values()
        ]
        _release_free_heap()
        if matches and all(matches):
            return fast
        log.warning("Tokenizing with tokenizers, which is slower: fastokens gives other token ids.")
        return None

    def encode(self, texts: Iterable[str]) -> dict[str, TokenIds]:
        """Return the ids of each text, except for those that are left to `tokenizers`."""
        if os.getpid() != self._pid:  # A fork has no threads.
            return {}
        plain = list(filter(self._is_plain, texts))
        if not plain or _is_on_event_loop():  # A loop must not queue behind other threads' texts.
            return self._encode(plain)
        return self._thread.submit(self._encode, plain).result()

    def _is_plain(self, text: str) -> bool:
        is_normal = not self._is_nfc or unicodedata.is_normalized("NFC", text)
        return is_normal and LONG_S not in text and not self._added.search(text)

    def _encode(self, texts: list[str]) -> dict[str, TokenIds]:
        try:
            flat, offsets = self._tokenizer.encode_batch_flat(texts)
        except BaseException as error:  # For example, the vocabulary lacks a byte.
            _require_library_error(error)
            return {}
        ids = np.frombuffer(flat, "<i4")
        bounds = pairwise(np.frombuffer(offsets, "<u8").tolist())
        return {text: ids[a:b].copy() for text, (a, b) in zip(texts, bounds, strict=True)}


def _is_covered(reference: Any) -> bool:
    """Return whether the tokenizer is of a tested kind. None treats the start of a text apart."""
    model = reference.model
    if not isinstance(model, models.BPE) or reference.pre_tokenizer is None:
        return False
    has_affixes = model.continuing_subword_prefix or model.end_of_word_suffix
    if has_affixes or model.dropout or model.byte_fallback or model.unk_token:
        return False
    if not isinstance(reference.normalizer, normalizers.NFC | None):
        return False
    state = json.loads(reference.pre_tokenizer.__getstate__())
    match state.get("pretokenizers", [state]):
        case [{"type": "ByteLevel", "add_prefix_space": False, "use_regex": True}]:
            return True
        case [
            {"pattern": {"Regex": pattern}, "behavior": "Isolated", "invert": False},
            {"type": "ByteLevel", "add_prefix_space": False, "use_regex": False},
        ]:
            return pattern in WORD_PATTERNS.values()
    return False


def _generate_probes(reference: Any) -> Iterator[str]:
    """Yield texts that exercise the merges, the word pattern and the libraries' Unicode tables."""
    rng = random.Random(0)
    ids = range(reference.get_vocab_size(with_added_tokens=False))
    texts = ["We'LL see:  it's 1234567,\r\n\r\n\tdon't\u00a0you think?!\n 你好 🙂  "]
    texts += (reference.decode(rng.choices(ids, k=64)) for _ in range(128))
    points = [chr(point) for point in range(32, 0x34000, 31) if not 0xD800 <= point < 0xE000]
    texts += ("'s ".join(points[i : i + 64]) for i in range(0, len(points), 64))
    return (unicodedata.normalize("NFC", text) for text in texts)


def _require_library_error(error: BaseException) -> None:
    """Raise an interrupt again. `except Exception` would not catch a panic in Rust."""
    if isinstance(error, KeyboardInterrupt | SystemExit):
        raise error


def _is_on_event_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _release_free_heap() -> None:
    """Return the memory of the parsed vocabulary to the system, which glibc would keep."""
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)
