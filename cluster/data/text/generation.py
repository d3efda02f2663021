"""Reads the text of one generated turn: its stop tokens, its reasoning and its answer.

Reasoning between `<think>` tags stays in the message, as the policy wrote it. Reasoning in a
template's own tokens, which would mean nothing to another model, becomes `reasoning_content`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from cluster.data.text.reasoning import tag_pattern
from cluster.errors import InvalidInput
from cluster.types import Message

THINK = "<think>"
_BLANK_LINES = r"(?:\s*\n)?"
"""Separates reasoning from the answer. The indentation of the answer's first line is its own."""
_EMPTY_REASONING = re.compile(rf"\s*+(?:<think>\s*+)?</think>{_BLANK_LINES}")
_PREFILL = re.compile(r"(?:[\n>]|Assistant: ?)(<think>\s*)\Z")
_GLUED = r"(?=[^\sa-z_:;,.!?/)])(?![-–—'’][a-z]|\w*+(?: ?=|\(|\.\w))"
"""Follows a channel name whose special tokens were removed, as in `analysisWe add`. It excludes
ordinary text such as `final-year`, and identifiers such as `finalCount = 3`."""
_SENTENCE = r"(?=(?:I|We|It|They|The|This|Let|User asks)[ '’])"
"""Follows such a name if the policy is unknown. No ordinary text has these words glued to one."""


class Channels(NamedTuple):
    """How a template separates reasoning from the answer.

    Attributes:
        opening: Matches the text before the reasoning.
        closings: Each matches a text that ends the reasoning, and the first that occurs is used.
            There is none if removing the special tokens has left nothing there.
    """

    opening: re.Pattern[str]
    closings: Sequence[re.Pattern[str]]

    @classmethod
    def between(cls, opening: str, closing: str, is_guess: bool = False) -> Channels:
        """Return the channels with these texts, whatever line breaks surround them.

        Args:
            is_guess: Whether nothing shows that the policy writes them.
        """
        start, end = tag_pattern(opening.strip()), tag_pattern(closing.strip())
        closings = [end + _BLANK_LINES]
        before, role, header = closing.strip().partition("assistant")
        if "<" in header:  # A message with a header that we do not know is not more reasoning.
            last = re.escape(header[header.rindex("<") :])
            closings.append(rf"{re.escape(before + role)}(?!{start})(?=.{{0,200}}{last})")
        if is_guess:  # not a sentence about the tag
            start += rf"(?=[^ ]|(?s:.*?){end}|\Z)"
        return cls(re.compile(rf"\s*+{start}\s*"), [*map(re.compile, closings)])

    @classmethod
    def without_special_tokens(cls, opening: str, closing: str, is_guess: bool = False) -> Channels:
        """Return the channels whose texts, once special tokens are removed, are these."""
        separator = re.escape(closing.strip())
        if not separator:
            return cls(match_remains(opening), ())
        start = match_remains(opening, is_guess).pattern
        start += rf"|{re.escape(opening)}(?=(?s:.*?){separator})"
        return cls(re.compile(start), [re.compile(separator)])


def match_remains(text: str, is_guess: bool = False) -> re.Pattern[str]:
    """Return a regex for what is left of a header without its special tokens, such as `final`."""
    following = _SENTENCE if is_guess else _GLUED if text.isalpha() else r"(?=\s*\S)"
    return re.compile(re.escape(text) + following)


@dataclass(frozen=True, slots=True)
class GenerationFormat:
    """What a policy writes around the content of its turn.

    Attributes:
        stops: The tokens that end a turn, and the padding tokens that may follow.
        channels: The ways to mark reasoning, other than inline `<think>` tags.
        answer_openings: Matches of the text that may precede an answer without reasoning.
    """

    stops: tuple[str, ...]
    channels: Sequence[Channels] = ()
    answer_openings: Sequence[re.Pattern[str]] = ()

    def strip_stops(self, text: str) -> str:
        """Remove the stop and padding tokens at the end of `text`."""
        stripped = strip_trailing(text, self.stops)
        if text.startswith(("</s>", " </s>"), len(stripped)) and "<s>" in stripped:
            return text[: text.index(">", len(stripped)) + 1]  # It closes an HTML strikethrough.
        return stripped

    def read(self, text: str) -> Message:
        """Return the message for a turn's `text`, which has no stop tokens.

        Raises:
            InvalidInput: Nothing marks the end of its reasoning, which is the sample's fault.
        """
        for channels in self.channels:
            if opened := channels.opening.match(text):
                if channels.closings:
                    return _split_channels(text[opened.end() :], channels.closings)
                raise InvalidInput(
                    f"the response starts with {opened[0]!r}, like reasoning whose special tokens "
                    "were removed, so nothing marks where its answer starts; decode responses with "
                    "their special tokens (in verl, use cluster.integrations.verl's "
                    "RewardManager), or send `reasoning_content`"
                ).blame_sample()
        for opening in self.answer_openings:
            if opened := opening.match(text):
                return {"role": "assistant", "content": text[opened.end() :]}
        return {"role": "assistant", "content": text}


def _split_channels(text: str, closings: Sequence[re.Pattern[str]]) -> Message:
    closed = next(filter(None, (closing.search(text) for closing in closings)), None)
    reasoning, answer = (text[: closed.start()], text[closed.end() :]) if closed else (text, "")
    message: Message = {"role": "assistant", "content": answer}
    if reasoning.strip():
        message["reasoning_content"] = reasoning.strip()
    return message


def find_plain_prefill(prompt: str) -> str:
    """Return the `<think>` tag with which an untemplated prompt starts the response, or ""."""
    prefill = _PREFILL.search(prompt[-40:])
    return prefill[1] if prefill else ""


def continue_turn(prefill: str, response: str) -> str:
    """Return the text of a turn that the prompt began with `prefill`."""
    if prefill.strip() == THINK and response.lstrip().startswith(THINK):
        prefill = ""  # Some servers repeat the tag.
    return strip_empty_reasoning(prefill + response) if prefill else response


def strip_empty_reasoning(text: str) -> str:
    """Remove the empty `<think>` block that templates put before an answer without reasoning."""
    empty = _EMPTY_REASONING.match(text)
    return text[empty.end() :] if empty else text


def strip_trailing(text: str, tokens: tuple[str, ...], max_count: int | None = None) -> str:
    """Remove up to `max_count` of `tokens` from the end of `text`, with the space after each."""
    length = end = len(text)
    for _ in range(len(text) if max_count is None else max_count):
        while end and text[end - 1].isspace():
            end -= 1
        if not text.endswith(tokens, 0, end):
            break
        length = end = end - len(next(each for each in tokens if text.endswith(each, 0, end)))
    return text[:length]
