"""The grammar of a chat template: a graph of slots, joined by the text that the template writes.

The graph is learned from rendered probe chats (see `probes`). Matching a text finds a path through
it. A path is only a proposal, which `TemplateParser` checks by rendering it.
"""

from __future__ import annotations

import ast
import json
import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from cluster.data.serialized import load_json
from cluster.data.text.probes import ECHO, ESCAPED

START, END, OPEN, CLOSED = "start", "end", "open", "closed"
"""Empty slots: the two ends of a text, and the two ends of what a policy generates in one turn."""
_PREFERENCE = ("user", "value", "default")
"""Of the slots that follow the same text, these are tried first. Gemma's first user message might
begin with a system message, but nothing shows that it does."""
_JSON_KINDS = ("tool", "function", "arguments")
_VALUE_KINDS = ("value", "default")
_WORD_KINDS = ("name", "id", "key", "toolname", "param", "type", "item")
_DEFINITION_KEYS = (("type", "function"), ("name", "parameters"), ("name", "description"))
_WORD = re.compile(r"""[^\s<>"'`(){}\[\],=]{1,200}""")
_DATE = re.compile(r"[^\n]{1,40}")
_VALUE_START = re.compile(r"[-\d\[{]|[Tt]rue|[Ff]alse|null|None")
WORK_PER_CHAR = 40
"""A search gives up after `MIN_WORK + WORK_PER_CHAR * len(text)` characters: in linear time."""
MIN_WORK = 100_000
STEP_WORK = 100
"""The characters that each step of a search counts in addition."""


class Edge(NamedTuple):
    """The template's `text` between a slot of the kind `source` and one of the kind `target`."""

    source: str
    text: str
    target: str


class Slot(NamedTuple):
    """A slot of a matched text.

    Attributes:
        edge: The edge that leads to the next slot. Its source is this slot's kind.
        value: The slot's content: text, or the decoded value if the slot holds JSON.
        text: The content as it was written.
    """

    edge: Edge
    value: Any
    text: str


class Match(NamedTuple):
    """A path through the grammar, and the position in the text at which it ends."""

    slots: list[Slot]
    end: int


def compile_alternatives(texts: Iterable[str]) -> re.Pattern[str]:
    """Return a regex that matches the longest of `texts`, and nothing if there are none."""
    longest_first = sorted(set(texts), key=lambda text: (-len(text), text))
    return re.compile("|".join(map(re.escape, longest_first)) or "(?!)")


class Grammar:
    """The edges of a template, indexed for `Search`.

    Args:
        edges: The graph.
        markers: Matches the template's turn markers, which no slot may contain.
    """

    def __init__(self, edges: Collection[Edge], markers: re.Pattern[str]) -> None:
        self._markers = markers
        self._edges: dict[str, list[Edge]] = defaultdict(list)
        for edge in sorted(edges, key=lambda e: (-len(e.text), e.target not in _PREFERENCE, e)):
            self._edges[edge.source].append(edge)
        self._next_text = {
            kind: compile_alternatives(edge.text for edge in outgoing if edge.text)
            for kind, outgoing in self._edges.items()
        }

    def list_edges(self, source: str) -> list[Edge]:
        """Return the edges that leave a slot of the kind `source`, the longest text first."""
        return self._edges.get(source, [])

    def find_markers(self, text: str) -> list[int]:
        """Return the positions of the turn markers in `text`."""
        return [marker.start() for marker in self._markers.finditer(text)]

    def find_edge_text(self, source: str, text: str, position: int) -> int:
        """Return the next position at which the text of an edge of `source` starts, or -1."""
        pattern = self._next_text.get(source)
        found = pattern.search(text, position) if pattern else None
        return found.start() if found else -1


