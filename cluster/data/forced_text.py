"""Tells text that a trainer forced into the policy's turn from a tool's output.

Both have the loss mask 0, which only means that they are not trained on. Where neither a stop token
nor turn markers separate masked text from the turn, the text itself has to show who wrote it.
"""

from __future__ import annotations

import re

from cluster.data.response import split_reasoning

_TAIL_CHARS = 2000
"""How much of the end of a turn is searched for a call."""
_TOOL_TAG = r"(?!(?:seed:)?think>|answer>)([A-Za-z][\w:-]{0,40})"
_OUTPUT_START = re.compile(
    rf"\s*+(?:<{_TOOL_TAG}[ >]|<\|\w*(?:result|output|response|observation)\w*\|>"
    rf"|(?i:```output|(?:observation|output|result|tool|user)[ \d]{{0,4}}:))"
)
_CLOSING_TAG = re.compile(rf"</{_TOOL_TAG}>")
_TAGGED_CALL = re.compile(rf"{_CLOSING_TAG.pattern}\Z")
_UNTAGGED_CALL = re.compile(
    r'(?m)(?:```|\{\s*+"(?s:.*)\}\]?|^Action[\w ]{0,8}:.*|\b[a-z_][\w.]{3,40}[(\[].*[)\]])\Z'
)
_FORCING = re.compile(r"\A\s*+Wait\b|(?:\bWait,?|(?i:answer(?: is)?)[*:]{1,3}|\\boxed\{)\s*\Z")
_LEAD_IN = re.compile(r"[,:{] ?\Z")


def is_forced(before: str, text: str, after: str) -> bool:
    """Return whether masked `text` is part of the policy's turn.

    Args:
        before: The turn so far, with its prefill.
        text: Masked text without turn markers.
        after: What the policy wrote next, or the stop token that ends the masked text.
    """
    tail = before.rstrip()[-_TAIL_CHARS:]
    if _OUTPUT_START.match(text) or _TAGGED_CALL.search(tail):
        return False
    # The start of the output may be the stop string, which the policy writes.
    is_call = _UNTAGGED_CALL.search(tail) or _OUTPUT_START.fullmatch(tail.rpartition("\n")[2])
    is_reasoning = not split_reasoning(before).closed
    # A budget can run out anywhere, also after text that resembles a call.
    if ends_reasoning(text):
        return is_reasoning or not is_call
    if _CLOSING_TAG.search(text):
        return False
    if _FORCING.search(text):
        return True
    if is_call:
        return False
    if is_reasoning or _LEAD_IN.search(text) or ends_reasoning(after):
        return True
    starts_line = "\n" in (before[-1:], text[:1])
    ends_line = "\n" in (text[-1:], after[:1])
    return bool(after) and not (starts_line and ends_line)


def split_output(text: str) -> tuple[str, str]:
    """Return a tool's output, and a forced end of the reasoning that follows its closing tag."""
    opening = _OUTPUT_START.match(text)
    if opening and opening[1]:
        output, closing, rest = text.rpartition(f"</{opening[1]}>")
        if closing and ends_reasoning(rest):
            return output + closing, rest.lstrip()
    return text, ""


def ends_reasoning(text: str) -> bool:
    """Return whether `text` closes reasoning that began before it."""
    return bool(split_reasoning(text).prefill)
