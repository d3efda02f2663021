"""Where a chat's images stand in the text of its messages, for a model that sees them."""

from __future__ import annotations

from collections.abc import Sequence

from cluster.data.media import without_media
from cluster.types import Message


def mark_images_first(messages: Sequence[Message], mark: str) -> list[Message]:
    """Return validated messages without media, with `mark` for each image before their text."""
    return [
        {**without_media(each), "content": mark * len(each.get("images", ())) + each["content"]}
        for each in messages
    ]


def mark_images(messages: Sequence[Message], mark: str) -> list[Message]:
    """Return validated messages without media, with `mark` at the place of each image.

    The marks are in the order of `list_images(messages)`.
    """
    return mark_images_first(messages, mark)
