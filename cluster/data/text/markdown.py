"""Finds the code in a model's Markdown, whose fences may follow text or be left open."""

from __future__ import annotations

import re
from collections.abc import Iterator

_STARTS_LINE_OR_FOLLOWS_TAG = r"(?:^|(?<=[>\]]))[ \t]*+"
_ENDS_LINE_WITH_LANGUAGE = r"(?<!`)(?=`++\w++\r?$)"
_STARTS_NO_SPAN = r"(?![^`\n<]*+`)"
_FENCE = re.compile(
    f"(?:{_STARTS_LINE_OR_FOLLOWS_TAG}|{_ENDS_LINE_WITH_LANGUAGE})"
    rf"(?P<marks>```++){_STARTS_NO_SPAN}(?P<language>[\w{{]?)",
    re.MULTILINE,
)
"""A fence, unlike backticks that a sentence or a string mentions."""
_SPAN = re.compile(r"`[^`\n]+`")


def blank_code(text: str) -> str:
    """Return `text` with spaces in place of its code blocks and code spans."""
    pieces: list[str] = []
    position = 0
    for start, end in _iter_blocks(text):
        pieces += [text[position:start], " " * (end - start)]
        position = end
    without_blocks = "".join(pieces) + text[position:]
    return _SPAN.sub(lambda span: " " * len(span[0]), without_blocks)


def _iter_blocks(text: str) -> Iterator[tuple[int, int]]:
    """Yield the bounds of each closed block. A fence that names a language closes nothing."""
    opening: re.Match[str] | None = None
    for fence in _FENCE.finditer(text):
        is_nested = opening and len(fence["marks"]) < len(opening["marks"])
        if is_nested:
            continue
        if opening and not fence["language"]:
            yield opening.start(), fence.end()
            opening = None
        else:
            opening = fence
