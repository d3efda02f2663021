"""Reads what a trainer appended to a rollout between the policy's turns.

Trainers do not always write a reply as the policy's template does. It may follow any stop token or
none, lack the quotes around a result, or have no markup at all.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import lru_cache

from cluster.data.text.generation import THINK
from cluster.data.text.grammar import (
    CLOSED,
    END,
    OPEN,
    START,
    Edge,
    Grammar,
    Match,
    Search,
    Slot,
    compile_alternatives,
)
from cluster.data.text.learning import Markup
from cluster.data.text.probes import ESCAPED

Part = str | Match
"""A turn of the policy, or a reply. A rollout alternates between them, and starts with a turn."""

_RESULT = "result"


class ReplyReader:
    """Finds and reads replies by the text with which one template opens and closes them."""

    def __init__(self, markup: Markup) -> None:
        learned = [edge for edge in markup.learn_edges() if edge.source != START]
        edges = {*learned, *map(_remove_quotes, learned)}
        openings = set(_list_openings(markup, edges))
        closings = {edge.text for edge in edges if edge.target == OPEN and edge.text.strip()}
        self._grammar = Grammar(edges | openings, compile_alternatives(markup.markers))
        self._opening = compile_alternatives(edge.text for edge in openings)
        self._closing = compile_alternatives(closings)
        self._stop = markup.stop

    def split(self, text: str) -> list[Part]:
        """Split `text` at each opening of a reply that a closing follows.

        Adding text never lowers the number of replies, so a policy cannot hide the trainer's.
        """
        parts: list[Part] = []
        start = 0
        while (opening := self._opening.search(text, start)) and (
            closing := self._closing.search(text, opening.end())
        ):
            reply = text[opening.start() : closing.end()]
            match = self.match(reply)
            if match is None or match.end < len(reply):
                match = self.wrap(reply)
            parts += [text[start : opening.start()], match]
            start = closing.end()
        return [*parts, text[start:]]

    def count_openings(self, text: str) -> int:
        """Return how many replies `text` opens, whether or not it closes them."""
        return len(self._opening.findall(text))

    def match(self, text: str) -> Match | None:
        """Match the reply in the template's markup with which `text` starts, if there is one."""
        return Search(self._grammar, text).match(START, self._find_opening(text), shortest=True)

    def wrap(self, text: str) -> Match:
        """Match `text` as one tool result, without the markup at its two ends."""
        opening = self._opening.match(text, self._find_opening(text))
        start = opening.end() if opening else 0
        stop = len(text)
        end = len(text)
        closings = list(self._closing.finditer(text, start)) if opening else []
        if closings and has_only_tags(text[closings[-1].end() :]):
            stop, end = closings[-1].span()
        content = text[start:stop]
        return Match([Slot(Edge(_RESULT, "", OPEN), content.strip(), content)], end)

    def _find_opening(self, text: str) -> int:
        """Return the position after the space and stop tokens that precede an opening."""
        opening = self._opening.search(text)
        is_first = opening and not self._stop.sub("", text[: opening.start()]).strip()
        return opening.start() if opening and is_first else 0


@lru_cache(maxsize=4)
def get_reply_reader(markup: Markup) -> ReplyReader:
    """Return the reader for a template, which is created at its first use."""
    return ReplyReader(markup)


def has_only_tags(text: str) -> bool:
    """Return whether `text` is blank apart from `<think>` tags."""
    return not text.replace(THINK, "").replace("</think>", "").strip()


def _remove_quotes(edge: Edge) -> Edge:
    source, text, target = edge
    if source == _RESULT + ESCAPED:
        source = _RESULT
        text = text.removeprefix('"')
    if target == _RESULT + ESCAPED:
        text = text.removesuffix('"')
        target = _RESULT
    return Edge(source, text, target)


def _list_openings(markup: Markup, edges: Collection[Edge]) -> Iterator[Edge]:
    """Yield the edges that open a reply, without the stop token unless nothing else marks them."""
    after_stop = [edge for edge in edges if edge.source == CLOSED]
    in_plain_words = [edge for edge in edges if (edge.source, edge.target) == ("assistant", "user")]
    for _, text, target in after_stop or in_plain_words:
        stop = markup.stop.match(text)
        rest = text[stop.end() if stop else 0 :].lstrip()
        has_token = markup.cut_after_token(f"{rest} ") != f"{rest} "
        if target != END and text.strip():
            yield Edge(START, rest if has_token else text.lstrip(), target)
