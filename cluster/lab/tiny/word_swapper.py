"""Data augmentation that replaces the rare words of a dialogue consistently.

With only a thousand training rows, a model can match replies to prompts by memorizing their
topics. Replacing each rare word with the same random word in all turns forces the model to compare
the reply with the prompt instead.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from random import Random

from cluster.lab.tiny.dialogues import Dialogue
from cluster.types import Message

_WORD = re.compile(r"[A-Za-z]{3,}")
COMMON_WORDS = 150
"""The number of most frequent words that are never replaced, because they carry the grammar."""


class WordSwapper:
    """Swaps the rarer words of dialogues for one another."""

    def __init__(self, dialogues: Iterable[Dialogue]) -> None:
        counts = Counter(
            word.lower() for dialogue in dialogues for word in _WORD.findall(_text(dialogue))
        )
        ranked = [word for word, _ in counts.most_common()]
        self._common = frozenset(ranked[:COMMON_WORDS])
        self._rare = ranked[COMMON_WORDS:]

    def swap_words(self, rng: Random, dialogue: Dialogue) -> Dialogue:
        """Replace each rare word of the dialogue with the same random word throughout."""
        replacements: dict[str, str] = {}

        def replace_word(match: re.Match[str]) -> str:
            word = match.group()
            if word.lower() in self._common:
                return word
            new = replacements.setdefault(word.lower(), rng.choice(self._rare))
            return new.capitalize() if word[0].isupper() else new

        def replace_in_message(old: Message) -> Message:
            return Message(role=old["role"], content=_WORD.sub(replace_word, old["content"]))

        prompt = tuple(replace_in_message(old) for old in dialogue.prompt)
        return Dialogue(prompt, _WORD.sub(replace_word, dialogue.reply))


def _text(dialogue: Dialogue) -> str:
    return " ".join([*(turn["content"] for turn in dialogue.prompt), dialogue.reply])
