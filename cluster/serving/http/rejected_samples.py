"""Keeps the token ids of rejected requests, so that their retries are not tokenized again."""

from __future__ import annotations

import asyncio
import hashlib
import io
import pickle
from collections.abc import Iterable

from cluster.data.sample import Sample

KEEP_S = 120.0
"""Seconds for which a sample waits for its retry."""
MAX_CHARS = 64_000_000
"""The limit on the kept samples' total size: about 16 million tokens of English."""
MIN_SAMPLE_CHARS = 2000
"""A shorter sample counts as this many characters, for the objects that hold it."""


class RejectedSamples:
    """Tokenized samples by their content. Use it from one event loop.

    When it is full, it takes no more. Clients retry in turn, so evicting the oldest sample would
    drop each one just before it is needed.
    """

    def __init__(self) -> None:
        self._samples: dict[bytes, tuple[Sample, asyncio.TimerHandle]] = {}
        self._n_chars = 0

    def keep(self, samples: Iterable[Sample]) -> None:
        """Keep the tokenized samples of a request that its client is expected to retry."""
        for sample in samples:
            has_room = self._n_chars + _measure(sample) <= MAX_CHARS
            if sample.encoded and has_room and (key := _hash(sample)) not in self._samples:
                expiry = asyncio.get_running_loop().call_later(KEEP_S, self._drop, key)
                self._samples[key] = sample, expiry
                self._n_chars += _measure(sample)

    def restore(self, samples: Iterable[Sample]) -> None:
        """Move the readings and token ids of kept samples to the equal ones in `samples`."""
        found = set()
        for sample in samples if self._samples else ():
            if (key := _hash(sample)) in self._samples:
                kept, _ = self._samples[key]
                sample.reading = kept.reading
                sample.read_by = kept.read_by
                sample.encoded = kept.encoded
                found.add(key)
        for key in found:
            self._drop(key)

    def _drop(self, key: bytes) -> None:
        sample, expiry = self._samples.pop(key)
        expiry.cancel()
        self._n_chars -= _measure(sample)


def _measure(sample: Sample) -> int:
    return max(sample.size, MIN_SAMPLE_CHARS)


def _hash(sample: Sample) -> bytes:
    buffer = io.BytesIO()
    pickler = pickle.Pickler(buffer)
    pickler.fast = True  # Otherwise the bytes depend on which equal strings are one object.
    pickler.dump((sample.conversation, sample.per_turn))
    return hashlib.blake2b(buffer.getbuffer(), digest_size=16).digest()
