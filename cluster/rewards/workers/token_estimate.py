"""Estimates a text's length in tokens without a tokenizer, so that batches need little padding.

Characters are a poor measure: digits, punctuation and most other scripts take several times as many
tokens as English words do. The cost is bounded, because this runs in the event loop.
"""

from __future__ import annotations

import re

MAX_READ_CHARS = 2048
"""The rest of a longer text counts as being like its start."""
EXTRA_TOKENS_PER_CHAR = 0.03
"""Of two texts with as many pieces, the one with longer words has more of them split."""
_PIECE = re.compile(r"[A-Za-z]{1,7}|\d{1,2}|\S")


def estimate_tokens(text: str) -> float:
    """Return about how many tokens a subword tokenizer makes of `text`."""
    start = text[:MAX_READ_CHARS]
    pieces_per_char = len(_PIECE.findall(start)) / max(1, len(start))
    return (pieces_per_char + EXTRA_TOKENS_PER_CHAR) * len(text)
