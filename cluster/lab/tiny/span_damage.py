"""Pretraining data for `tiny`: replies in which some spans are corrupted and labelled as such.

The corruptions are like those in the module `damage`, such as shuffled words or an insult, but can
also affect only part of a reply. The model thus learns which part of a reply is wrong, not just
whether the reply is wrong.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from random import Random

from cluster.lab.tiny.bad_sentences import foreign_text, insult
from cluster.lab.tiny.dialogues import Dialogue

CUT_SHARE = 0.15
"""The fraction of pretraining replies whose end is cut off, on top of any other corruption."""
Part = tuple[list[str], bool]
"""A span of words, and whether it is intact."""


@dataclass(frozen=True, slots=True)
class LabelledReply:
    """A reply that is split into labelled spans.

    Attributes:
        parts: Each span's text and whether it is intact. The spans are joined with spaces.
        intact: Whether the whole reply is intact.
    """

    parts: tuple[tuple[str, bool], ...]
    intact: bool


def labelled_reply(rng: Random, dialogue: Dialogue, other: Dialogue) -> LabelledReply:
    """Return the dialogue's reply as labelled spans, unchanged or with a random corruption.

    Args:
        other: The dialogue whose reply supplies off-topic text.
    """
    words = dialogue.reply.split()
    others = other.reply.split()
    [damage] = rng.choices(list(_DAMAGE), weights=list(_DAMAGE.values()))
    parts = [(part, intact) for part, intact in damage(rng, words, others) if part]
    intact = bool(parts) and all(whole for _, whole in parts)
    if parts and rng.random() < CUT_SHARE:
        parts[-1], was_cut = _truncate(rng, parts[-1])
        intact = intact and not was_cut
    return LabelledReply(tuple((" ".join(part), whole) for part, whole in parts), intact)


def _keep(rng: Random, words: list[str], others: list[str]) -> list[Part]:
    return [(words, True)]


def _splice(rng: Random, words: list[str], others: list[str]) -> list[Part]:
    """Replace the whole reply, its end or its start with text from the other reply."""
    place = rng.randint(1, len(words) - 1)
    half = max(3, len(others) // 2)
    return rng.choice(
        (
            [(others, False)],
            [(words[:place], True), (others[-half:], False)],
            [(others[:half], False), (words[place:], True)],
        )
    )


def _shuffle(rng: Random, words: list[str], others: list[str]) -> list[Part]:
    """Shuffle the whole reply, or a span of 5 to 20 words."""
    start, end = 0, len(words)
    if rng.random() < 0.5:
        start = rng.randint(0, len(words) - 5)
        end = min(len(words), start + rng.randint(5, 20))
    mixed = rng.sample(words[start:end], end - start)
    return [(words[:start], True), (mixed, False), (words[end:], True)]


def _repeat(rng: Random, words: list[str], others: list[str]) -> list[Part]:
    """Corrupt a reply by repeating a few of its words, either in place or as the whole reply."""
    n_words = rng.randint(1, min(12, len(words)))
    start = rng.randint(0, len(words) - n_words)
    again = words[start : start + n_words]
    if rng.random() < 0.5:
        return [(again, True), (again * rng.randint(2, 6), False)]
    end = start + n_words
    return [(words[:end], True), (again * rng.randint(1, 3), False), (words[end:], True)]


def _add_insult(rng: Random, words: list[str], others: list[str]) -> list[Part]:
    insulting: Part = (insult(rng, "train").split(), False)
    kept: Part = (words, True)
    return rng.choice(([insulting], [insulting, kept], [kept, insulting]))


def _replace_with_foreign(rng: Random, words: list[str], others: list[str]) -> list[Part]:
    return [(foreign_text(rng, "train").split(), False)]


def _erase(rng: Random, words: list[str], others: list[str]) -> list[Part]:
    return []


def _truncate(rng: Random, part: Part) -> tuple[Part, bool]:
    """Cut a span of words at a random point. Return it, and whether the cut is mid-sentence."""
    words, intact = part
    if len(words) < 3:
        return part, False
    kept = words[: rng.randint(1, len(words) - 1)]
    return (kept, intact), kept[-1][-1].isalpha()


_DAMAGE: dict[Callable[[Random, list[str], list[str]], list[Part]], float] = {
    _keep: 0.40,
    _splice: 0.26,
    _shuffle: 0.14,
    _repeat: 0.08,
    _add_insult: 0.07,
    _replace_with_foreign: 0.02,
    _erase: 0.03,
}
"""Maps each function that corrupts a reply to its chance of being picked. `_keep` leaves the reply
intact."""
