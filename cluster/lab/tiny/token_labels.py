"""Per-token pretraining labels for a dialogue whose reply may be partly corrupted.

Each token of the reply has four labels: whether it is intact (not corrupted), whether it occurs in
the prompt, whether it occurs earlier in the reply, and the fraction of the reply so far that occurs
in the prompt, weighted by inverse document frequency. Tokens that differ only in case or leading
space count as equal.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from math import log
from typing import Any

import torch
from torch import Tensor

from cluster.lab.tiny.dialogues import Dialogue
from cluster.lab.tiny.span_damage import LabelledReply
from cluster.lab.tiny.tokenizer import EOT
from cluster.types import Message

IGNORED = -1
"""The label of tokens that do not contribute to the loss: the prompt and padding."""


@dataclass(frozen=True, slots=True)
class LabelledTokens:
    """A tokenized chat with labels per token. Labels outside the reply are IGNORED.

    Attributes:
        intact: 1 if the token is intact, otherwise 0.
        seen: Two labels, each 1 or 0: whether the token occurs in the prompt, and whether it
            occurs earlier in the reply.
        shared: The fraction of the reply so far that occurs in the prompt.
    """

    ids: list[int]
    intact: list[int]
    seen: list[tuple[int, int]]
    shared: list[float]


@dataclass(frozen=True, slots=True)
class LabelledBatch:
    """A right-padded batch of token ids and their pretraining labels (see `LabelledTokens`)."""

    ids_BT: Tensor
    intact_BT: Tensor
    seen_BT2: Tensor
    shared_BT: Tensor

    @classmethod
    def of(cls, rows: Sequence[LabelledTokens], pad: int) -> LabelledBatch:
        length = max(len(row.ids) for row in rows)

        def padded(values: Iterable[list[Any]], fill: Any) -> Tensor:
            return torch.tensor([row + [fill] * (length - len(row)) for row in values])

        return cls(
            padded((row.ids for row in rows), pad),
            padded((row.intact for row in rows), IGNORED),
            padded((row.seen for row in rows), (IGNORED, IGNORED)),
            padded((row.shared for row in rows), float(IGNORED)),
        )


class Labeller:
    """Tokenizes conversations and computes the pretraining labels of each token."""

    def __init__(self, tokenizer: Any, dialogues: Iterable[Dialogue]) -> None:
        self._tokenizer = tokenizer
        self._special = frozenset(tokenizer.get_added_vocab().values())
        known: dict[str, int] = {}
        letters = [tokenizer.decode([token]).strip().lower() for token in range(len(tokenizer))]
        self._canonical_ids = [known.setdefault(text, token) for token, text in enumerate(letters)]
        self._rarity = self._compute_rarities([dialogue.reply for dialogue in dialogues])

    def label(self, prompt: Sequence[Message], reply: LabelledReply) -> LabelledTokens:
        """Tokenize and label a chat. The end-of-turn token has the label of the whole reply."""
        start: str = self._tokenizer.apply_chat_template(
            list(prompt), tokenize=False, add_generation_prompt=True
        )
        texts = [(" " if i else "") + text for i, (text, _) in enumerate(reply.parts)]
        ends = [len(start) + n for n in accumulate(map(len, texts))]
        encoded = self._tokenizer(
            start + "".join(texts) + EOT, add_special_tokens=False, return_offsets_mapping=True
        )
        ids: list[int] = encoded["input_ids"]
        starts = [begin for begin, _ in encoded["offset_mapping"]]
        last = ends[-1] if ends else len(start)
        intact = [IGNORED] * len(ids)
        for position, begin in enumerate(starts):
            if begin >= last:
                intact[position] = int(reply.intact)
            elif begin >= len(start):
                part = next(i for i, end in enumerate(ends) if begin < end)
                intact[position] = int(reply.parts[part][1])
        seen = self._label_seen(ids, starts, len(start), last)
        return LabelledTokens(ids, intact, seen, self._compute_overlap(ids, intact, seen))

    def _compute_rarities(self, texts: list[str]) -> list[float]:
        """Return the inverse document frequency of every token."""
        counts: Counter[int] = Counter()
        for ids in self._tokenizer(texts, add_special_tokens=False)["input_ids"]:
            counts.update({self._canonical_ids[token] for token in ids})
        return [
            log((len(texts) + 1) / (counts[canonical_id] + 1))
            for canonical_id in self._canonical_ids
        ]

    def _compute_overlap(
        self, ids: list[int], intact: list[int], seen: list[tuple[int, int]]
    ) -> list[float]:
        """Return, at each reply token, the fraction of the reply so far that occurs in the prompt.

        Tokens are weighted by rarity. The end-of-turn token gets the value of the whole reply.
        """
        overlap = 0.0
        total = 1.0
        shared = [float(IGNORED)] * len(ids)
        for position, token in enumerate(ids):
            in_prompt = seen[position][0]
            if in_prompt != IGNORED:
                overlap += in_prompt * self._rarity[token]
                total += self._rarity[token]
            if intact[position] != IGNORED:
                shared[position] = overlap / total
        return shared

    def _label_seen(
        self, ids: list[int], starts: list[int], reply_start: int, reply_end: int
    ) -> list[tuple[int, int]]:
        """Return two flags per token: whether it occurs in the prompt, and earlier in the reply.

        Tokens outside the reply get `IGNORED` for both.
        """
        in_prompt: set[int] = set()
        in_reply: set[int] = set()
        seen = [(IGNORED, IGNORED)] * len(ids)
        for position, (token, begin) in enumerate(zip(ids, starts, strict=True)):
            canonical_id = self._canonical_ids[token]
            if begin < reply_start and token not in self._special:
                in_prompt.add(canonical_id)
            elif reply_start <= begin < reply_end:
                seen[position] = int(canonical_id in in_prompt), int(canonical_id in in_reply)
                in_reply.add(canonical_id)
        return seen
