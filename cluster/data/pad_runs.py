"""Shortens runs of image pads in a prompt, so that a text model does not score them.

A processor repeats one pad token for each patch of an image, and some trainers decode those ids.
Only the copy for a model or judge is shortened, and never a turn of the policy.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace

from cluster.data.media import edit_text
from cluster.data.sample import Reading
from cluster.types import ChatWithTools, Message

_PAD_RUN = re.compile(
    r"(<(?:\|(?:(?:image|video|audio|media)_pad|IMAGE|VIDEO|AUDIO)\|"
    r"|(?:image|audio)_soft_token|IMG_CONTEXT)>)\1++"
)
"""Other placeholders can stand for a whole image, as `<|image|>` does in Llama 3.2."""


def shorten_text(text: str) -> str:
    """Return `text` with one pad token in place of each run."""
    return _PAD_RUN.sub(r"\1", text)


def shorten_messages(messages: Sequence[Message]) -> list[Message] | None:
    """Return validated messages with their runs shortened, or None if there is none to shorten."""
    for message in messages:
        if _has_run(message):
            return [_shorten(each) for each in messages]
    return None


def shorten_reading(reading: Reading) -> Reading:
    """Shorten the runs of a reading. In unread text, they may be the policy's, and so they stay."""
    messages = shorten_messages(reading.messages)
    if messages is None:
        return reading
    chat = reading.chat
    chat = replace(chat, messages=messages) if isinstance(chat, ChatWithTools) else messages
    verbatim = reading.verbatim
    if verbatim is not None:
        has_kept_run = _PAD_RUN.search(str(chat))
        verbatim = None if has_kept_run else shorten_text(verbatim)
    return reading._replace(chat=chat, verbatim=verbatim)


def _has_run(message: Message) -> bool:
    text = message["content"]
    return message["role"] != "assistant" and "<" in text and bool(_PAD_RUN.search(text))


def _shorten(message: Message) -> Message:
    if not _has_run(message):
        return message
    return edit_text(message, shorten_text)
