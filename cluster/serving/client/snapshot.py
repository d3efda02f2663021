"""Copies the input of a call that may wait before it is sent.

An agent loop may start a call as a task, and append its next turn to the same list of messages.
"""

from __future__ import annotations

from copy import copy
from dataclasses import replace
from typing import Any

import numpy as np

from cluster.data.limits import MAX_PARSED_NESTING
from cluster.serving.calls import CallOptions
from cluster.types import ChatWithTools

_SCALARS = frozenset((str, int, float, bool, type(None)))


def snapshot_call(items: list[Any], options: CallOptions) -> tuple[list[Any], CallOptions]:
    """Return the call with its own lists, dicts and token arrays. Other values stay shared."""
    parts = items, options.fields, options.rewards, options.transforms
    items, fields, rewards, transforms = _copy(parts, {}, 0)
    return items, replace(options, fields=fields, rewards=rewards, transforms=transforms)


def _copy(value: Any, copies: dict[int, Any], depth: int) -> Any:
    if type(value) in _SCALARS or depth > MAX_PARSED_NESTING:  # Scoring rejects such nesting.
        return value
    if id(value) not in copies:
        copies[id(value)] = value  # for a value that contains itself
        copies[id(value)] = _copy_container(value, copies, depth + 1)
    return copies[id(value)]


def _copy_container(value: Any, copies: dict[int, Any], depth: int) -> Any:
    if type(value) is tuple:
        return tuple(_copy(each, copies, depth) for each in value)
    if isinstance(value, list):
        if _SCALARS.issuperset(map(type, value)):
            return copy(value)
        return [_copy(each, copies, depth) for each in value]
    if type(value) is dict:
        return {key: _copy(each, copies, depth) for key, each in value.items()}
    if isinstance(value, ChatWithTools):
        parts = value.messages, value.tools, value.template_kwargs
        return ChatWithTools(*(_copy(part, copies, depth) for part in parts))
    if isinstance(value, np.ndarray) and value.ndim == 1:
        return value.copy()
    return value
