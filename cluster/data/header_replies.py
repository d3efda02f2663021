"""Reads replies whose markup was not learned, as those of Kimi K2 and DeepSeek V4.

Such a reply is the text between the policy's stop token and the next header of the policy's turn.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator
from functools import lru_cache

from cluster.data.replies import Part
from cluster.data.text.generation import THINK, strip_trailing
from cluster.data.text.grammar import OPEN, Edge, Match, Slot, compile_alternatives
from cluster.data.text.template_parser import TemplateParser

_DEEPSEEK_HEADER = "<｜Assistant｜>"
"""DeepSeek V4 has no template. Its trainers write the turns with code."""
_DEEPSEEK_OPENING = "<｜(User)｜>"
_DEEPSEEK_RESULT = re.compile(r"(?s)<tool_result>(.*?)</tool_result>(?:\n\n|\Z)")
_END_THINK = "</think>"
_NOTHING = "(?!)"


class HeaderReader:
    """Finds and reads replies by the header with which they open the policy's next turn.

    Attributes:
        header: Matches that header. It matches nothing if an ordinary turn may have the header:
            in plain words, or after the reasoning, as gpt-oss writes it.
    """

    def __init__(self, parser: TemplateParser) -> None:
        self._parser = parser
        markup = parser.markup
        self._is_deepseek = not markup.header and parser.has_token(_DEEPSEEK_HEADER)
        header = markup.stop.split(markup.header)[-1].lstrip()  # without the user's closing
        has_marker = any(marker in header for marker in markup.markers)
        opening = _NOTHING
        if self._is_deepseek:
            header = _DEEPSEEK_HEADER
            opening = _DEEPSEEK_OPENING
        elif not has_marker or parser.writes_inside_turn(header):
            header = ""
        elif named := re.fullmatch(rf"(?s)(?:{markup.role_token.pattern})\w+(\W.*)", header):
            any_role = rf"(?:{markup.role_token.pattern})([\w.:-]{{1,200}}){re.escape(named[1])}"
            opening = f"(?!{re.escape(header)}){any_role}"
        self.header = compile_alternatives(filter(None, [header]))
        self._edge_text = header
        self._opening = re.compile(opening)
        turn_end = compile_alternatives(markup.turn_ends)
        self._stop_and_opening = re.compile(rf"({turn_end.pattern})\s*+(?={opening})")

    def split(self, text: str, stops: Collection[str]) -> list[Part]:
        """Split `text` into turns and replies.

        Args:
            text: Starts with a turn of the policy.
            stops: The tokens that end a turn even if no message is opened after them.
        """
        stop = compile_alternatives(stops)
        parts: list[Part] = []
        start = 0
        position = 0
        for header in self.header.finditer(text):
            end = self._find_turn_end(text[position : header.start()], stop)
            if end is not None:
                reply = self._read(text[position + end : header.start()])
                parts += [text[start : position + end], reply]
                start = self._skip_closed_reasoning(text, header.end())
            position = header.end()
        return [*parts, text[start:]]

    def split_messages(self, turn: str, stops: Collection[str]) -> tuple[str, list[Slot]]:
        """Return `turn` up to one of `stops` that opens a message, and the messages after it."""
        for found in self._stop_and_opening.finditer(turn):
            if found[1] in stops:
                return turn[: found.end(1)], self._read(turn[found.end() :]).slots
        return turn, []

    def read_masked(self, text: str) -> tuple[Match, str] | None:
        """Return the reply in masked `text` and the next turn's start, or None without a header."""
        header = max(self.header.finditer(text), key=re.Match.start, default=None)
        if header is None:
            return None
        start = text[self._skip_closed_reasoning(text, header.end()) :]
        is_reasoning = start.lstrip().startswith(THINK) and _END_THINK not in start
        if not (is_reasoning or self._parser.is_unstarted(start)):
            return None  # A tool has quoted the header.
        return self._read(text[: header.start()]), start

    def find_prefill(self, prompt: str) -> str:
        """Return the start of the policy's turn in a prompt that cannot be parsed."""
        if self._is_deepseek and prompt.endswith(_DEEPSEEK_HEADER + THINK):
            return THINK
        return self._parser.find_prefill(prompt)

    def has_opening(self, text: str) -> bool:
        """Return whether `text` has the markup with which a message starts."""
        return bool(self._opening.search(text))

    def _find_turn_end(self, text: str, stop: re.Pattern[str]) -> int | None:
        """Return where a reply starts in `text`, which a header follows, or None if none does."""
        body = strip_trailing(text, self._parser.markup.stops)
        # A policy may sample a padding token or spell a stop token, and then go on.
        if found := self._stop_and_opening.search(body):
            return found.end(1)
        if found := stop.search(body):
            return found.end()
        if len(body) < len(text) and (found := self._opening.search(body)):
            return found.start()  # The turn was cut off, and only the reply has a stop token.
        return None

    def _skip_closed_reasoning(self, text: str, position: int) -> int:
        """Skip the tag with which DeepSeek's header turns reasoning off."""
        is_closed = self._is_deepseek and text.startswith(_END_THINK, position)
        return position + len(_END_THINK) if is_closed else position

    def _read(self, reply: str) -> Match:
        messages = list(self._list_messages(reply)) or [("result", "")]
        slots = [Slot(Edge(kind, self._edge_text, OPEN), t.strip(), t) for kind, t in messages]
        return Match(slots, len(reply))

    def _list_messages(self, reply: str) -> Iterator[tuple[str, str]]:
        """Yield the kind and the text of each message, without the markup around it."""
        stops = self._parser.markup.stops
        stop = self._parser.markup.stop.match(reply)  # A trainer may mask the policy's stop token.
        unopened, *opened = self._opening.split(reply[stop.end() if stop else 0 :])
        if (text := strip_trailing(unopened, stops)).strip():
            yield "result", text
        for role, text in zip(opened[::2], opened[1::2], strict=True):
            text = strip_trailing(text, stops)
            if self._is_deepseek:
                yield from _split_deepseek_turn(text)
            else:
                yield "user" if role == "user" else "result", text


@lru_cache(maxsize=4)
def get_header_reader(parser: TemplateParser) -> HeaderReader:
    """Return the reader for a template, which is created at its first use."""
    return HeaderReader(parser)


def _split_deepseek_turn(text: str) -> Iterator[tuple[str, str]]:
    """Yield the tool results with which a user's turn starts, and then the user's own text."""
    position = 0
    while result := _DEEPSEEK_RESULT.match(text, position):
        yield "result", result[1]
        position = result.end()
    if not position or text[position:].strip():
        yield "user", text[position:]
