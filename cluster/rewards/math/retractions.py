"""Words that take back the option before them, as in "C. The liver. No, D."

An explanation also calls things wrong and names other letters. So a denial counts only if it is
about the chosen option, and another letter only if it is offered as the answer.
"""

from __future__ import annotations

import re

_RIGHT = r"(?:correct|right|best)"
_ANSWER = rf"the (?:{_RIGHT} )?(?:answer|option|choice|one)"
_IS_WRONG = (
    r"(?:(?: is|'s| was| (?:would|must) be)(?: \w+ly)? (?:wrong|incorrect)"
    rf"|(?:(?: is|'s| was)(?: \w+ly)?(?: not|n't)| can(?:not|'t) be) (?:{_RIGHT}|{_ANSWER}))"
    r"(?= ?(?:[^\w ]|\Z|here|because|since|as\b))"
)
_LETTER = r"\W{0,4}(?:(?:option|choice) \W{0,3})?\b(?P<letter>(?-i:[A-J]))\b"
_CORRECTION = (
    r"(?:no|nope|wait|sorry|oops|actually|correction|rather|instead|i meant?|make that"
    r"|on (?:second thoughts?|reflection)|chang\w+ (?:it|that|my answer) to)"
)
_CLAUSE_START = r"(?:\A|[^\w ]) {0,3}(?:(?:or|but|i|no) )?"

_VERDICT = re.compile(rf"(?i)(?P<pronoun>\b(?:that|this|which))?{_IS_WRONG}")
_OTHER_SUBJECT = re.compile(
    r"(?i)\b(?:is|are|others?|rest|else|statement|assertion|claim|argument|reason"
    r"|because|since|as|while|whereas)\b|(?-i:\b[A-J])\W{0,3}\Z"
)
"""Matches what shows that a verdict is part of the option's text, or is about other options."""
_QUALIFIER = re.compile(
    r"(?i) (?!(?:absolute|actual|apparent|certain|clear|complete|definite|entire|evident|like"
    r"|obvious|plain|possib|probab|real|simp|sure|total)ly)\w+ly\b"
)
"""Matches an adverb that makes a verdict a statement of its own, as in "is morally wrong"."""
_OTHER_CLAIM = re.compile(
    r"(?i)\b(?:says?|gives?|states?|claims?|because|since)\b|\A\W*(?:no|false)\b"
)
"""Matches what "that" or "which" refers to instead of the option."""
_NEGATIVE_OPTION = re.compile(r"(?i)\W*(?:no|false|incorrect)\W*")
_NAMED_LETTER = re.compile(r"\b(?!I [a-z])[A-J]\b")
_DISMISSAL = re.compile(
    r"(?i)[^\w?]{1,8}(?:(?:no|wait|but|actually|sorry)\W{1,3}){0,3}"
    rf"(?:(?:no|nope|wrong|incorrect)(?= ?(?:[.!\x03]|\Z))|(?:that|this){_IS_WRONG})"
)
"""Matches a sentence that rejects the one before it."""
_WITHDRAWAL = re.compile(
    rf"(?i){_CLAUSE_START}(?:scratch that|take (?:that|it) back|never ?mind(?! \w)"
    rf"|my answer{_IS_WRONG})"
)
_DENIED = re.compile(
    rf"(?i){_CLAUSE_START}(?:but|however|{_CORRECTION})"
    rf"(?P<negation>\W{{1,3}}(?:it(?: is|'s) )?not)?{_LETTER}(?(negation)|\W{{0,3}}?{_IS_WRONG})"
)
_REJECTED = re.compile(rf"(?i){_CLAUSE_START}{_LETTER}\)?{_IS_WRONG}(?= ?(?:[.!\x03]|\Z))")
"""With a reason, "C is incorrect because" may answer a question for the incorrect statement."""
_REPLACEMENT = re.compile(
    rf"(?i){_CLAUSE_START}(?!(?<=[:?-] )no[.\n]){_CORRECTION}"
    rf"(?:\W{{1,3}}it(?: is|'s| (?:should|must) be))?{_LETTER}"
    rf"(?= ?\)? ?(?:[.!:\n\x03]|\Z|instead|because|is {_RIGHT})|\) (?-i:[A-Z]))"
)
_OTHER_ANSWER = re.compile(rf"(?i){_CLAUSE_START}(?:actually)?{_LETTER}\)? is {_ANSWER}(?! \w)")


def calls_wrong(text: str) -> bool:
    """Return whether the text after an option's letter goes on to call that option wrong."""
    return any(map(_is_about_option, _VERDICT.finditer(text)))


def _is_about_option(verdict: re.Match[str]) -> bool:
    before = verdict.string[: verdict.start()]
    if verdict["pronoun"]:
        return not _OTHER_CLAIM.search(before)
    return not _OTHER_SUBJECT.search(before) and not _QUALIFIER.search(verdict[0])


def takes_back(letter: str, rest: str, end: int) -> bool:
    """Return whether `rest` withdraws or replaces an option, whose own text is `rest[:end]`."""
    names_another = set(_NAMED_LETTER.findall(rest, 0, end)) - {letter}
    is_explained = names_another or _NEGATIVE_OPTION.fullmatch(rest, 0, end)
    if _WITHDRAWAL.search(rest) or (_DISMISSAL.match(rest, end) and not is_explained):
        return True
    denials = [*_DENIED.finditer(rest), *_REJECTED.finditer(rest)]
    if any(denial["letter"] == letter for denial in denials):
        return True
    offers = [*_REPLACEMENT.finditer(rest), *_OTHER_ANSWER.finditer(rest)]
    return bool(offers) and max(offers, key=re.Match.end)["letter"] != letter
