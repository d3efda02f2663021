"""Finds the option that a response to a multiple-choice question chooses, such as `B. The kidney`.

A response chooses at most one option, so naming more of them never raises its expected reward. The
option's text is not checked, because a reference has only the letter.
"""

from __future__ import annotations

import re

from cluster.rewards.math.markers import BOX_END, BOX_START, find_boxes
from cluster.rewards.math.notation import normalize_text

LETTERS = tuple("ABCDEFGHIJ")

# These two characters replace the start and the end of every kind of marker.
_OPEN = "\x02"
_CLOSE = "\x03"
_MARKERS = {"<answer>": _OPEN, "</answer>": _CLOSE, BOX_START: _OPEN, BOX_END: _CLOSE}
_STYLE = re.compile(
    r"\\(?:text(?:bf|it|rm|sf|tt|normal)?|math(?:bf|it|rm|sf)|mbox|bf|rm|q?quad)\b"
    r"|\\[ ,;:!()\[\]]|\*\*|[{}$~`]|<\|\w+\|>"
)
_STATEMENT = (
    rf"(?:^|(?<=[.!,;:\u3002{_OPEN}])) ?(?:[#>*-]{{1,6}} )?"
    r"(?:(?:so|thus|therefore|hence|then|and|i think|i believe|we conclude|this means|that"
    r"|the|my|our|only|correct|right|final|best|closest|most|likely|appropriate|accurate) ){0,8}"
    r"(?:(?:所以|因此|故)?(?:正确|最终)? ?answer [是为]"
    r"|(?:answer(?: choice| option)?|option|choice)(?: to (?:the|this) question)?(?: is\b| ?:))"
)
"""Matches a clause such as "So the correct option is". Other words could deny or suppose it."""
_MARK = re.compile(rf"(?im){_OPEN}|{_STATEMENT}")
_WORD = r"(?!(?:sin|cos|tan|log|exp|sqrt)\b)[^\W\d_]{3}"
_LABEL = re.compile(
    r"[\s:]*+(?:(?i:option|choice) )?(?:"
    rf"(?:\( ?)?([A-J]) ?\)(?=[\s.,:;!{_CLOSE}]|{_WORD}|\Z)"
    rf"|([A-J]) ?(?:[.:\u3002](?=[\s{_CLOSE}]|\Z)"
    rf"|(?=[\n{_CLOSE}]|\Z|(?:[,\u2013\u2014-] | \(){_WORD}| (?:because|since)\b)))"
)
"""Matches `(B)`, `B)`, `B.` and `B:`, or a bare letter that cannot begin a sentence or formula."""
_PRODUCT = r"(?![A-Z][a-z]{2}|[A-Z]{3})[A-Za-z]{3}(?![^\W\d_]| [^\W\d_]{2})"
"""Matches three lone letters such as `mgh` or `nRT`, unless they are cased like `Yes` or `DNA`."""
_CONTINUATION = re.compile(
    rf"[\s.,:;({_CLOSE}]*+(?:(?i:or|and|nor|vs|versus|unless|if)\b|[或和])"
    rf"| ?(?:[=^_/*&|<>\xd7]|\+ |- (?!{_WORD})|- {_PRODUCT}"
    r"|\\(?:times|cdot|div|pm|cup|cap|lor|land|in|to|[lgn]eq?)\b)"
)
"""Matches what makes the label before it a part of a list, a condition or a formula."""
_NUMERALS = re.compile(r"I[ )]*+[,;(\u2013\u2014-][ (]*+[IVX]++\b")
"""Matches a list or a range of Roman numerals, whose `I` is no option."""
_SENTENCE_END = re.compile(rf"[.!?]\s|[\n{_CLOSE}]")
_GUESS = r"maybe|perhaps|possibly|alternatively"
_DOUBT = re.compile(
    rf"(?i)\b(?:{_GUESS}|wait[,.!]|actually,|sorry|not sure|unsure|my mistake|correction:"
    r"|(?:could|might) (?:also )?be\b|(?:is|was|be|'s) (?:wrong|incorrect)"
    r"|(?:is not|isn't) (?:correct|right|the answer|it)\b)|\?"
)
_DOUBT_BEFORE = re.compile(
    rf"(?i)\b(?:{_GUESS}|not|never|cannot|\w+n't|might|could|wrong|incorrect|eliminate\w*)\b"
    r"|(?:\b(?:or|and)|(?-i:\b[A-J])[ )]{0,2}[,;/])[ ,]{0,3}\Z"
)
"""Matches words before a marker that deny its content, or that offer an alternative to it."""
_NAMED_LETTER = re.compile(
    r"(?:\d |\xb0 ?|\\circ |\b(?i:vitamin|hepatitis|type|class|group|phase|point|war) )"
    r"[A-J]\b(?!\)|[.:] ?\w)"
    r"|\b[A-J]-[a-z]{2}|(?<!\bor )\b[AI] (?!(?:or|and|is|too|also|as)\b)[a-z]|\bI,? (?:and )?I[IV]"
    r"|(?<![\w\\])([A-J])(?![\w'])|(?<!\S)\(([a-j])\)|(?:[,;\n]|\bor) ?([a-j])[.)] "
)
"""Captures a letter, unless it is a unit, a part of a name, an article, a pronoun or a numeral."""


