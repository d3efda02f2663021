"""Repairs a prompt that verl may have cut at `rollout.prompt_length`.

The messages come from `raw_prompt`. The prompt's text adds the tool definitions and the start of
the response, and a cut can damage both. No text of an earlier turn may become that start.
"""

from __future__ import annotations

from cluster.data.converter import Converter
from cluster.data.text.generation import THINK, strip_empty_reasoning
from cluster.data.text.reasoning import REASONING_TAGS
from cluster.data.text.template_parser import TemplateParser
from cluster.errors import InvalidInput


def repair_cut_prompt(converter: Converter, prompt: str) -> str:
    """Return a readable prompt that starts the response only with tags or the template's text.

    A prompt that is like that already stays as it is. An unreadable one loses its tool definitions.
    """
    parser = converter.policy
    assert parser is not None
    prefill = _read_prefill(converter, parser, prompt)
    if prefill is None:
        return parser.markup.header + _drop_earlier_text(parser, parser.find_prefill(prompt))
    kept = _drop_earlier_text(parser, prefill)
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
    return parsed[1] if parsed else parser.find_prefill(prompt)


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
