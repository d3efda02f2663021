"""Renames the ShareGPT roles `human` and `gpt` to `user` and `assistant`.

The client actor, the HTTP clients and `/v1/score` all do this first, so they give the same rewards.
Nothing is validated here: a malformed conversation is passed on, and fails when it is encoded.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from numbers import Number
from typing import Any

import numpy as np

from cluster.data.conversation import get_message_fields
from cluster.types import ChatWithTools

SHAREGPT_ROLES = {"human": "user", "gpt": "assistant"}


def rename_sharegpt_roles(conversation: Any) -> Any:
    """Return the conversation with the roles `human` and `gpt` renamed to `user` and `assistant`.

    The argument is not modified. A message list without these roles is returned as the same object,
    so that later code can recognize a prompt that several (prompt, response) pairs share, and
    validate and count it only once.
    """
    if isinstance(conversation, ChatWithTools):
        return replace(conversation, messages=_rename_in_messages(conversation.messages))
    match conversation:
        case tuple((prompt, str(response))):
            return _rename_in_messages(prompt), response
    return _rename_in_messages(conversation)


def _rename_in_messages(messages: Any) -> Any:
    # pandas reads a list from Parquet as an object array.
    is_array = isinstance(messages, np.ndarray) and messages.dtype == object and messages.ndim == 1
    if not (is_array or isinstance(messages, list | tuple)) or not len(messages):
        return messages
    if isinstance(messages[0], Number) or not any(map(_find_standard_role, messages)):
        return messages
    return [
        {**(get_message_fields(message) or {}), "role": role}
        if (role := _find_standard_role(message))
        else message
        for message in messages
    ]


def _find_standard_role(message: Any) -> str | None:
    """Return the standard name of the message's ShareGPT role, or None for any other role."""
    role = message.get("role") if isinstance(message, Mapping) else getattr(message, "role", None)
    return SHAREGPT_ROLES.get(role) if isinstance(role, str) else None
