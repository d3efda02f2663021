"""The markup of a policy's response: its special tokens, and the tags around its reasoning.

A response with markup is scored and trained on as it was written, because a chat template may drop
or rewrite it. Any other response is the content of a message.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from cluster.data.response import split_reasoning
from cluster.data.text.grammar import compile_alternatives
from cluster.data.text.reasoning import REASONING_TAGS
from cluster.encoding.rendering import render
from cluster.encoding.template_roles import list_template_sources
from cluster.rlhf.turn_end import ANSWER, ASKED, REASONED, REASONING


@dataclass(frozen=True)
class ResponseMarkup:
    """What a policy can write besides plain text.

    Attributes:
        tokens: The special tokens that do not end a response.
        stops: The tokens that do.
        opening: What the policy writes before its reasoning. It is empty if the prompt has that.
        closing: What it writes between its reasoning and its answer.
    """

    tokens: tuple[str, ...] = ()
    stops: tuple[str, ...] = ()
    opening: str = REASONING_TAGS[0].opening
    closing: str = REASONING_TAGS[0].closing

    @staticmethod
    def of(tokenizer: Any, stop_ids: Collection[int]) -> ResponseMarkup:
        added = tokenizer.added_tokens_decoder.items()
        tokens = tuple(t.content for id_, t in added if t.special and id_ not in stop_ids)
        stops = tuple(t.content for id_, t in added if id_ in stop_ids)
        prompt = render(tokenizer, [ASKED], generation_prompt=True, removal="none")
        opening, closing = _learn_tags(tokenizer, prompt) or _find_known_tags(tokenizer, prompt)
        return ResponseMarkup(tokens, stops, opening, closing)

    @property
    def has_special_reasoning(self) -> bool:
        """Whether decoding without special tokens loses the bounds of the reasoning."""
        return bool(self._token.search(self.opening + self.closing))

    def is_in(self, text: str) -> bool:
        """Return whether a response has a special token or a reasoning tag."""
        return bool(self._token.search(text)) or split_reasoning(text).reasoning is not None

    def trim(self, text: str) -> str:
        """Remove the white space around a response, unless it has markup."""
        return text if self.is_in(text) else text.strip()

    def join(self, reasoning: str, answer: str) -> str:
        """Return the response that a server has split into these parts."""
        if not reasoning:
            return answer
        opened = self.opening + reasoning.strip()
        return opened + self.closing + answer.lstrip("\n") if answer else opened

    @cached_property
    def _token(self) -> re.Pattern[str]:
        return compile_alternatives(self.tokens)


def _learn_tags(tokenizer: Any, prompt: str) -> tuple[str, str] | None:
    """Return what the template writes around the reasoning after its generation prompt, if any."""
    with suppress(Exception):  # A template can raise any exception.
        chat = render(tokenizer, [ASKED, REASONED], removal="none")
        if found := re.match(f"(?s){re.escape(prompt)}(.*?){REASONING}(.*?){ANSWER}", chat):
            return found[1], found[2]
    return None


def _find_known_tags(tokenizer: Any, prompt: str) -> tuple[str, str]:
    """Return the tags of a template that leaves the reasoning out, as Gemma 4's does."""
    source = "".join(list_template_sources(tokenizer))
    tags = next((tags for tags in REASONING_TAGS if tags.closing in source), REASONING_TAGS[0])
    if prompt.rstrip().endswith(tags.opening):
        return "", tags.closing
    ends_in_name = tags.opening[-1].isalpha()
    return tags.opening + "\n" * ends_in_name, tags.closing
