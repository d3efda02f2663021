"""Learns a chat template's markup by rendering probe chats with it."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from os.path import commonprefix
from typing import Any

from cluster.data.text.generation import strip_empty_reasoning, strip_trailing
from cluster.data.text.grammar import CLOSED, END, OPEN, START, Edge, compile_alternatives
from cluster.data.text.probes import DATE, ESCAPED, Probes, split_rendering
from cluster.types import ChatWithTools

Render = Callable[[ChatWithTools, bool], str | None]
"""Renders a chat, with or without the generation prompt. Returns None if the template fails."""
Variables = Mapping[str, Any]

DATE_VARIABLE = "date_string"
"""The template variable that replaces today's date. Llama reads it, and `Render` must apply it."""
_THINK_TAG = re.compile(r"</?think>")
_SWITCH = re.compile(r"(?<![.\w'\"])((?:enable_)?thinking|\w*(?:reasoning|thinking)_\w+)\b")
"""Matches the template variables with which trainers turn reasoning on or set its effort."""
_SWITCH_VALUES = (True, False, "none", "low", "medium", "high", "xhigh", "max")
_ROLES = ("system", "user", "assistant")
_RESPONSE_KINDS = ("assistant", "reasoning", "name", "id", "arguments", "key", "string", "value")


@dataclass(frozen=True, slots=True)
class Template:
    """A chat template, with the facts about its tokenizer that are needed to read its text.

    Attributes:
        render: Renders a chat.
        source: The Jinja source.
        tokens: The tokenizer's added tokens.
        special_tokens: Those of them that `skip_special_tokens` removes.
        bos: The tokens that may precede the first turn, other than `padding`.
        padding: The EOS and padding tokens, and the stop tokens of the generation config.
        other_stops: Further tokens that end a turn.
        skips_reasoning: Whether an empty `<think>` block only says that there is no reasoning.
            Otherwise it is part of what the policy wrote.
        round_trip: Encodes a text and decodes it again.
        pad: The tokenizer's padding token, unless generation also stops at it.
    """

    render: Render
    source: str
    tokens: Collection[str]
    special_tokens: Collection[str]
    bos: tuple[str, ...]
    padding: tuple[str, ...]
    other_stops: tuple[str, ...]
    skips_reasoning: bool
    round_trip: Callable[[str], str] = str
    pad: str | None = None


