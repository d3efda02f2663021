"""The HTTP bodies of a judge: writes a request's messages, and reads a response within a limit."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

import aiohttp

from cluster.data.images import add_subtype
from cluster.data.media import without_media
from cluster.types import Message

MAX_BODY_BYTES = 4 * 2**20
"""The most bytes that are read of a judge server's response body."""
MAX_LOGPROBS_BODY_BYTES = 256 * 2**20
"""The same for a reply with log-probabilities. With 20 alternatives, a token takes about 1.5 kB,
and four times as much if the server indents its JSON."""
_JSON_OBJECT_START = re.compile(rb"\s*\{")


class OversizedReply(Exception):
    """The JSON body of a response with status 200 exceeds its limit."""


async def read_body(response: aiohttp.ClientResponse, has_logprobs: bool) -> str:
    """Return the body, or only the start of a long one that is no reply. Raises OversizedReply."""
    is_reply = response.status == HTTPStatus.OK
    limit = MAX_LOGPROBS_BODY_BYTES if is_reply and has_logprobs else MAX_BODY_BYTES
    body = bytearray()
    while len(body) <= limit and (chunk := await response.content.readany()):
        body += chunk
    if is_reply and len(body) > limit and _JSON_OBJECT_START.match(body):
        settings = "top_logprobs or max_tokens" if has_logprobs else "max_tokens"
        raise OversizedReply(
            f"a reply of more than {limit / 2**20:g} MiB, which is the limit; lower {settings} in "
            "judge.options"
        )
    return body.decode(errors="replace")


def to_openai_message(message: Message) -> Mapping[str, Any]:
    """Return `message` with its images as parts, and its calls' arguments as JSON text."""
    if images := message.get("images"):
        parts = [{"type": "image_url", "image_url": {"url": add_subtype(uri)}} for uri in images]
        text = [{"type": "text", "text": message["content"]}] if message["content"] else []
        return {**without_media(message), "content": [*parts, *text]}

    def convert(call: Mapping[str, Any]) -> dict[str, Any]:
        arguments = call["function"].get("arguments", {})
        text = arguments if isinstance(arguments, str) else json.dumps(arguments, default=str)
        return {
            "id": "",
            "type": "function",
            **call,
            "function": {**call["function"], "arguments": text},
        }

    calls = message.get("tool_calls")
    return {**message, "tool_calls": [*map(convert, calls)]} if calls else message
