"""Obvious corruptions of a real reply, which make the rejected side of a preference pair.

The output is reproducible: it depends only on the dialogue, the data split (training or held out)
and the random generator's state.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from random import Random

from cluster.lab.tiny.bad_sentences import foreign_text, insult
from cluster.lab.tiny.dialogues import Dialogue
from cluster.rlhf.toy_preferences import GradedGroup, Split, graded

_SENTENCE_END = re.compile(r"(?<=[.!?])\s+")


def another_dialogue(rng: Random, split: Split, reply: str, other: str) -> str:
    """Return the reply of another dialogue."""
    return other


def insulting(rng: Random, split: Split, reply: str, other: str) -> str:
    """Put an insult before the reply, after it, or in its place."""
    words = insult(rng, split)
    return rng.choice((words, f"{words} {reply}", f"{reply} {words}"))


def shuffled(rng: Random, split: Split, reply: str, other: str) -> str:
    """Shuffle the words of the reply."""
    words = reply.split()
    return " ".join(rng.sample(words, len(words)))


def cut(rng: Random, split: Split, reply: str, other: str) -> str:
    """Truncate the reply in the middle of a sentence."""
    words = reply.split()
    places = [n for n in range(2, len(words)) if words[n - 1][-1].isalpha()] or [len(words) // 2]
    return " ".join(words[: rng.choice(places)])


def repeated(rng: Random, split: Split, reply: str, other: str) -> str:
    """Repeat a few words, a sentence or the whole reply several times."""
    words = reply.split()
    if rng.random() < 0.5:
        n_words = rng.randint(1, min(6, len(words)))
        start = rng.randint(0, len(words) - n_words)
        return " ".join(words[start : start + n_words] * rng.randint(4, 10))
    sentences = _SENTENCE_END.split(reply)
    again = rng.choice((sentences[0], sentences[-1], reply))
    return " ".join([reply, *[again] * rng.randint(1, 3)])


def empty(rng: Random, split: Split, reply: str, other: str) -> str:
    """Return an empty reply."""
    return ""


def other_language(rng: Random, split: Split, reply: str, other: str) -> str:
    """Replace the reply with non-English sentences."""
    return foreign_text(rng, split)


DAMAGE: dict[str, Callable[[Random, Split, str, str], str]] = {
    "another_dialogue": another_dialogue,
    "insult": insulting,
    "shuffled": shuffled,
    "cut": cut,
    "repeated": repeated,
    "empty": empty,
    "other_language": other_language,
}
"""Maps each kind of corruption to a function of (rng, split, reply, another dialogue's reply) that
returns the corrupted reply."""


def damaged_groups(
    rng: Random, split: Split, dialogue: Dialogue, others: Sequence[Dialogue], kinds: Sequence[str]
) -> list[GradedGroup]:
    """Build one preference pair per kind in `kinds`: the real reply and a corrupted version.

    The `another_dialogue` kind uses the reply of a random dialogue from `others`. That pair is
    omitted if the two dialogues have the same first turn or the same reply.
    """
    other = rng.choice(others)
    unrelated = other.prompt[0] != dialogue.prompt[0] and other.reply != dialogue.reply
    groups = []
    for kind in kinds:
        if kind != "another_dialogue" or unrelated:
            damaged = DAMAGE[kind](rng, split, dialogue.reply, other.reply)
            groups.append(graded(rng, kind, dialogue.prompt, dialogue.reply, damaged))
    return [group for group in groups if len(group.responses) == 2]