class Search:
    """Finds paths through a grammar for one text. All of its matches share one limit on work."""

    def __init__(self, grammar: Grammar, text: str) -> None:
        self._grammar = grammar
        self._text = text
        self._limits = [*grammar.find_markers(text), len(text)]
        self._visited: set[tuple[str, int]] = set()
        self.work_left = MIN_WORK + WORK_PER_CHAR * len(text)

    def match(
        self,
        source: str = START,
        position: int = 0,
        may_stop: Callable[[int], bool] | None = None,
        shortest: bool = False,
    ) -> Match | None:
        """Find a path from a slot of the kind `source` at `position` to the end of the text.

        Each slot is as short as the rest of the path allows.

        Args:
            may_stop: Says whether the path may instead end at this position of an `OPEN` slot.
            shortest: Whether to stop at the first `OPEN` slot, rather than the last possible one.
        """
        text = self._text
        visited = self._visited
        path: list[Slot] = []
        stack = [(source, position, self._steps(source, position))]
        while stack and self.work_left > 0:
            kind, start, steps = stack[-1]
            step = None if shortest and kind == OPEN else next(steps, None)
            if step is None:
                if kind == OPEN and (shortest or (may_stop and may_stop(start))):
                    return Match(path, start)
                stack.pop()
                del path[-1:]
                continue
            slot, end = step
            target = slot.edge.target
            if target == END:
                if end == len(text):
                    return Match([*path, slot], end)
            elif (target, end) not in visited:
                visited.add((target, end))
                path.append(slot)
                stack.append((target, end, self._steps(target, end)))
        return None

    def _steps(self, kind: str, start: int) -> Iterator[tuple[Slot, int]]:
        """Yield each way to fill the slot at `start`, with the position of the next slot."""
        text = self._text
        edges = self._grammar.list_edges(kind)
        for end in self._find_ends(kind, start):
            self.work_left -= STEP_WORK + end - start
            if self.work_left <= 0:
                return
            matching = [
                edge
                for edge in edges
                if text.startswith(edge.text, end)
                and (edge.text or edge.target == END or not _is_free_text(kind))
            ]
            if kind in ("tool", "function"):  # Llama writes the same text before a user message.
                free = [e.text for e in matching if _is_free_text(e.target)]
                again = [e for e in matching if e.target == kind and e.text in free]
                matching = [e for e in again if self._defines(e, end)] or matching
            try:
                value = _decode(kind, text[start:end]) if matching else None
            except (ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
                continue
            for edge in matching:
                yield Slot(edge, value, text[start:end]), end + len(edge.text)

    def _defines(self, edge: Edge, position: int) -> bool:
        """Return whether a tool definition follows `edge`, rather than any other JSON or text."""
        start = position + len(edge.text)
        for end in self._find_ends(edge.target, start):
            with suppress(ValueError, RecursionError):
                keys = _decode(edge.target, self._text[start:end]).keys()
                return any(keys >= {*each} for each in _DEFINITION_KEYS)
        return False

    def _find_ends(self, kind: str, start: int) -> Iterator[int]:
        text = self._text
        limit = self._limits[bisect_left(self._limits, start)]
        if kind in (START, OPEN, CLOSED):
            yield start
        elif kind in _JSON_KINDS:
            self.work_left -= (limit - start) // STEP_WORK
            try:
                yield start + json.JSONDecoder().raw_decode(text[start:limit])[1]
            except (ValueError, RecursionError):
                self.work_left -= limit - start
        elif _is_free_text(kind) or (kind in _VALUE_KINDS and _VALUE_START.match(text, start)):
            end = start - 1
            while 0 <= (end := self._grammar.find_edge_text(kind, text, end + 1)) <= limit:
                yield end
            self.work_left -= (len(text) if end < 0 else end) - start
            if limit == len(text):
                yield limit
        elif kind not in _VALUE_KINDS and (
            word := (_DATE if kind == "date" else _WORD).match(text, start)
        ):
            yield from range(start + 1, min(word.end(), limit) + 1)


def _is_free_text(kind: str) -> bool:
    return not (
        kind in (START, OPEN, CLOSED, "date", *_VALUE_KINDS, *_JSON_KINDS, *_WORD_KINDS)
        or kind.startswith(ECHO)
    )


def _decode(kind: str, text: str) -> Any:
    """Return the value of a slot. Raises one of the errors of `json.loads` and `literal_eval`."""
    if kind.endswith(ESCAPED):
        try:
            return json.loads(f'"{text}"', strict=False)
        except ValueError:
            return str(ast.literal_eval(f"'{text}'"))
    if kind in _VALUE_KINDS:
        try:
            return load_json(text)
        except ValueError:
            return load_json(json.dumps(ast.literal_eval(text)))
    if kind in _JSON_KINDS:
        value = load_json(text)
        if not isinstance(value, dict):
            raise ValueError("not an object")
        return value
    return text
