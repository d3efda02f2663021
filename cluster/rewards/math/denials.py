"""Words that deny the result after them, as in "The answer is not 12"."""

from __future__ import annotations

import re

LEAD_CHARS = 200
"""How much of the text before a result can deny or doubt it."""
GUESS = "maybe|perhaps|possibly|alternatively"

_NOT = r"(?:\b(?:not|never|cannot|neither|nor)|n['\u2019]t)"
_FILLER = r"(?: (?:be|equal|to|exactly|just|simply|option|choice))*"
_OPENING = r"(?:(?!\n\n)[\s$*]|\\[(\[]|<answer>|<\|begin_of_box\|>)*\Z"
_DENIAL = re.compile(
    rf"(?i)(?:{_NOT}{_FILLER}|\b(?:anything|everything) (?:but|except)|\u4e0d\u662f){_OPENING}"
)
_DENIED_ANSWER = re.compile(
    r"(?i)(?:\b(?:(?:answer|result|option|choice):?(?: (?:is|can|could|must|should|will|does))?"
    rf"|it is|it's)(?: \w+ly)? ?(?:not|never|n['\u2019]?t){_FILLER}"
    r"|answer \u4e0d\u662f"
    rf"|{_NOT} (?:think|believe|true)(?: that)?(?: it is| it's| the(?: \w+){{0,2}}(?: is)?)?)"
    rf"{_OPENING}"
)


def denies(lead: str) -> bool:
    """Return whether the words between a marker and a result end in a denial."""
    return _DENIAL.search(lead[-LEAD_CHARS:]) is not None


def denies_answer(lead: str) -> bool:
    r"""Return whether text ends by denying that what follows is the answer.

    A denial of anything else may answer the question, as in "So k cannot be \boxed{3}".
    """
    return _DENIED_ANSWER.search(lead[-LEAD_CHARS:]) is not None