def find_option(response: str) -> str | None:
    """Return the letter that a response's last box, element or statement starts with.

    Returns None if the response doubts that option, marks another one, or names another after it.
    """
    text = _flatten(response)
    marks = list(_MARK.finditer(text))
    if not marks:
        return None
    ends = [mark.start() for mark in marks[1:]] + [len(text)]
    labels = [_LABEL.match(text, mark.end()) for mark in marks]
    chosen = [(mark, label) for mark, label in zip(marks, labels, strict=True) if label]
    if not chosen:
        return None
    mark, label = chosen[-1]
    if _is_doubted(text, mark) or not _stands(text[label.end() :]):
        return None
    if _NUMERALS.match(text, max(label.start(1), label.start(2))):
        return None
    letters = {each[1] or each[2] for _, each in chosen} | _find_letters(text[label.end() :])
    for each, end in zip(marks, ends, strict=True):
        content = text[each.end() : end].lstrip()
        letters |= _find_letters(_SENTENCE_END.split(content, maxsplit=1)[0])
    return letters.pop() if len(letters) == 1 else None


def _flatten(response: str) -> str:
    """Return the text with one kind of marker, and without fonts and math delimiters."""
    text = normalize_text(response.replace(_OPEN, " ").replace(_CLOSE, " "))
    parts = []
    position = 0
    for box in find_boxes(text):
        parts += [text[position : box.start], _OPEN, box.content, _CLOSE]
        position = box.end
    text = "".join(parts) + text[position:]
    for marker, replacement in _MARKERS.items():
        text = text.replace(marker, replacement)
    if text.count("####") == 1 and "####" in text.rpartition("\n")[2]:  # Others are headings.
        text = text.replace("####", _OPEN)
    return re.sub(r"[^\S\n]+", " ", _STYLE.sub(" ", text))


def _is_doubted(text: str, mark: re.Match[str]) -> bool:
    """Return whether the sentence that leads to `mark` questions it."""
    sentence = _SENTENCE_END.split(text[: mark.start()].rstrip(f" {_OPEN}"))[-1]
    last_clause = re.split(r", (?=\w+ \w)", sentence)[-1] if mark[0] == _OPEN else ""
    return bool(re.search(rf"(?i)\b(?:{_GUESS})\b", sentence) or _DOUBT_BEFORE.search(last_clause))


def _stands(rest: str) -> bool:
    """Return whether the text after a label neither extends, doubts nor replaces it."""
    if _CONTINUATION.match(rest) or _DOUBT.search(rest):
        return False
    sentence, *later = _SENTENCE_END.split(rest, maxsplit=1)
    # The option's own sentence may box its value.
    return not any(map(_MARK.search, [sentence.replace(_OPEN, ""), *later]))


def _find_letters(text: str) -> set[str]:
    return {
        match[match.lastindex].upper() for match in _NAMED_LETTER.finditer(text) if match.lastindex
    }
