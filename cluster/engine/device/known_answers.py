"""Known answers: a model's outputs for a few fixed chats, which reveal a device that has gone bad.

This module has the chats and the tolerance that the engine and vLLM share. It imports no torch.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from cluster.types import Encoding, ModelInfo

CHATS = (
    ("Warm up.", "Warm."),
    ("What is the capital of France?", "The capital is Paris."),
    ("Add 17 and 25.", "No, go away!"),
)
"""The first is the engine's warm-up chat, which every model that has loaded can score."""
TOLERANCES = {"float32": 2**-10, "float16": 2**-5, "bfloat16": 2**-3}
"""The allowed root-mean-square difference by dtype, as a share of the largest reward (at least 1).
The limit for bfloat16 is 16 to 32 units in the last place, so it detects only gross errors."""


class AnswerSource(NamedTuple):
    """A model or adapter that can score `CHATS`.

    Attributes:
        chats: The encodings of those chats that it accepts.
        compute: Returns the head's outputs before any activation, or None if memory runs out. It
            uses no cached token, and changes no statistics.
    """

    info: ModelInfo
    chats: Sequence[Encoding]
    compute: Callable[[Sequence[Encoding]], Sequence[float] | None]


def measure_difference(outputs: Sequence[float], expected: Sequence[float]) -> float:
    """Return the root-mean-square difference."""
    return math.dist(outputs, expected) / math.sqrt(len(expected))


def compute_limit(dtype: str, expected: Sequence[float]) -> float:
    """Return the largest `measure_difference` that rounding in `dtype` explains."""
    return TOLERANCES[dtype] * max(1.0, *map(abs, expected))
