"""Parses the text of one chat template into messages, with the template as the only authority.

A prompt is accepted only if the template renders the parsed messages as exactly that text. If
several chats would, the one is preferred in which the template accounts for the most: its default
system text is not a message, and tools are definitions and calls rather than text. A chat
in which a description holds the template's notation is not accepted, although it renders alike.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from typing import NamedTuple

from cluster.data.text.assembly import assemble
from cluster.data.text.generation import (
    THINK,
    Channels,
    GenerationFormat,
    match_remains,
    strip_empty_reasoning,
    strip_trailing,
)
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
from cluster.data.text.learning import DATE_VARIABLE, Markup, Template, Variables
from cluster.data.text.notation import DEFINITION_KINDS, UNREAD, Notation, list_unread_edges
from cluster.data.text.probes import ECHO, ESCAPED, Probes
from cluster.data.text.reasoning import tag_pattern
from cluster.data.text.spacing import Spacing
from cluster.errors import InvalidInput
from cluster.types import ChatWithTools, Message

_CALL_KINDS = ("name",)
OPENING_CHARS = 12
"""How much of a template's first text identifies it."""
_PLACEHOLDER: Message = {"role": "assistant", "content": "x"}


class ParsedPrompt(NamedTuple):
    """A templated text, parsed up to the policy's turn.

    Attributes:
        chat: The messages and tools.
        rest: The text that follows, which belongs to the policy's turn. It is None if the text
            ends with another role's message instead.
        variables: The template variables with which `chat` renders as the text.
    """

    chat: ChatWithTools
    rest: str | None
    variables: Variables


