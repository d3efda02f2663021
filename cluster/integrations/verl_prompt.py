"""Repairs a prompt that verl may have cut at `rollout.prompt_length`.

The messages come from `raw_prompt`. The prompt's text adds the tool definitions and the start of
the response, and a cut can damage both. No text of an earlier turn may become that start.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from cluster.data.conversation import check_messages
from cluster.data.converter import Converter
from cluster.data.text.generation import THINK, strip_empty_reasoning
from cluster.data.text.reasoning import REASONING_TAGS
from cluster.data.text.template_parser import TemplateParser
from cluster.errors import InvalidInput
from cluster.types import Message


def repair_cut_prompt(converter: Converter, prompt: str, messages: Any) -> str:
    """Return a readable prompt that starts the response with no text of an earlier turn.

    A prompt that is like that already stays as it is. An unreadable one loses its tool definitions.
    """
    parser = converter.policy
    assert parser is not None
    prefill = _read_prefill(converter, parser, prompt)
    kept = parser.find_prefill(prompt) if prefill is None else prefill
    checked = check_messages(messages, allow_media=True)
    if not _ends_with_question(parser, prompt.removesuffix(kept), checked):
        continued = _find_continued_text(kept, checked[-1])
        kept = _drop_earlier_text(parser, kept.removesuffix(continued)) + continued
    if prefill is None:
        return parser.markup.header + kept
    if kept == prefill:
        return prompt
    shortened = prompt.removesuffix(prefill) + kept
    if _read_prefill(converter, parser, shortened) == kept:
        return shortened
    return parser.markup.header + kept


def _read_prefill(converter: Converter, parser: TemplateParser, prompt: str) -> str | None:
    """Return the text with which `prompt` starts the response, or None if it is unreadable."""
    try:
        parsed = converter.read_prompt(prompt)
    except InvalidInput:
        if parser.has_definitions(prompt):
            return None
        parsed = None
    if parsed and not parsed[0].tools and parser.has_definitions(prompt):
        return None  # Its messages would replace `raw_prompt`, although a cut may have joined them.
    return parsed[1] if parsed else parser.find_prefill(prompt)


def _ends_with_question(parser: TemplateParser, text: str, messages: Sequence[Message]) -> bool:
    """Return whether `text` ends with the last message, a user's, and with no earlier one."""
    questions = [each["content"].strip() for each in messages if each["role"] == "user"]
    before = _strip_header(parser, text).rstrip()
    matches = [before.endswith(question) for question in questions]
    return messages[-1]["role"] == "user" and matches[-1] and not any(matches[:-1])


def _strip_header(parser: TemplateParser, text: str) -> str:
    """Remove a final header of the policy's turn, and the empty reasoning that may follow it."""
    header = parser.markup.header.rstrip()
    if not header:
        return text
    before, _, after = text.rpartition(header)
    return before if _has_only_tags(after) else text


def _find_continued_text(prefill: str, last: Message) -> str:
    """Return the end of `prefill` that is the last message, if the policy continues that."""
    text = last["content"].strip() if last["role"] == "assistant" else ""
    if not text or not prefill.rstrip().endswith(text):
        return ""
    return prefill[prefill.rindex(text) :]


def _drop_earlier_text(parser: TemplateParser, prefill: str) -> str:
    """Return `prefill` if the template may have written it, or else only an open `<think>`."""
    own = parser.markup.prefill
    if prefill in (own, strip_empty_reasoning(own)) or _has_only_tags(prefill):
        return prefill
    is_reasoning = prefill.lstrip().startswith(THINK) and "</think>" not in prefill
    return THINK if is_reasoning else ""


def _has_only_tags(text: str) -> bool:
    for tags in REASONING_TAGS:
        text = text.replace(tags.opening, "").replace(tags.closing, "")
    return not text.strip()
