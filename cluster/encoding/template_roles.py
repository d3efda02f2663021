"""The names under which a chat template expects roles and reasoning."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Any

_SHAREGPT_NAMES = {"user": "human", "assistant": "gpt"}
_REASONING_FIELDS = ("reasoning_content", "reasoning", "thinking")


def to_template_roles(
    tokenizer: Any, messages: Iterable[Mapping[str, Any]]
) -> list[dict[str, Any]]:
    """Copy `messages`, with roles and `reasoning_content` renamed as the chat template requires.

    A template that handles only `human` and `gpt` would otherwise drop or mislabel the messages,
    and one that reads only `thinking` would drop the reasoning.
    """
    names, reasoning = _find_names("\n".join(list_template_sources(tokenizer)))
    copies = [
        {**message, "role": names.get(message["role"], message["role"])} for message in messages
    ]
    for message in copies:
        if "reasoning_content" in message:
            message[reasoning] = message.pop("reasoning_content")
    return copies


def list_template_sources(tokenizer: Any) -> list[str]:
    """Return the Jinja source of each of the tokenizer's chat templates."""
    template = tokenizer.chat_template or ""
    return list(template.values()) if isinstance(template, dict) else [template]


def has_role(source: str, role: str) -> bool:
    """Return whether the Jinja source of a chat template contains `role` as a quoted string."""
    return re.search(rf"(['\"]){re.escape(role)}\1", source) is not None


@lru_cache(maxsize=32)
def _find_names(source: str) -> tuple[Mapping[str, str], str]:
    """Return the template's own names for standard roles, and its field for reasoning."""
    roles = {
        standard: name
        for standard, name in _SHAREGPT_NAMES.items()
        if has_role(source, name) and not has_role(source, standard)
    }
    fields = (name for name in _REASONING_FIELDS if re.search(rf"""[.'"]{name}\b""", source))
    return roles, next(fields, _REASONING_FIELDS[0])
