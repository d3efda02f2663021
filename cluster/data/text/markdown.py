"""Finds the code in a model's Markdown, whose fences may follow text or be left open."""

from __future__ import annotations

import re

_STARTS_LINE_OR_FOLLOWS_TAG = r"(?:^|(?<=[>\]]))[ \t]*+"
_ENDS_LINE_WITH_LANGUAGE = r"(?<!`)(?=`++\w[\w+#-]*+[ \t\r]*+$)"
_STARTS_NO_SPAN = r"(?![^`\n<]*+`)"
_FENCE = re.compile(
    f"(?:{_STARTS_LINE_OR_FOLLOWS_TAG}|{_ENDS_LINE_WITH_LANGUAGE})"
    rf"(?P<marks>```++){_STARTS_NO_SPAN}(?P<starts_language>[\w{{]?)",
    re.MULTILINE,
)
"""Backticks that start a line, follow a tag, or end a line with a language. Backticks that a
sentence or a string mentions do not match, nor does a span that is closed before the next tag."""
_SPAN = re.compile(r"`[^`\n]+`")


def blank_code(text: str) -> str:
    """Return `text` with spaces in place of its code blocks and code spans."""
    pieces: list[str] = []
    position = 0
    for start, end in _find_blocks(text):
        pieces += [text[position:start], " " * (end - start)]
        position = end
    without_blocks = "".join(pieces) + text[position:]
    return _SPAN.sub(lambda span: " " * len(span[0]), without_blocks)


def _find_blocks(text: str) -> list[tuple[int, int]]:
    """Return the bounds of each closed block. A fence that names a language closes nothing.

    If a fence without a language is left open, it was meant to close a block. The fences before it
    were then paired wrongly, so their blocks do not count.
    """
    blocks: list[tuple[int, int]] = []
    opening: re.Match[str] | None = None
    for fence in _FENCE.finditer(text):
        is_nested = opening and len(fence["marks"]) < len(opening["marks"])
        if is_nested:
            continue
        if opening and _is_bare(fence):
            blocks.append((opening.start(), fence.end()))
            opening = None
            continue
        if opening and _is_bare(opening):
            blocks.clear()
        opening = fence
    return [] if opening and _is_bare(opening) else blocks


def _is_bare(fence: re.Match[str]) -> bool:
    return not fence["starts_language"]
