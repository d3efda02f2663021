"""Where a chat's images stand in the text of its messages, for a model that sees them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from cluster.data.media import (
    IMAGE_TAG,
    PLACES_KEY,
    WRAPPED_PLACEHOLDER,
    get_places,
    list_images,
    without_media,
)
from cluster.types import Message

_TAG = re.compile(f"{IMAGE_TAG}|{WRAPPED_PLACEHOLDER.pattern}")
"""A hook writes the tag only in the message that gets the images. Others keep their placeholder."""


def mark_images_first(messages: Sequence[Message], mark: str) -> list[Message]:
    """Return validated messages without media, with `mark` for each image before their text."""
    return [
        {**without_media(each), "content": mark * len(each.get("images", ())) + each["content"]}
        for each in messages
    ]


def mark_images(messages: Sequence[Message], mark: str) -> list[Message]:
    """Return validated messages without media, with `mark` at the place of each image.

    The marks are in the order of `list_images(messages)`. In a chat without recorded places, they
    replace the `<image>` tags if there is one per image. Any other image is first in its message.
    """
    tagged = _find_tagged(messages)
    if not tagged:
        return [{**without_media(each), "content": _mark_places(each, mark)} for each in messages]
    marked = [without_media(each) for each in messages]
    for i in tagged:
        marked[i]["content"] = mark.join(_TAG.split(marked[i]["content"]))
    return marked


def _mark_places(message: Any, mark: str) -> str:
    text = message["content"]
    places = get_places(message) or [[0, 0]] * len(message.get("images", ()))
    pieces = []
    position = 0
    for start, end in places:
        pieces.append(text[position:start])
        position = end
    return mark.join([*pieces, text[position:]])


def _find_tagged(messages: Sequence[Message]) -> list[int]:
    """Return the indices of the messages whose tags stand for the chat's images, if any do.

    The prompt is tried alone first, because a tool may repeat a tag that the policy wrote.
    """
    n_images = len(list_images(messages))
    has_tag = any(m["role"] == "user" and _TAG.search(m["content"]) for m in messages)
    if not (n_images and has_tag) or any(PLACES_KEY in message for message in messages):
        return []
    roles = [message["role"] for message in messages]
    n_opening = roles.index("assistant") if "assistant" in roles else len(roles)
    for end in (n_opening, len(roles)):
        indices = [i for i in range(end) if roles[i] in ("user", "tool")]
        if sum(len(_TAG.findall(messages[i]["content"])) for i in indices) == n_images:
            return indices
    return []