class Markup:
    """The text with which a chat template opens and closes turns.

    Attributes:
        header: The text between a user message and what the policy generates, or "" if the
            template's text cannot be read.
        markers: The added tokens that separate turns.
        stops: The tokens that end the policy's turn, and the padding tokens, the longest first.
        stop: Matches any of `stops`.
        turn_ends: `stops` without the tokens that only pad, after which generation goes on.
        role_token: Matches the added tokens that open a turn after one of `stops`.
        closing: The text after a final response.
        prefill: What the generation prompt writes after `header`, such as `<think>`.
        has_generation_prompt: Whether the template follows `add_generation_prompt`.
    """

    def __init__(self, template: Template) -> None:
        self._template = template
        leading = compile_alternatives([*template.bos, *template.padding])
        self._leading = re.compile(rf"(?:\s|{leading.pattern})*+")
        probes = Probes()
        prompt, turn = (self._render(probes.chat("U"), each) for each in (True, False))
        self.has_generation_prompt = prompt != turn
        chats = [probes.chat(turns) for turns in ("U", "UA", "UAU", "UR", "UC", "UCT", "UCTA")]
        rendered = [edge for chat in chats for edge in self._read_edges(chat, {})]
        # Gemma 4's first template writes reasoning only before a call.
        written = "".join(e.text for e in (*rendered, *self._read_edges(probes.chat("URC"), {})))
        self._tokens = compile_alternatives(
            token for token in template.tokens if token.strip() and token in written
        )
        self._headers = {kind: self._find_header(rendered, kind) for kind in ("user", "result")}
        self.header = self._headers["user"]
        self.prefill = _find_text(rendered, "user", OPEN).removeprefix(self.header)
        self.closing = _find_text(rendered, "assistant", END)
        between = self.header + _find_text(rendered, "assistant", "user")
        self.markers = [t for t in self._tokens.findall(between) if not _THINK_TAG.match(t)]
        written_stops = self._find_stops(rendered)
        stops = [*written_stops, *template.other_stops, *template.padding]
        pads = {stop for stop in stops if stop == template.pad or "pad" in stop.lower()}
        self.turn_ends = {*stops} - pads | {*written_stops}
        self.stops = tuple(sorted(set(stops), key=lambda stop: (-len(stop), stop)))
        self.stop = compile_alternatives(self.stops)
        after_stop = rf"(?:{self.stop.pattern})\s*({self._tokens.pattern})"
        self.role_token = compile_alternatives(re.findall(after_stop, written))

    def strip_start(self, text: str) -> str:
        """Remove the BOS tokens, padding and whitespace before the first turn."""
        leading = self._leading.match(text)
        return text[leading.end() :] if leading else text

    def cut_after_token(self, text: str) -> str:
        """Return `text` up to the end of its first added token."""
        token = self._tokens.search(text)
        return text[: token.end()] if token else text

    def learn_edges(self) -> dict[Edge, Variables]:
        """Return the edges of the template's grammar, each with variables that produce it."""
        probes = Probes()
        edges = dict[Edge, Variables]()
        chats = [*probes.plain_chats(), *probes.chats_with_calls()]
        chats += probes.chats_with_definitions()
        for variables in self._list_variants():
            for chat in chats:
                for edge in self._read_edges(chat, variables):
                    for part in self._split_edge(edge):
                        edges.setdefault(part, variables)
        # Templates trim or move some answers, so the probes may not show an answer on its own.
        edges.setdefault(Edge(OPEN, "", "assistant"), {})
        return edges

    def _list_variants(self) -> Iterator[Variables]:
        """Yield the template variables that make a difference, starting with none."""
        chat = Probes().chat("SUAU")
        seen = set()
        names = sorted(set(_SWITCH.findall(self._template.source)))
        for variables in [{}, *({name: value} for name in names for value in _SWITCH_VALUES)]:
            text = self._render(replace(chat, template_kwargs=variables), True)
            if not variables or (text is not None and text not in seen):
                seen.add(text)
                yield variables

    def _render(self, chat: ChatWithTools, generation_prompt: bool) -> str | None:
        dated = replace(chat, template_kwargs={DATE_VARIABLE: DATE, **chat.template_kwargs})
        return self._template.render(dated, generation_prompt)

    def _read_edges(self, chat: ChatWithTools, variables: Variables) -> Iterator[Edge]:
        """Yield the edges of a rendered probe. A generation prompt leads to `OPEN`."""
        is_prompt = chat.messages[-1]["role"] != "assistant" and self.has_generation_prompt
        for generation_prompt in (False, True) if is_prompt else (False,):
            text = self._render(replace(chat, template_kwargs=variables), generation_prompt)
            pairs, rest = split_rendering(self.strip_start(text or ""))
            source = START
            for before, kind in pairs:
                yield Edge(source, before, kind)
                source = kind
            if pairs:
                yield Edge(source, rest, OPEN if generation_prompt else END)

    def _find_header(self, edges: Sequence[Edge], source: str) -> str:
        """Return the text that always follows a `source` slot before the policy's turn."""
        texts = [
            edge.text
            for edge in edges
            if edge.source.removesuffix(ESCAPED) == source and _starts_response(edge.target)
        ]
        header = commonprefix(texts)  # noqa: RUF071
        for text in texts:
            tags = [tag.start() for tag in _THINK_TAG.finditer(text)]
            split = [t.start() for t in self._tokens.finditer(text) if t.end() > len(header)]
            header = header[: min([*tags, *split, len(header)])]
        prompt = _find_text(edges, source, OPEN)
        rest = _THINK_TAG.split(prompt.removeprefix(header))[0]
        if rest.strip() and not self._tokens.search(rest):
            # In plain words, the generation prompt may be spaced or worded unlike a later turn.
            name = _find_text(edges, source, "assistant").removeprefix(header).strip()
            if name and name in rest:
                return header + "".join(rest.partition(name)[:2])
            if not header.strip():
                return header + rest
        return header

    def _find_stops(self, edges: Sequence[Edge]) -> list[str]:
        """Return the tokens that close a response or a tool call, or else open the next turn."""
        find = self._tokens.findall
        stops = find(self.closing)[:2] or self.closing.split()[:1]
        if stops and (space := self.closing.partition(stops[0])[0]).isspace():
            stops.insert(0, space + stops[0])
        stops += find(_find_text(edges, "assistant", "user"))[:1]
        after_call = [e for e in edges if _is_response(e.source) and e.source != "assistant"]
        ending = next((edge.text for edge in after_call if edge.target == END), "")
        if not self.closing:  # GLM
            following = (edge.text for edge in after_call if edge.target.startswith("result"))
            return [*stops, *find(next(following, "").removeprefix(ending))[:1]]
        return stops if any(stop in ending for stop in stops) else [*stops, *find(ending)[-1:]]

    def _split_edge(self, edge: Edge) -> Iterator[Edge]:
        """Yield `edge`, cut at the ends of the policy's turn if it crosses one."""
        source, text, target = edge
        header = self._headers.get(source.removesuffix(ESCAPED), "")
        if header.strip() and not text.startswith(header):
            respaced = re.match(r"\s*".join(["", *map(re.escape, header.split())]), text)
            header = respaced[0] if respaced else header
        if header and _starts_response(target) and text.startswith(header):
            rest = text.removeprefix(header)
            yield Edge(source, header, OPEN)
            if target != OPEN:
                yield Edge(OPEN, rest, target)
            if target == "name":
                yield Edge(OPEN, strip_empty_reasoning(rest).lstrip(), target)
            elif target == OPEN and len(self._tokens.findall(rest)) > 1:
                yield Edge(OPEN, rest, "assistant")  # an empty reasoning block
            return
        is_unmarked = source == target == "user" or (source in _ROLES and not self.markers)
        if is_unmarked and target in _ROLES and not text.strip():
            return  # Some templates join messages, which makes them one.
        yield edge
        if not _is_response(source) or _is_response(target):
            return
        if target == END:
            yield Edge(source, strip_trailing(text, self.stops), END)
        elif stop := self.stop.search(text):
            # Trainers append the next turn to the stop token, with or without the space after it.
            # The policy expected no further turn, so that may be the token that ends a whole chat.
            following = text[stop.end() :]
            for token in (stop[0], *self.stop.findall(self.closing)[:1]):
                yield Edge(CLOSED, token + following, target)
                yield Edge(CLOSED, token + following.lstrip(), target)


def _find_text(edges: Iterable[Edge], source: str, target: str) -> str:
    return next((e.text for e in edges if (e.source, e.target) == (source, target)), "")


def _is_response(kind: str) -> bool:
    return kind.removesuffix(ESCAPED) in _RESPONSE_KINDS


def _starts_response(kind: str) -> bool:
    return kind == OPEN or _is_response(kind)
