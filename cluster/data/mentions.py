"""Tells a placeholder that stands for an image from one that a text only talks about.

Text never proves that an image was lost, so there are three grades: a mention, a placeholder that
may be either, and one that stands where only a template or a processor puts it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from cluster.data.media import PLACEHOLDER

_QUOTES = ("``", '""', "''", "\u201c\u201d", "\u2018\u2019")
_NAMED_AS_MARKUP = re.compile(r" (?:tag|element|token|placeholder)s?\b")
_CLOSINGS = {f"<{name}>": f"</{name}>" for name in ("image", "video", "audio")}
_MEDIA_MARKUP = re.compile(
    r"(?:<[|/]?(?=\w{0,20}(?i:vision|image|img|video|audio|media))\w{1,40}\|?>)++"
)
"""Matches placeholders with the tokens around them, such as `<|vision_start|>`."""
_CHAT_MARKUP = re.compile(r"<\|\w{1,40}\|>|<start_of_turn>")
_CODE_DELIMITER = re.compile(r"`++|~{3,}+")
_FENCE_CHARS = 3
_CONTINUED = re.compile(r"[\w:=] ")


def has_marker(text: str, pattern: re.Pattern[str]) -> bool:
    """Return whether `text` has a match of `pattern` that the words next to it do not quote."""
    closed_at = _find_last_closings(text)
    return not all(_is_mention(match, closed_at) for match in pattern.finditer(text))


def may_stand_for_media(text: str, pattern: re.Pattern[str] = PLACEHOLDER) -> bool:
    """Return whether a message has a match of `pattern` that is neither quoted nor code."""
    return any(_find_unquoted(text, pattern))


def stands_for_media(text: str, pattern: re.Pattern[str] = PLACEHOLDER) -> bool:
    """Return whether such a match is expanded, or opens or ends a line outside a pasted chat."""
    is_pasted = _CHAT_MARKUP.search(_MEDIA_MARKUP.sub("", text)) is not None
    return any(
        len(pattern.findall(markup[0])) > 1 or (_is_beside_text(markup) and not is_pasted)
        for markup in _find_unquoted(text, pattern)
    )


def _find_unquoted(text: str, pattern: re.Pattern[str]) -> Iterator[re.Match[str]]:
    if not pattern.search(text):
        return
    closed_at = _find_last_closings(text)
    for start, end in _find_prose(text):
        for markup in _MEDIA_MARKUP.finditer(text, start, end):
            if _has_match(markup, pattern) and not _is_mention(markup, closed_at):
                yield markup


def _has_match(markup: re.Match[str], pattern: re.Pattern[str]) -> bool:
    """A pattern may depend on the character after it, as `$` does."""
    found = pattern.search(markup.string, markup.start(), markup.end() + 1)
    return found is not None and found.end() <= markup.end()


def _find_prose(text: str) -> Iterator[tuple[int, int]]:
    """Yield the spans outside Markdown's code. A delimiter that nothing closes opens no code."""
    delimiters = list(_CODE_DELIMITER.finditer(text))
    following: dict[str, re.Match[str]] = {}
    closings = {}
    for delimiter in reversed(delimiters):
        closings[delimiter.start()] = following.get(delimiter[0])
        following[delimiter[0]] = delimiter
    position = 0
    for opening in delimiters:
        closing = closings[opening.start()]
        if opening.start() < position or closing is None:
            continue
        if len(opening[0]) >= _FENCE_CHARS or text.find("\n", opening.end(), closing.start()) < 0:
            yield position, opening.start()
            position = closing.end()
    yield position, len(text)


def _find_last_closings(text: str) -> dict[str, int]:
    return {tag: text.rfind(closing) for tag, closing in _CLOSINGS.items()}


def _is_mention(match: re.Match[str], closed_at: Mapping[str, int]) -> bool:
    """Return whether a match is quoted, is called a tag, or is closed as in HTML."""
    text = match.string
    start, end = match.span()
    is_quoted = text[start - 1 : start] + text[end : end + 1] in _QUOTES
    is_named = _NAMED_AS_MARKUP.match(text, end) is not None
    is_closed = any(at > start and tag in match[0] for tag, at in closed_at.items())
    return is_quoted or is_named or is_closed


def _is_beside_text(markup: re.Match[str]) -> bool:
    text = markup.string
    start, end = markup.span()
    before = text[max(0, start - 2) : start]
    ends_line = text[end : end + 1] in ("", "\n") and not _CONTINUED.fullmatch(before)
    return before[-1:] in ("", "\n") or ends_line
