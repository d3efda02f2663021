"""Settings of the built-in rule-based rewards."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal

from annotated_types import Ge

from cluster.config.loader import STRICT, Count, Text
from cluster.types import Stored

ResponsePart = Literal["full", "answer", "reasoning", "episode"]


@dataclass(frozen=True, slots=True, kw_only=True)
class MathRule(Stored):
    """A rule that gives 1 if math-verify finds the final answer equal to the reference, else 0."""

    __pydantic_config__: ClassVar[Any] = STRICT

    reference: Text = "answer"
    """Name of the dataset field with the correct answer. The field holds one answer, such as
    `\\frac{1}{2}` or `0.5`, or a list of accepted ones. `a.b` selects a nested field."""
    require_reasoning: bool = False
    """Give 0 unless the response contains reasoning that has ended, for example with `</think>`.
    Set this if the policy's chat template puts `<think>` into the prompt, and your own client sends
    responses without it. One that is cut off while reasoning then looks like a final answer."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExactRule(Stored):
    """A rule that gives 1 if the trimmed final answer is the same text as the reference, else 0."""

    __pydantic_config__: ClassVar[Any] = STRICT

    reference: Text = "answer"
    """Name of the dataset field with the correct answer, or with a list of accepted answers. `a.b`
    selects a nested field."""
    after: Text | None = None
    """Compare only what follows the last occurrence of this text, such as `####`. A response
    without it gets 0."""
    ignore_case: bool = False
    """Treat upper and lower case as equal."""
    require_reasoning: bool = False
    """Give 0 unless the response contains reasoning that has ended, for example with `</think>`.
    Set this if the policy's chat template puts `<think>` into the prompt, and your own client sends
    responses without it. One that is cut off while reasoning then looks like a final answer."""
    normalize: bool = False
    """Ignore case, spacing, ASCII punctuation and the articles a, an and the, as the exact match of
    question answering does. It is not for numbers: `-1.5` then equals `15`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RegexRule(Stored):
    """A rule that gives 1 if `pattern` is found in the response, else 0."""

    __pydantic_config__: ClassVar[Any] = STRICT

    pattern: Text = "."
    """A Python regular expression. `(?s)` lets a dot match newlines; `\\A` and `\\Z` match the
    start and end of the text."""
    part: ResponsePart = "full"
    """Part of the response to evaluate: `reasoning`, `answer` (the final answer), `full` (both,
    including the reasoning's tags, such as `<think>`) or `episode` (the full text and the tool
    calls of every assistant turn)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class JsonRule(Stored):
    """A rule that gives 1 if the final answer is JSON that matches `schema`, else 0."""

    __pydantic_config__: ClassVar[Any] = STRICT

    schema: Mapping[str, Any] | None = None
    """JSON schema that the answer must match. By default, any JSON is accepted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LengthRule(Stored):
    """A rule that gives 1 if the response's length is between `min` and `max`, and less outside."""

    __pydantic_config__: ClassVar[Any] = STRICT

    unit: Literal["words", "characters"] = "words"
    """Unit of length. In scripts without spaces, such as Chinese, each character is a word."""
    min: Annotated[int, Ge(0)] = 0
    """Shortest length, in `unit`, that gets a reward of 1."""
    max: Count | None = None
    """Longest length, in `unit`, that gets a reward of 1. By default, there is no limit."""
    soft: Annotated[int, Ge(0)] = 0
    """Margin for responses that are too long, in words or characters: the reward falls linearly
    from 1 at length `max` to 0 at length `max + soft`."""
    part: ResponsePart = "full"
    """Part of the response to evaluate: `reasoning`, `answer` (the final answer), `full` (both,
    including the reasoning's tags, such as `<think>`) or `episode` (the full text and the tool
    calls of every assistant turn). If a rollout uses tools, `full` counts the episode."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RepetitionRule(Stored):
    """A rule that gives the fraction of the response's word n-grams that are distinct."""

    __pydantic_config__: ClassVar[Any] = STRICT

    words: Count = 4
    """Length of the n-grams, in words. A response with fewer words than this gets the reward 1, as
    if it had no repetition."""
    part: ResponsePart = "full"
    """Part of the response to evaluate: `reasoning`, `answer` (the final answer), `full` (both,
    including the reasoning's tags, such as `<think>`) or `episode` (the full text and the tool
    calls of every assistant turn)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RuleConfig(Stored):
    """Selects a built-in rule. Set exactly one key; the value `{}` uses that rule's defaults."""

    __pydantic_config__: ClassVar[Any] = STRICT

    math: MathRule | None = None
    """Gives 1 if math-verify finds the final answer equal to the reference, else 0."""
    exact: ExactRule | None = None
    """Gives 1 if the final answer is the same text as the reference, else 0."""
    regex: RegexRule | None = None
    """Gives 1 if a regular expression is found in the response, else 0."""
    json: JsonRule | None = None
    """Gives 1 if the final answer is JSON that matches a schema, else 0."""
    length: LengthRule | None = None
    """Gives 1 if the response's length is within limits, falling to 0 beyond them."""
    repetition: RepetitionRule | None = None
    """Gives the fraction of the response's word n-grams that are distinct."""
    language: Text | None = None
    """Gives the fraction of the text that is in this language, such as `en`, according to
    py3langid. Code, formulas and sentences that are too short to identify are ignored."""
    relative_length: ResponsePart | None = None
    """Compares the length of this part of the responses in a group, in characters. The shortest
    gets 1 more than the longest, and the group's mean is 0. If one of them uses tools, `full`
    counts the episodes."""
