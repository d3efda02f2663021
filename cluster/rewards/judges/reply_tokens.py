"""Finds the token of the verdict among the log-probabilities of an external judge's reply."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from cluster.errors import ConfigError

SPACES = " \t\r\n▁ĠĊ"
"""Whitespace, also as the servers that return raw vocabulary entries spell it."""
CONTEXT_CHARS = 40
_NOT_TEXT = re.compile(r"<0x[0-9A-F]{2}>|(?:bytes:)?(?:\\x[0-9a-f]{2})+")
_END_OF_TURN = re.compile(r"<[|｜].*>|<.*\|>|</s>|<eos>|<end_of_turn>")


class VerdictToken(NamedTuple):
    """The token of a reply that holds the verdict's label.

    Attributes:
        lead: What the token has before the label, such as a space or `>`.
        label: The label as the judge wrote it.
        trail: What the token has after it.
        top: The log-probabilities of the likeliest tokens at this position.
        joined: Those of the tokens that could have replaced the previous one and continue it,
            without its text and relative to its probability.
        following: Those of the likeliest tokens at the next position.
    """

    lead: str
    label: str
    trail: str
    top: Mapping[str, float]
    joined: Mapping[str, float]
    following: Mapping[str, float]


def make_split_label_error(label: str) -> ConfigError:
    """Return the error for a label whose probability is not that of one token."""
    return ConfigError(
        f"the judge does not write the label {label.strip(SPACES)!r:.40} as one token, so its "
        "probability cannot be read; choose labels such as Yes and No, A and B, or the digits 0 to "
        "9, with a space before the verdict, or remove judge.logprobs"
    )


def find_verdict_token(tokens: Any, text: str, start: int, end: int) -> VerdictToken:
    """Return the token of the label `text[start:end]`.

    `tokens` is `logprobs.content` of a chat completion, which may also cover reasoning and stop
    tokens that `text` lacks.

    Raises:
        ConfigError: There are no usable log-probabilities, or the label has several tokens.
    """
    label = text[start:end].strip()
    try:
        spelled = [_spell(token) for token in tokens]
        (first, begin), (last, final) = _align(spelled, text, start, end)
        if first == last:
            token = spelled[first]
            previous = spelled[first - 1] if first else ""
            top = _read_top(tokens[first])
            if not tokens[first]["top_logprobs"] or any(map(math.isnan, top.values())):
                raise ValueError
            before = _read_top(tokens[first - 1]) if previous.strip(SPACES) else {}
            joined = {
                other.removeprefix(previous): z - before[previous]
                for other, z in before.items()
                if other.startswith(previous)
            }
            following = _read_top(tokens[first + 1]) if first + 1 < len(tokens) else {}
            return VerdictToken(token[:begin], label, token[final + 1 :], top, joined, following)
    except (TypeError, LookupError, AttributeError, ValueError):
        raise ConfigError(
            "the judge's reply has no log-probabilities for a label; check that its server "
            "supports `top_logprobs` and that each label is one token, or remove judge.logprobs"
        ) from None
    raise make_split_label_error(label)


def _spell(token: Mapping[str, Any]) -> str:
    """Return a token's text, or "" for a part of a character."""
    text: str = token["token"]
    return "" if _NOT_TEXT.fullmatch(text.strip()) else text


def _read_top(token: Mapping[str, Any]) -> dict[str, float]:
    """Return the log-probabilities by text. Of tokens with the same text, the likeliest counts."""
    top: dict[str, float] = {}
    for each in [*(token.get("top_logprobs") or ()), token]:
        if "logprob" in each:
            logprob = float(each["logprob"])
            top[each["token"]] = max(logprob, top.get(each["token"], -math.inf))
    return top


def _align(
    tokens: list[str], text: str, start: int, end: int
) -> tuple[tuple[int, int], tuple[int, int]]:
    """Return (token, offset) of the label's first and last character. Raises ValueError.

    Servers respell whitespace and partial characters, so only letters, digits and the label's own
    characters are compared.
    """
    own = set(text[start:end]) - set(SPACES)

    def counts(char: str) -> bool:
        return char in own or (char.isascii() and char.isalnum())

    def reduce(part: str) -> str:
        return "".join(filter(counts, part))

    n_tokens = len(tokens)
    while n_tokens and _END_OF_TURN.fullmatch(stop := tokens[n_tokens - 1]) and stop not in text:
        n_tokens -= 1
    places = [(i, k) for i in range(n_tokens) for k, char in enumerate(tokens[i]) if counts(char)]
    written = "".join(tokens[i][k] for i, k in places)
    label = reduce(text[start:end])
    for context in (reduce(text[max(0, start - CONTEXT_CHARS) : start]), ""):
        if label and (at := written.rfind(context + reduce(text[start:]))) >= 0:
            return places[at + len(context)], places[at + len(context) + len(label) - 1]
    raise ValueError
