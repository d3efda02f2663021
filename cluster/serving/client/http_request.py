"""Builds the request bodies of `/v1/score`.

Each conversation is serialized separately, so an invalid one does not fail the others.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from cluster.data.conversation import Checked, Reader
from cluster.data.fields import to_builtin
from cluster.errors import InvalidInput, RewardError
from cluster.serving.calls import CallOptions
from cluster.types import ChatWithTools, Conversation

JOB_VARIABLE = "REWARD_CLUSTER_JOB"
"""The environment variable that names the training job, by which reward statistics are grouped."""
MAX_BODY_BYTES = 7 * 2**20
"""Maximum bytes of conversations per request, below the default `http.max_body_bytes` (8 MiB)."""


def serialize_items(
    conversations: Sequence[Conversation], fields: Sequence[Mapping[str, Any]] = ()
) -> list[bytes | RewardError]:
    """Return each conversation as JSON, or the error that says why it is invalid.

    The JSON includes the conversation's entry of `fields`, its per-sample metadata.
    """
    validate = Reader(vocab_size=None)  # the service checks the range of token ids
    items: list[bytes | RewardError] = []
    for index, conversation in enumerate(conversations):
        try:
            checked = validate(conversation)
            extra = {"fields": _convert_fields(fields[index])} if fields else {}
            if isinstance(conversation, tuple) and isinstance(conversation[0], str):
                prompt, response = conversation  # the service detects a templated prompt
                items.append(_to_json({"prompt": prompt, "response": response, **extra}))
            else:
                items.append(_to_json({**_to_item(checked), **extra}))
        except InvalidInput as error:
            items.append(error.at(index))
    return items


def make_body(items: Iterable[bytes], options: CallOptions, deadline_s: float | None) -> bytes:
    """Return the JSON body of `/v1/score` for already serialized conversations.

    If `deadline_s` is None, the service's `http.deadline_s` applies.
    """
    option_fields: dict[str, Any] = {"priority": options.priority}
    if options.rewards is not None:
        option_fields["rewards"] = options.rewards
    if options.adapter:
        option_fields["adapter"] = options.adapter
    if options.step is not None:
        option_fields["step"] = options.step
    if options.per_turn:
        option_fields["per_turn"] = True
    if job := os.environ.get(JOB_VARIABLE):
        option_fields["job"] = job
    if deadline_s is not None:
        option_fields["deadline_s"] = deadline_s
    return b'{"conversations":[%b],%b' % (b",".join(items), _to_json(option_fields)[1:])


def split_into_requests(items: Mapping[int, bytes], max_items: int | None) -> list[list[int]]:
    """Split serialized conversations into HTTP requests, and return each request's indices.

    A request holds at most `max_items` conversations and `MAX_BODY_BYTES` bytes. A conversation
    that is larger than that gets a request of its own.
    """
    requests: list[list[int]] = []
    n_bytes = 0
    for i, item in items.items():
        if not requests or n_bytes + len(item) > MAX_BODY_BYTES or len(requests[-1]) == max_items:
            requests.append([])
            n_bytes = 0
        requests[-1].append(i)
        n_bytes += len(item) + 1
    return requests


def _convert_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Convert one conversation's metadata to JSON-serializable values, or raise InvalidInput."""
    try:
        row: dict[str, Any] = to_builtin(fields)
        json.dumps(row, ensure_ascii=False, allow_nan=False).encode()
    except (TypeError, ValueError, RecursionError) as error:
        raise InvalidInput(
            f"the conversation's `fields` are not JSON-serializable: {error}"
        ) from None
    return row


def _to_json(value: dict[str, Any]) -> bytes:
    try:
        from pydantic_core import to_json
    except ModuleNotFoundError:  # a trainer may lack it; the standard library is three times slower
        return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()
    return to_json(value)


def _to_item(conversation: Checked) -> dict[str, Any]:
    if isinstance(conversation, ChatWithTools):
        tools = {"tools": conversation.tools} if conversation.tools else {}
        variables = conversation.template_kwargs
        kwargs = {"chat_template_kwargs": variables} if variables else {}
        return {"messages": conversation.messages, **tools, **kwargs}
    if isinstance(conversation, str):
        return {"text": conversation}
    if isinstance(conversation, np.ndarray):
        return {"ids": conversation.tolist()}
    return {"messages": conversation}
