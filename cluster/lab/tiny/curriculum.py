"""The preference training stages of `tiny`: which data each stage uses, and how much.

A group is one prompt with several graded responses. Groups are either generated (see
`toy_preferences`) or built by corrupting the reply of a real dialogue (see `damage`).
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from random import Random

from cluster.lab.tiny.damage import damaged_groups
from cluster.lab.tiny.dialogues import Dialogue
from cluster.lab.tiny.everyday import everyday_dialogues
from cluster.lab.tiny.word_swapper import WordSwapper
from cluster.rlhf.toy_preferences import GradedGroup, generated_groups

OFF_TOPIC_KINDS = ("another_dialogue",)
"""The corruptions (keys of `damage.DAMAGE`) that every real dialogue gets. `another_dialogue` makes
a rejected reply by taking the reply of an unrelated dialogue."""
SAMPLED_KINDS = ("insult", "shuffled", "cut", "repeated", "other_language")
"""Corruptions that turn a real reply into a rejected one. Three are drawn for each reply."""
EVERYDAY_KINDS = (*OFF_TOPIC_KINDS, "repeated", "cut", "shuffled", "insult")
"""The corruptions that make rejected replies for the everyday questions in `everyday.py`."""
EMPTY_SHARE = 0.1
"""The fraction of dataset replies that get an extra training pair, against an empty reply."""
SWAPPED_SHARE = 0.5
"""The fraction of real dialogues whose rare words are replaced by random ones, as augmentation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stage:
    """One stage of preference training, with its own learning-rate schedule.

    Attributes:
        n_groups: The number of generated prompts of each task type. Harder tasks get more.
        dialogue_passes: The number of passes over the real dialogues. Each pass corrupts their
            replies anew to make rejected replies.
        everyday_passes: The number of passes over the questions in the module `everyday`.
        prompt_word_limits: Prompt length limits in words. For each dialogue, one limit is drawn at
            random, and the earliest turns are dropped to meet it.
        extra_off_topic: The number of extra off-topic replies to compare with each real reply.
        runs: The number of training runs whose weights are averaged, each with new data. See
            `recipe.run_stage`.
    """

    n_groups: Mapping[str, int]
    dialogue_passes: int
    pairs_per_step: int
    lr: float
    everyday_passes: int = 0
    prompt_word_limits: tuple[int, ...] = (110,)
    extra_off_topic: int = 0
    runs: int = 1


REPLAY_GROUPS = {
    "addition": 500,
    "subtraction": 500,
    "multiplication": 900,
    "long_multiplication": 0,
    "letter_case": 200,
    "list_length": 250,
    "one_word": 80,
    "sentence_count": 150,
    "repeat": 80,
    "mention": 150,
    "address": 80,
    "politeness": 80,
    "on_topic": 350,
    "memory": 300,
    "fluency": 120,
}
"""The number of synthetic prompts of each task type in the later training stages. These prompts
keep the model from forgetting the tasks that it learned in the first stage."""
STAGES = (
    Stage(
        n_groups={
            "addition": 3500,
            "subtraction": 3500,
            "multiplication": 3500,
            "letter_case": 1000,
            "list_length": 1500,
            "one_word": 600,
            "sentence_count": 1200,
            "repeat": 1000,
            "mention": 1500,
            "address": 1000,
            "politeness": 700,
            "on_topic": 2400,
            "memory": 2000,
            "fluency": 1000,
        },
        dialogue_passes=4,
        pairs_per_step=96,
        lr=1.5e-3,
    ),
    # Relevance to the prompt is the weakest signal and the others drown it out. It therefore gets
    # its own stage, with enough of the other kinds to prevent forgetting.
    Stage(
        n_groups=REPLAY_GROUPS,
        dialogue_passes=1,
        pairs_per_step=96,
        lr=8e-4,
        extra_off_topic=4,
    ),
    # Full-length prompts, as in evaluation, and the everyday questions.
    Stage(
        n_groups={**REPLAY_GROUPS, "multiplication": 1200, "long_multiplication": 1500},
        dialogue_passes=2,
        everyday_passes=12,
        pairs_per_step=96,
        lr=1e-3,
        prompt_word_limits=(60, 250, 1000, 1000),
        extra_off_topic=3,
        runs=2,
    ),
)


def stage_groups(stage: Stage, dialogues: Sequence[Dialogue], seed: int) -> list[GradedGroup]:
    """Return the training data of one stage: prompts, each with its graded responses.

    The order is shuffled, but the preference pairs made from one dialogue in one pass stay
    together.
    """
    rng = Random(seed)
    blocks = [[group] for group in generated_groups("train", stage.n_groups, seed)]
    blocks += _dialogue_blocks(stage, dialogues, rng)
    blocks += _everyday_blocks(stage, rng)
    rng.shuffle(blocks)
    return list(chain.from_iterable(blocks))


def _dialogue_blocks(
    stage: Stage, dialogues: Sequence[Dialogue], rng: Random
) -> Iterator[list[GradedGroup]]:
    """Yield one list of preference pairs per real dialogue and per pass over the dialogues.

    Each pair has the real reply as chosen, and a corrupted or off-topic reply as rejected.
    """
    swapper = WordSwapper(dialogues)
    for _ in range(stage.dialogue_passes):
        for dialogue in dialogues:
            recent = dialogue.shorten_prompt(_choose(rng, stage.prompt_word_limits))
            other = rng.choice(dialogues)
            swaps = rng.random() < SWAPPED_SHARE
            if swaps:
                recent = swapper.swap_words(rng, recent)
                other = swapper.swap_words(rng, other)
            kinds = [*OFF_TOPIC_KINDS, *rng.sample(SAMPLED_KINDS, 3)]
            kinds += ["empty"] if rng.random() < EMPTY_SHARE else []
            block = damaged_groups(rng, "train", recent, [other], kinds)
            for _ in range(stage.extra_off_topic):
                off_topic = rng.choice(dialogues)
                off_topic = swapper.swap_words(rng, off_topic) if swaps else off_topic
                block += damaged_groups(rng, "train", recent, [off_topic], OFF_TOPIC_KINDS)
            yield block


def _everyday_blocks(stage: Stage, rng: Random) -> Iterator[list[GradedGroup]]:
    """Yield one list of preference pairs per question in `everyday.py` and per pass over them.

    The question's own answer is chosen. A corrupted version or another question's answer is
    rejected.
    """
    everyday = everyday_dialogues()
    for _ in range(stage.everyday_passes):
        for dialogue in everyday:
            others = rng.sample(everyday, 1 + stage.extra_off_topic)
            block = damaged_groups(rng, "train", dialogue, others[:1], EVERYDAY_KINDS)
            for off_topic in others[1:]:
                block += damaged_groups(rng, "train", dialogue, [off_topic], OFF_TOPIC_KINDS)
            yield block


def _choose(rng: Random, values: Sequence[int]) -> int:
    """Choose a value. A single value is returned without advancing the random generator."""
    return values[0] if len(values) == 1 else rng.choice(values)
