"""Recognizes text that a trainer forced into the policy's turn.

Forced text and a tool's output both have the loss mask 0. Tools can return anything, so masked text
is their output unless it has one of the few forms here.
"""

from __future__ import annotations

import re

from cluster.data.response import split_reasoning
from cluster.data.text.reasoning import REASONING_TAGS, tag_pattern

_MAX_PHRASE_CHARS = 500
"""The longest text that a trainer is assumed to force."""
_REASONING_END = re.compile("|".join(tag_pattern(tags.closing) for tags in REASONING_TAGS))
_MARKUP = re.compile(r"<(?!/?answer>)[^\s<>][^<>\n]{0,80}>")
_NOT_PROSE = re.compile(r"(?m)[:<>{}`=|]|^[ \t]*+[\d(\[]")
_CLOSING_TAG = re.compile(
    r"</(?!(?:(?:seed:|mm:)?think|[biu]|em|strong|su[bp])>)[A-Za-z][\w:-]*>\Z"
)
"""Matches the end of a call or an answer, but not of reasoning or of HTML's emphasis."""
_MAY_END_CALL = re.compile(r'(?:```|[)\]>]|["}]\s*\})\Z')
_NOTICE = re.compile(
    r"(?!(?i:observation|output|result|tool|user)[ \d]*:)(?=.*[^\W\d] [^\W\d])[^\n<>{}`=|]{1,100}"
)
_SECOND_THOUGHT = re.compile(
    r"\A\s*(?:(?:But |Oh,? )?[Ww]ait(?: a \w+)?"
    r"(?:[,.!…—]|\s*\Z| (?:let|I|no|but|actually|maybe|that)\b)"
    r"|Hmm+\b|Alternatively\b|Let me\b|(?:\S{1,14} ){0,3}\S{1,14}[,，] ?\Z)|\bWait,?\s*\Z"
)
_SENTENCE_END = re.compile(r"\s*[.!?…。！？]+")
_ANSWER_OPENING = r"(?:(?:\$\$?|\\[\[(])\s*)?\\boxed\{|<answer>"
_LEAD_IN = re.compile(
    r"(?i)(?:(?:\A|(?<=[.!?\n]))[\s#*]*+(?:(?:so|thus|therefore|hence),? )?(?:the |my )?"
    r"(?:final answer(?: is)?|(?:correct |final )?answer(?: \([\w ]{1,30}\))? is)"
    r"|(?:\A[\s#*]*+|(?<=[.!?]) \**)answer(?=\**:))"
    rf"[\s*:]*+(?:{_ANSWER_OPENING})?\s*|(?:{_ANSWER_OPENING})\s*"
)
_ANSWER_END = re.compile(r"\s*(?:</answer>|\}[$.]*)\s*")
_MID_TEXT = re.compile(r"[\w.,;!?]\s*\Z")


def is_forced(before: str, text: str, ends_turn: bool) -> bool:
    """Return whether masked `text` is evidently part of the policy's turn.

    Args:
        before: The turn so far, with its prefill.
        text: Masked text without turn markers.
        ends_turn: Whether a masked stop token follows `text`.
    """
    if len(text) > _MAX_PHRASE_CHARS:
        return False
    if _ends_reasoning(text):
        return not split_output(before, text)[0]
    if ends_turn and _SENTENCE_END.fullmatch(text):
        return True
    if tag := _CLOSING_TAG.search(_get_last_line(before)):
        is_wait = (
            text.lstrip().startswith("Wait") and _is_prose(text) and _SECOND_THOUGHT.search(text)
        )
        return tag[0] == "</answer>" and bool(is_wait or _leads_to_answer(text))
    return (
        (_is_prose(text) and bool(_SECOND_THOUGHT.search(text)))
        or _leads_to_answer(text)
        or _closes_answer(before, text)
        or (ends_turn and _finishes_turn(before, text))
    )


def split_output(before: str, text: str) -> tuple[str, str]:
    """Return the tool's output in masked `text`, and a forced end of the reasoning after it."""
    closing = _REASONING_END.search(text) if _ends_reasoning(text) else None
    if closing is None or len(tail := text[closing.end() :]) > _MAX_PHRASE_CHARS:
        return text, ""
    tags = list(_MARKUP.finditer(text, 0, closing.start()))
    start = tags[-1].end() if len(tags) > 1 else 0
    has_phrase = _announces_end("" if start else before, text[start : closing.start()])
    is_budget = has_phrase and not split_reasoning(before).closed and not _MARKUP.search(tail)
    if tail.strip() and not (is_budget or _leads_to_answer(tail)):
        return text, ""
    start = start if has_phrase else closing.start()
    return text[:start], text[start:].lstrip()


def _ends_reasoning(text: str) -> bool:
    """Return whether `text` closes reasoning that began before it."""
    return bool(split_reasoning(text).prefill)


def _announces_end(before: str, phrase: str) -> bool:
    """Return whether `phrase`, between `before` and the end of the reasoning, is the trainer's."""
    last_line = _get_last_line(before)
    if _CLOSING_TAG.search(last_line) and not last_line.endswith("</answer>"):
        return not phrase.strip()
    is_notice = _NOTICE.fullmatch(phrase.strip()) and not _MAY_END_CALL.search(last_line)
    return bool(is_notice) or _is_prose(phrase)


def _get_last_line(text: str) -> str:
    return text.rstrip().rpartition("\n")[2][-_MAX_PHRASE_CHARS:]


def _is_prose(text: str) -> bool:
    return len(text) <= _MAX_PHRASE_CHARS and not _NOT_PROSE.search(text)


def _leads_to_answer(text: str) -> bool:
    """Return whether `text` is a phrase that stops where the final answer begins."""
    last = next((m for m in _LEAD_IN.finditer(text) if m.end() == len(text)), None)
    return last is not None and _is_prose(text[: last.start()])


def _closes_answer(before: str, text: str) -> bool:
    opening = "<answer>" if "<" in text else "\\boxed{"
    return bool(_ANSWER_END.fullmatch(text)) and opening in before


def _finishes_turn(before: str, text: str) -> bool:
    """Return whether `text`, which a stop token follows, reads as the rest of the policy's text."""
    if _MARKUP.search(text) or text[-1].isspace():
        return False
    last_line = _get_last_line(before)
    if _LEAD_IN.match(text) or _leads_to_answer(last_line):
        return True
    if not re.search(r"\w", text):
        return False
    is_same_line = "\n" not in before[-1:] + text[:1]
    return bool(_MID_TEXT.search(last_line)) and (is_same_line or _is_prose(text))
