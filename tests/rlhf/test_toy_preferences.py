"""Synthetic preferences are graded correctly, deterministic, and split without leakage."""

import re
from random import Random

import pytest

from cluster.rlhf.toy_preferences import generated_groups, names, of_each, operands, topics, words

OPERATIONS = {"addition": int.__add__, "subtraction": int.__sub__, "multiplication": int.__mul__}
WANTED = {
    "mention": r"the word (\w+)",
    "address": r"(?:Dear|Write to|it to) (\w+)",
    "repeat": r"(?:word|Say|write|Spell) (\w+)",
}
NUMBERS = {"one": 1, "two": 2, "three": 3, "four": 4}


def is_right(kind, prompt, response):
    """Return whether a response follows its prompt's instruction."""
    asked = " ".join(m["content"] for m in prompt)
    said = re.findall(r"\w+", response)
    if kind in OPERATIONS:
        a, b = map(int, re.findall(r"\d+", asked))
        return int(said[-1]) == OPERATIONS[kind](*((b, a) if asked.startswith("Take") else (a, b)))
    if kind in WANTED:
        return re.search(WANTED[kind], asked)[1] in said
    if kind == "memory":
        mine, theirs = (m["content"].split(",")[0].strip(".").split()[-1] for m in prompt[:2])
        return (mine if asked.endswith("your name?") else theirs) in said
    number = re.search(r"\b(\d|one|two|three|four)\b", asked)[1]
    count = response.count(".") if "sentence" in asked else len(re.findall(r", |\n", response)) + 1
    return count == (NUMBERS.get(number) or int(number))


@pytest.mark.parametrize("kind", [*OPERATIONS, *WANTED, "memory", "list_length", "sentence_count"])
def test_only_the_best_responses_follow_the_instruction(kind):
    for group in generated_groups("train", {kind: 60}, 0):
        actual = [is_right(kind, group.prompt, response) for response in group.responses]
        assert actual == [grade == 0 for grade in group.grades], group


def test_groups_depend_on_the_seed_and_each_has_a_pair():
    first, again, other = ([*generated_groups("train", of_each(30), seed)] for seed in (0, 0, 1))
    assert first == again != other
    assert all(list(group.pairs()) for group in first)


def test_no_held_out_value_and_no_held_out_chat_is_trained_on():
    def seen(split):
        for seed in range(400):
            yield from ((sign, *operands(Random(seed), split, sign)) for sign in "+-*")
            for some in (names, topics, words):
                yield from some(Random(seed), split, 3)
        for group in generated_groups(split, of_each(100), 0):
            yield from ((str(group.prompt), response) for response in group.responses)

    assert not set(seen("train")) & set(seen("held_out"))
