"""The tags with which well-known models mark their reasoning, for text of an unknown template."""

from __future__ import annotations

import re
from typing import NamedTuple

from cluster.types import ForeignTemplate

_NAMED_HEADER = re.compile(r"(?s)(.*\w)(<\|\w+\|>)")
_CONTENT_TYPE = r"(?:(?: |<\|constrain\|>){1,2}[\w./+-]{1,30})? ?"


class ReasoningTags(NamedTuple):
    """The texts before and after a model's reasoning.

    Attributes:
        frame: The frame of the models in whose vocabulary the tags are control tokens. It is None
            for tags that stay in the message, because other models understand them.
    """

    opening: str
    closing: str
    frame: ForeignTemplate | None = None


HARMONY_ANSWER = "<|channel|>final<|message|>"
REASONING_TAGS = (
    ReasoningTags("<think>", "</think>"),
    ReasoningTags("<seed:think>", "</seed:think>"),
    ReasoningTags("<mm:think>", "</mm:think>"),
    ReasoningTags("[THINK]", "[/THINK]", "mistral"),
    ReasoningTags("<|channel>thought", "<channel|>", "gemma4"),
    ReasoningTags(
        "<|channel|>analysis<|message|>", f"<|end|><|start|>assistant{HARMONY_ANSWER}", "gpt-oss"
    ),
)


def tag_pattern(tag: str) -> str:
    """Return the regex for a tag. A channel's name may have a content type: `final json`."""
    header = _NAMED_HEADER.fullmatch(tag)
    return _CONTENT_TYPE.join(map(re.escape, header.groups() if header else [tag]))