class TemplateParser:
    """Reads prompts and responses in one chat template. Instances are thread-safe.

    Attributes:
        markup: The template's markers and stop tokens.
    """

    def __init__(self, template: Template) -> None:
        self.markup = Markup(template)
        self._template = template
        self._markers = compile_alternatives(self.markup.markers)

    def describe(self) -> str:
        """Return a text that differs between parsers that read some text differently."""
        return repr((self._template.source, self.markup.markers, self.markup.stops))

    def claims(self, text: str) -> bool:
        """Return whether `text` starts with one of this template's turns and has a second one."""
        if not self._has_header(text):
            return False
        start = self.markup.strip_start(text)
        openings = (e.text for e in self._grammars[0].list_edges(START) if e.text)
        return (
            bool(self._markers.match(start))
            or start.startswith(tuple(opening[:OPENING_CHARS] for opening in openings))
            or text.rstrip().endswith((self.markup.header + self.markup.prefill).strip())
        )

    def writes(self, marker: str) -> bool:
        """Return whether the template writes `marker`."""
        return any(marker in edge.text for edge in self._edges)

    def writes_inside_turn(self, marker: str) -> bool:
        """Return whether the template writes `marker` after the reasoning of one turn."""
        return any(marker in edge.text for edge in self._edges if edge.source == "reasoning")

    def has_token(self, token: str) -> bool:
        """Return whether the template's tokenizer has this added token."""
        return token in self._template.tokens

    def has_definitions(self, prompt: str) -> bool:
        """Return whether `prompt` has the text with which the template introduces tools."""
        return any(opening in prompt for opening in self._definition_openings)

    def has_markers(self, turn: str) -> bool:
        """Return whether the text of one turn of the policy has the markers of other turns."""
        return not self._is_turn(turn)

    def has_source_of(self, other: TemplateParser | None) -> bool:
        """Return whether `other` reads the same chat template."""
        return other is not None and other._template.source == self._template.source

    def parse_prompt(self, prompt: str, is_target: bool = False) -> ParsedPrompt | None:
        """Parse a prompt, or return None if the template does not render any chat as this text.

        Args:
            is_target: Whether this template will render the result, so that every chat with this
                text is as good as the original.
        """
        prompt = self.spacing.restore(prompt)
        return self._parse(prompt, self._ends_prompt, is_target, is_prompt=True)

    def parse_text(self, text: str, is_target: bool = False) -> ParsedPrompt | None:
        """Parse a prompt followed by its response, which is returned as `rest`."""
        text = self.spacing.restore(text)
        parsed = self._parse(self._strip_end(text), self._is_turn, is_target)
        if parsed is not None and parsed.rest is not None:
            return parsed
        return self._parse(text, self._is_turn, is_target)

    def read_response(self, prompt: ChatWithTools, text: str) -> Message:
        """Return the message for the `text` of a turn that follows `prompt`.

        Tool calls are looked for only if the prompt has tools, and are accepted only if the
        template writes them as they appear in `text`.
        """
        text = self.generation.strip_stops(text)
        if self._template.skips_reasoning:  # GLM writes a line break before the tag.
            text = strip_empty_reasoning(text.lstrip() if text.lstrip().startswith(THINK) else text)
        message = self.generation.read(text)
        if not (prompt.tools or any(map(self._shows_tools, prompt.messages))):
            return message
        body = text if "reasoning_content" in message else message["content"]
        return self._parse_calls(prompt, body.lstrip()) or message

    def find_prefill(self, prompt: str) -> str:
        """Return the start of the policy's turn in a prompt that `parse_prompt` cannot read."""
        header = self.markup.header
        rest = prompt.rpartition(header)[2] if header and header in prompt else ""
        return rest if self._is_prefill(rest) else ""

    def infer_prefill(self, response: str) -> str:
        """Return the prompt's `<think>` if `response` closes reasoning that it has not opened."""
        prefill = self.markup.prefill
        reasoning, closed, _ = response.partition("</think>")
        return prefill if prefill.strip() == THINK and closed and THINK not in reasoning else ""

    def is_unstarted(self, text: str) -> bool:
        """Return whether a turn has only the text that the generation prompt writes."""
        return _is_blank(text) or any(e.text == text for e in self._grammars[0].list_edges(OPEN))

    def split_rollout(self, text: str) -> list[str | Match]:
        """Split what follows a prompt into the policy's turns and the environment's replies.

        Raises:
            InvalidInput: Stray turn markers make the search too long.
        """
        parts: list[str | Match] = []
        search = Search(self._grammars[0], text)
        start = 0
        position = 0
        end = len(self.generation.strip_stops(text))  # GLM's last stop token opens no reply.
        while (stop := self.markup.stop.search(text, position, end)) and search.work_left > 0:
            reply = search.match(CLOSED, stop.start(), shortest=True)
            position = stop.end() if reply is None else reply.end
            if reply is not None:
                parts += [text[start : stop.start()], reply]
                start = position
        if search.work_left <= 0:
            raise InvalidInput(
                "the rollout has too many turn markers to be split into turns; configure a "
                "substitute reward for failed samples"
            ).blame_sample()
        return [*parts, text[start:]]

    def complete_text(self, text: str, parsed: ParsedPrompt) -> str | None:
        """Return `text` without padding and with its closing tokens, if the template wrote it.

        The result is None if the template would write the last response differently. The day on
        which the text was written is replaced, so that it does not affect the reward.
        """
        prompt, rest, variables = parsed
        if rest is not None and _is_blank(rest) and not text.rstrip().endswith(self.markup.stops):
            return text  # a prompt without a response
        response = [] if rest is None else [self.read_response(prompt, rest)]
        chat = ChatWithTools([*prompt.messages, *response], prompt.tools, variables)
        rendered = self._template.render(chat, False) or ""
        body = self._strip_end(self.markup.strip_start(text))
        if not self.markup.strip_start(rendered).startswith(body.rstrip()):
            return None
        if DATE_VARIABLE not in variables:
            return rendered
        undated = {name: value for name, value in variables.items() if name != DATE_VARIABLE}
        return self._template.render(replace(chat, template_kwargs=undated), False)

    def close_text(self, text: str) -> str:
        """End a text that cannot be parsed as the template ends a response, if one is open."""
        header = self.markup.header
        closing = self.markup.closing
        body = strip_trailing(text, self._template.padding)
        if stop := self.markup.stop.match(closing):
            body = strip_trailing(body, (stop[0],), 1)
        _, opened, response = body.rpartition(header) if header else ("", "", "")
        is_open = opened and response.strip() and not self.markup.stop.search(response)
        return body + closing if is_open else text

    def _render(self, chat: ChatWithTools, variables: Variables) -> str:
        """Return the template's text for `chat` without its BOS, or "" if the template fails."""
        text = self._template.render(replace(chat, template_kwargs=variables), False)
        return self.markup.strip_start(text or "")

    @cached_property
    def reads_results(self) -> bool:
        """Whether a reply with a tool's result was learned."""
        replies = self._grammars[0].list_edges(CLOSED)
        return any(edge.target.startswith(("result", ECHO)) for edge in replies)

    @cached_property
    def spacing(self) -> Spacing:
        """How decoding changes the whitespace of the template's markup."""
        round_trip = self._template.round_trip if self.markup.markers else str
        return Spacing(round_trip, self.markup.header, self._list_openings())

    def _list_openings(self) -> Iterator[str]:
        for source, text, target in self._edges:
            if source != CLOSED and target != END and self._strip_special(text) != text:
                yield text

    @cached_property
    def generation(self) -> GenerationFormat:
        """What the policy writes around the content of its turn."""
        grammar = self._grammars[0]
        channels = list[Channels]()
        openings = [e.text for e in grammar.list_edges(OPEN) if e.target == "assistant" and e.text]
        after = grammar.list_edges("reasoning")
        closings = [self.markup.cut_after_token(e.text) for e in after if e.target == "name"]
        closings += [e.text for e in after if e.target == "assistant"]
        starts = [e.text for e in grammar.list_edges(OPEN) if e.target == "reasoning"]
        if starts and closings and not self._keeps_reasoning_inline:
            opening = starts[-1]
            channels.append(Channels.between(opening, closings[-1]))
            remains = self._strip_special(opening), self._strip_special(closings[-1])
            if remains[0].strip() and remains[0] != opening:
                channels.append(Channels.without_special_tokens(*remains))
        patterns = [re.compile(tag_pattern(text)) for text in openings]
        stripped = {self._strip_special(text) for text in openings} - {*openings}
        patterns += [match_remains(text) for text in sorted(stripped) if text.strip()]
        return GenerationFormat(self.markup.stops, channels, patterns)

    def _strip_end(self, text: str) -> str:
        """Remove the padding, the stop tokens and whatever else the template writes last."""
        padding = tuple(s for s in self.markup.stops if s.lstrip() in self._template.padding)
        body = strip_trailing(text, padding)
        closing = self.markup.closing
        if not closing.strip():
            body = body.removesuffix(closing)
        elif body.rstrip().endswith(closing.rstrip()):
            body = body.rstrip().removesuffix(closing.rstrip())
        return strip_trailing(body, self.markup.stops)

    def _strip_special(self, text: str) -> str:
        special = [token for token in self._template.special_tokens if token in text]
        return compile_alternatives(special).sub("", text)

    @cached_property
    def _edges(self) -> dict[Edge, Variables]:
        edges = self.markup.learn_edges()
        return edges | {part: edges[e] for part, e in list_unread_edges(edges, self._markers)}

    @cached_property
    def _notation(self) -> Notation:
        return Notation(self._edges)

    @cached_property
    def _grammars(self) -> list[Grammar]:
        """The whole grammar, then those that leave tool definitions and tool calls as text."""
        edges = _without(self._edges, ("reasoning",) * self._keeps_reasoning_inline)
        unread = _without(edges, DEFINITION_KINDS)
        edges = _without(edges, (UNREAD,))
        graphs = [edges, _without(edges, DEFINITION_KINDS), _without(edges, _CALL_KINDS)]
        graphs += [_without(graphs[1], _CALL_KINDS), unread]
        return [Grammar(graph, self._markers) for graph in dict.fromkeys(map(tuple, graphs))]

    @cached_property
    def _keeps_reasoning_inline(self) -> bool:
        """Whether `<think>` tags in a message's content render like its `reasoning_content`."""
        chat = Probes().chat("UR")
        user, response = chat.messages
        text = self._render(chat, {})
        start, end = text.rfind(THINK), text.find(response["content"]) + len(response["content"])
        inline: Message = {"role": "assistant", "content": text[start:end]}
        return start >= 0 and self._render(ChatWithTools([user, inline]), {}) == text

    @cached_property
    def _definition_openings(self) -> set[str]:
        plain = {edge.text for edge in _without(self._edges, (*DEFINITION_KINDS, UNREAD))}
        return {
            edge.text
            for edge in self._edges
            if edge.source in (START, "system", "date")
            and edge.target.removesuffix(ESCAPED) in DEFINITION_KINDS
            and not any(edge.text in text for text in plain)
        }

    @cached_property
    def _definition_headings(self) -> set[str]:
        """What a system message has of these openings if the definitions stay text."""
        return {self._markers.split(text)[-1].strip() for text in self._definition_openings} - {""}

    @cached_property
    def _lists_required(self) -> bool:
        return any(edge.source == f"{ECHO}param" for edge in self._edges)

    @cached_property
    def _turn_markup(self) -> re.Pattern[str]:
        """Matches the template's text inside one turn of the policy."""
        inside = {e.text for e in self._edges if e.source in (OPEN, "reasoning")}
        marked = sorted(filter(self._markers.search, inside), key=lambda text: (-len(text), text))
        return re.compile("|".join(map(tag_pattern, marked)) or "(?!)")

    def _has_header(self, text: str) -> bool:
        header = self.markup.header.strip()
        return bool(self._markers.search(text) or (header and header in text))

    def _shows_tools(self, message: Message) -> bool:
        """Return whether a message has calls, or definitions that have stayed text."""
        if message["role"] != "system":
            return "tool_calls" in message
        return any(heading in message["content"] for heading in self._definition_headings)

    def _ends_prompt(self, rest: str) -> bool:
        """Return whether `rest`, which follows a header, can be a prefill."""
        header = self.markup.header.strip()
        if not self.markup.markers:
            return _is_blank(rest) or rest == self.markup.prefill
        return self._is_prefill(rest) and not (header and header in rest)

    def _is_prefill(self, text: str) -> bool:
        return not self._markers.search(self._turn_markup.sub("", text))

    def _is_turn(self, text: str) -> bool:
        text = self.generation.strip_stops(text)
        return self._is_prefill(text) or Search(self._grammars[0], text).match(OPEN) is not None

    def _parse(
        self, text: str, is_rest: Callable[[str], bool], is_target: bool, is_prompt: bool = False
    ) -> ParsedPrompt | None:
        if not self._has_header(text):
            return None
        text = self.markup.strip_start(text)
        for grammar in self._grammars:
            search = Search(grammar, text)
            match = search.match(may_stop=lambda start: is_rest(text[start:]))
            if search.work_left <= 0:
                return None
            if match is None or (not is_target and self._has_absorbed(match)):
                continue
            if parsed := self._verify(self._shorten_header(match) if is_prompt else match, text):
                return parsed
        return None

    def _has_absorbed(self, match: Match) -> bool:
        return any(map(self._notation.is_absorbed, match.slots))

    def _shorten_header(self, match: Match) -> Match:
        """Return to the last message the whitespace that only an earlier turn's header has."""
        *slots, (edge, value, text) = match.slots
        space = edge.text.removesuffix(self.markup.header)
        if edge[::2] != ("user", OPEN) or not space.isspace():
            return match
        last = Slot(edge._replace(text=self.markup.header), value + space, text + space)
        return Match([*slots, last], match.end)

    def _verify(self, match: Match, text: str) -> ParsedPrompt | None:
        slots, end = match
        if slots[-1].edge.target == END and (opened := _find_last_turn(match)) is not None:
            slots, end = opened
        chat = assemble(slots, lists_required=self._lists_required)
        last = slots[-1].edge
        header = self.markup.header
        is_open = last.target == OPEN
        if not (is_open or self._markers.search(header) or text.rstrip().endswith(header.rstrip())):
            return None  # A header in plain words may be misspelt, and then passes as content.
        dates = [slot.value for slot in slots if slot.edge.source == "date"]
        unread = next((slot.text for slot in slots if slot.edge.source == UNREAD), "")
        # Any tool stands in for unread definitions, and the text around them must be equal.
        stand_in = ChatWithTools(chat.messages[1:], Probes().tools()) if unread else chat
        before, _, after = text[:end].partition(unread) if unread else (text[:end], "", "")
        for variables in self._list_variables([slot.edge for slot in slots]):
            dated = {**variables, DATE_VARIABLE: dates[0]} if dates else variables
            rendered = self._render_prompt(stand_in, dated, last)
            if rendered.startswith(before) and after in rendered:
                return ParsedPrompt(chat, text[end:] if is_open else None, dated)
        return None

    def _list_variables(self, edges: Sequence[Edge]) -> Iterator[Variables]:
        """Yield the template variables that may have produced `edges`."""
        used = [variables for edge in edges if (variables := self._edges.get(edge))]
        yield from {repr(each): each for each in [*used, {}]}.values()

    def _render_prompt(self, chat: ChatWithTools, variables: Variables, last: Edge) -> str:
        is_open = last.target == OPEN
        header = self.markup.header
        is_respaced = last.text != header and last.text.split() == header.split()
        if is_open and self.markup.has_generation_prompt and not is_respaced:
            text = self._template.render(replace(chat, template_kwargs=variables), True)
            return self.markup.strip_start(text or "")
        messages = [*chat.messages, _PLACEHOLDER] if is_open else chat.messages
        return self._render(replace(chat, messages=messages), variables)

    def _parse_calls(self, prompt: ChatWithTools, text: str) -> Message | None:
        match = Search(self._grammars[0], text).match(OPEN)
        if match is None or not any(slot.edge.source == "name" for slot in match.slots):
            return None
        if self._has_absorbed(match):
            return None
        messages = assemble(match.slots, prompt).messages
        chat = replace(prompt, messages=[*prompt.messages, *messages])
        for variables in self._list_variables([slot.edge for slot in match.slots]):
            rendered = strip_trailing(self._render(chat, variables), self.markup.stops)
            if len(messages) == 1 and rendered.rstrip().endswith(text.strip()):
                return messages[0]
        return None


def _is_blank(prefill: str) -> bool:
    return "".join(prefill.split()) in ("", THINK, "</think>", "<think></think>")


def _without(edges: Iterable[Edge], kinds: Sequence[str]) -> list[Edge]:
    return [edge for edge in edges if edge.target.removesuffix(ESCAPED) not in kinds]


def _find_last_turn(match: Match) -> Match | None:
    """Return the part of a complete match before its last turn, if that is the policy's."""
    end = match.end
    for i, slot in reversed(list(enumerate(match.slots))):
        end -= len(slot.text) + len(slot.edge.text)
        if slot.edge.source == OPEN:
            return Match(match.slots[:i], end)
        if slot.edge.source.removesuffix(ESCAPED) in ("system", "user", "result"):
            break
    return None
