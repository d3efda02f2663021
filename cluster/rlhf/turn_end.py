"""End-of-turn tokens, found by rendering test chats with a policy's chat template.

A policy that was fine-tuned from a base model often keeps that model's EOS, which its template
never writes. A token that the template also writes inside a turn, as between the reasoning and the
answer, does not end one.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

from cluster.encoding.rendering import render

# No template contains these words, so they locate the parts of a rendered chat.
_QUESTION = "zqxquestion"
_FOLLOW_UP = "zqxfollowup"
ANSWER = "zqxanswer"
REASONING = "zqxreasoning"
_ARGUMENT = "zqxargument"
_TURN_PART = re.compile(f"{ANSWER}|{REASONING}|{_ARGUMENT}")
ASKED: Any = {"role": "user", "content": _QUESTION}
_ANSWERED = {"role": "assistant", "content": ANSWER}
_REASONING_FIELDS = dict.fromkeys(("reasoning_content", "reasoning", "thinking"), REASONING)
REASONED: Any = _ANSWERED | _REASONING_FIELDS


@dataclass(frozen=True, slots=True)
class TurnTokens:
    """The ids of the tokens that structure an assistant's turn.

    Attributes:
        end: Each of these ends a turn.
        inner: The template writes these between a turn's reasoning, answer and tool calls.
        closing: All that the template writes after the last answer of a chat, which may be nothing.
    """

    end: frozenset[int]
    inner: frozenset[int]
    closing: tuple[int, ...]


def find_turn_tokens(tokenizer: Any) -> TurnTokens:
    """Find the tokens with which the tokenizer's chat template structures an assistant's turn."""

    def tokenize(text: str) -> list[int]:
        return list(tokenizer(text, add_special_tokens=False)["input_ids"])

    added = {i for i, token in tokenizer.added_tokens_decoder.items() if token.content.strip()}
    inner = added & {i for text in _render_turn_interiors(tokenizer) for i in tokenize(text)}
    answered = _render(tokenizer, [ASKED, _ANSWERED])
    continued = _render(tokenizer, [ASKED, _ANSWERED, {"role": "user", "content": _FOLLOW_UP}])
    closing = tokenize(answered.partition(ANSWER)[2])
    separator = tokenize(_cut(continued, ANSWER, _FOLLOW_UP))
    # The first token after the question may close it. Any others open the assistant's turn.
    header = [i for i in tokenize(_cut(answered, _QUESTION, ANSWER)) if i in added]
    candidates = added - inner - (set(header) - set(header[:1]))
    both = takewhile(lambda pair: pair[0] == pair[1], zip(closing, separator, strict=False))
    end = [i for i, _ in both if i in candidates][-1:]
    if (
        not end
    ):  # OLMo 3 ends the last turn with another token, and GLM writes only the next header.
        for ids in (closing, separator):
            end += [i for i in ids if i in candidates][:1]
    return TurnTokens(frozenset(end), frozenset(inner), tuple(closing))


def _render_turn_interiors(tokenizer: Any) -> Iterator[str]:
    """Yield the text between the first and the last part of turns with reasoning and tool calls."""
    turns: list[dict[str, Any]] = [REASONED]
    # Templates differ in the type of arguments, and in what they accept beside a call.
    for arguments in ({"x": _ARGUMENT}, f'{{"x": "{_ARGUMENT}"}}'):
        function = {"name": "f", "arguments": arguments}
        call = {"id": "abcdef123", "type": "function", "function": function}
        for parts in ({"content": ANSWER}, {"content": "", **_REASONING_FIELDS}):
            turns += [{"role": "assistant", "tool_calls": [call] * n, **parts} for n in (1, 2)]
    for turn in turns:
        text = _render(tokenizer, [ASKED, turn])
        if found := list(_TURN_PART.finditer(text)):
            yield text[found[0].end() : found[-1].start()]


def _render(tokenizer: Any, chat: Any) -> str:
    """Return the rendered chat, or "" if the template rejects it."""
    with suppress(Exception):  # A template can raise any exception.
        return render(tokenizer, chat, removal="none")
    return ""


def _cut(text: str, after: str, before: str) -> str:
    return text.partition(after)[2].partition(before)[0]
