"""Grading of mathematical answers in three stages, which references and responses share.

1. `results.py` finds the result in the text.
2. `notation.py` normalizes it.
3. `values.py` compares it: by value if math-verify can parse all of it, and else as text.

If the reference is an option's letter, `options.py` alone reads the response.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import Literal, NamedTuple

import sympy

from cluster.rewards.math.notation import normalize, to_plain_text
from cluster.rewards.math.options import find_option, read_option_reference
from cluster.rewards.math.results import Candidate, find_readings, find_reference, find_stated_value
from cluster.rewards.math.values import Result, evaluate, is_equal, is_time, search

_MAYBE_EULER = re.compile(
    r"(?<![\w.])([2-9]e(?=[+-][1-9]\d?(?!\d))|\d+(?:\.\d+)?e(?=[+-]\d{1,3}[a-z]\b))([+-]\d+)"
)
"""Matches ambiguous notation such as `2e-1`: either 0.2, or twice Euler's number minus 1."""


class ReferenceCheck(NamedTuple):
    """How `math` can use a reference, and the reason unless that is by value."""

    use: Literal["value", "text", "unusable"]
    reason: str = ""


def check_reference(reference: str) -> ReferenceCheck:
    """Return whether a reference is compared by value, only as text, or not at all."""
    if read_option_reference(reference):
        return ReferenceCheck("value")
    result, *stated = _read_reference(reference)
    if not result.text:
        return ReferenceCheck("unusable", "it has only punctuation or formatting")
    if result.value is sympy.zoo or result.value is sympy.nan:
        return ReferenceCheck("unusable", "its value is undefined")
    if any(each.value is not None or is_time(each) for each in (result, *stated)):
        return ReferenceCheck("value")
    if "\\text{" in normalize(find_reference(reference)):
        return ReferenceCheck("text", "it contains words")
    return ReferenceCheck("text", "it cannot be parsed as a formula")


def is_valid_reference(reference: str) -> bool:
    """Return whether any answer can match a reference."""
    return check_reference(reference).use != "unusable"


def is_correct(answer: str, reference: str) -> bool:
    """Return whether the final result in `answer` has the value of a valid `reference`."""
    if letter := read_option_reference(reference):
        return find_option(answer) == letter
    if _is_equivalent(answer, reference):
        return True
    euler_answer, euler_reference = (_MAYBE_EULER.sub(r"\1 \2", t) for t in (answer, reference))
    if euler_reference != reference and _is_equivalent(answer, euler_reference):
        return True
    # In plain text, math-verify would take the -3 out of `5e -3`.
    return euler_answer != answer and _is_equivalent(euler_answer, euler_reference, needs_e=True)


def _is_equivalent(answer: str, reference: str, needs_e: bool = False) -> bool:
    """With `needs_e`, only a result that contains Euler's number counts."""
    expected = _read_reference(reference)

    def matches(candidate: Candidate) -> bool:
        actual = _read_candidate(candidate)
        if needs_e and (actual.value is None or not actual.value.has(sympy.E)):
            return False
        return any(is_equal(each, actual) for each in expected)

    return any(all(map(matches, reading)) for reading in find_readings(answer))


@lru_cache(maxsize=1024)
def _read_reference(reference: str) -> tuple[Result, ...]:
    """Return the whole reference, and then the result that it states if it is a sentence."""
    text = find_reference(reference)
    whole = _read_candidate(Candidate(text))
    if whole.value is None and (stated := find_stated_value(text)):
        return whole, _read_candidate(Candidate(stated))
    return (whole,)


def _read_candidate(candidate: Candidate) -> Result:
    if candidate.kind == "prose":
        result = search(candidate.text)
    elif candidate.kind == "formula":
        result = evaluate(normalize(candidate.text))
    else:
        result = Result(to_plain_text(normalize(candidate.text)))
    return result._replace(following=result.following + candidate.following)
