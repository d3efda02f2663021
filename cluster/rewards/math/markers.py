r"""Markers of a mathematical result: `<answer>`, GLM's box tokens, `####` and `\boxed{}`."""

from __future__ import annotations

import re
from itertools import pairwise
from typing import NamedTuple

from cluster.rewards.math.notation import CJK

BOX_START = "<|begin_of_box|>"
BOX_END = "<|end_of_box|>"
"""The tokens between which GLM's vision models write their result."""
MAX_BOX_GAP = 10
"""Boxes form a list within this distance in characters, as in math-verify."""
MAX_LIST_GAP = 70
"""The same if a comma, "and" or "or" separates them."""
MAX_LIST_ITEMS = 50
"""More boxes come from a model that repeats itself, so each distinct one is parsed once."""

_LATEX_COMMAND = re.compile(r"\\(?:text\w*|mathrm|mbox|begin|end)\s*\{[^{}]*\}|\\[A-Za-z]+")
_WORD = re.compile(rf"(?<!\S)(?:[^\W\d_]{{3,}}|is|or|[Ss]o|\w+'s)[.,:!]?(?!\S)|[A-Za-z]:|[{CJK}]")
_QUANTITY = re.compile(r"-?[\d.,]*\d [a-z]+\s*")
_BRACE = re.compile(r"\\boxed\s*\{|\\[\\{}]|[{}]")


class Box(NamedTuple):
    r"""The position and the content of a `\boxed{}`."""

    start: int
    end: int
    content: str


def extract_marked_result(text: str) -> str:
    """Return the last `<answer>` element, GLM box or GSM8K `####` line, or else the whole text."""
    text = _extract_element(text, "<answer>", "</answer>")
    text = _extract_element(text, BOX_START, BOX_END)
    _, marker, rest = text.rpartition("####")
    if not marker or not rest.strip():
        return text
    line, _, following = rest.strip().partition("\n")
    has_title = has_words(line.replace("*", "")) and not _QUANTITY.fullmatch(line)
    is_heading = following and ("\\boxed" in following or line.endswith(".") or has_title)
    is_remark = "\\boxed" in text and has_words(line)
    return text if is_heading or is_remark else line


def _extract_element(text: str, opening: str, closing: str) -> str:
    _, tag, rest = text.rpartition(opening)
    # The closing tag is missing when it was the stop string of the generation.
    element = rest.partition(closing)[0]
    return element if tag and element.strip() else text


def remove_box_tokens(text: str) -> str:
    """Return the text without GLM's box tokens."""
    return text.replace(BOX_START, "").replace(BOX_END, "")


def has_words(text: str) -> bool:
    """Return whether text has words outside its LaTeX commands."""
    return _WORD.search(_LATEX_COMMAND.sub("0", text)) is not None


def find_boxes(text: str) -> list[Box]:
    """Return the innermost boxes that are not empty, in one pass over the text."""
    boxes: list[Box] = []
    opening = None
    depth = 0
    for brace in _BRACE.finditer(text):
        if brace[0].startswith("\\boxed"):
            opening = brace
            depth = 1
        elif opening:
            depth += (brace[0] == "{") - (brace[0] == "}")
            if depth == 0:
                boxes.append(
                    Box(opening.start(), brace.end(), text[opening.end() : brace.start()].strip())
                )
                opening = None
    # A box that lacks an inner brace ends at the last one. A box that was cut off has none.
    if opening and (end := len(text.rstrip("$\\]). \n"))) and text[end - 1] == "}":
        boxes.append(Box(opening.start(), end, text[opening.end() : end - 1]))
    return [box for box in boxes if box.content]


def join_boxes(text: str, boxes: list[Box]) -> str:
    """Return the list that ends with the last box, without immediate repetitions."""
    items = [boxes[-1].content]
    for box, previous in pairwise(reversed(boxes)):
        gap = text[previous.end : box.start]
        is_new = previous.content != box.content
        is_listed = (
            is_new and len(gap) < MAX_LIST_GAP and re.search(r"[,;]|\b(?:and|or|q?quad)\b", gap)
        )
        # A sentence that introduces a list ends it.
        if not (is_listed or len(gap) < MAX_BOX_GAP) or (
            len(items) > 1 and re.search(r"\.\s|\n\n", gap) and has_words(gap)
        ):
            break
        items += [previous.content] * is_new
    items.reverse()
    return ", ".join(items if len(items) <= MAX_LIST_ITEMS else dict.fromkeys(items))
