"""Images, video and audio in messages: where they are, and how they are replaced or removed.

A validated message has its text in `content`, and a list of sources under each of `MEDIA_KEYS` that
it uses. Every earlier release rejects those keys, so none scores such a message without its media.
Nothing here reads a source; `images` does.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from cluster.data.fields import read_fields
from cluster.data.sample import Sample
from cluster.types import JoinedPair, Message

MEDIA_KEYS = ("images", "videos", "audio")
PLACEHOLDER = re.compile(
    r"<(?:\|(?:(?:image|video|audio|media)_pad|image(?:_\d{1,3})?|video|audio|IMAGE|VIDEO|AUDIO)\|"
    r"|start_of_image|image_soft_token|IMG_CONTEXT|fake_token_around_image)>"
)
"""The tokens that stand for media in templated text. `<image>` is also an SVG tag."""
WRAPPED_PLACEHOLDER = re.compile(
    rf"(?:<\|vision_start\|>)?(?:{PLACEHOLDER.pattern})+(?:<\|vision_end\|>)?"
)

_FIELD_KEYS = {key: key for key in MEDIA_KEYS} | {"image": "images", "video": "videos"}
_PART_KEYS = {
    form.format(kind): key
    for kind, key in zip(("image", "video", "audio"), MEDIA_KEYS, strict=True)
    for form in ("{}", "{}_url", "input_{}")
}

Convert = Callable[[str, Any], Any]
"""Returns what replaces a source, given its key in `MEDIA_KEYS` and the source."""


class ExpandedPair(JoinedPair):
    """A pair whose prompt has media, as the expansion of a tag in the trainer's query showed."""

    __slots__ = ()


def lift_media(message: Mapping[str, Any], text_key: str = "content") -> Mapping[str, Any]:
    """Move a message's media parts and fields to `MEDIA_KEYS`. Without any, return `message`."""
    found: dict[str, list[Any]] = {}
    lifted = dict(message)
    for name, key in _FIELD_KEYS.items():
        if name in message and (sources := list_sources(lifted.pop(name))):
            found.setdefault(key, []).extend(sources)
    if _is_list(content := message.get(text_key)):
        texts = []
        for part in list_sources(content):
            kind = part.get("type") if isinstance(part, Mapping) else None
            if isinstance(kind, str) and kind in _PART_KEYS:
                found.setdefault(_PART_KEYS[kind], []).append(part)
            else:
                texts.append(part)
        if len(texts) < len(message[text_key]):
            lifted[text_key] = texts or [{"type": "text", "text": ""}]
    return lifted | found if found else message


def list_sources(value: Any) -> list[Any]:
    """Return the sources in a field or a column's cell, which holds none, one or a list."""
    if _is_list(value):
        return list(value)
    is_empty = isinstance(value, str | bytes | int | Mapping) and not value
    return [] if is_empty or value is None or isinstance(value, float) else [value]  # NaN is null.


def has_media(messages: Iterable[Mapping[str, Any]]) -> bool:
    """Return whether any of these validated messages has media."""
    for message in messages:  # A generator would double the cost per sample.
        if len(message) > 2 and not message.keys().isdisjoint(MEDIA_KEYS):
            return True
    return False


def list_images(messages: Iterable[Any]) -> list[Any]:
    """Return the images of validated messages, in order."""
    return [image for message in messages for image in message.get("images", ())]


def without_media(message: Any) -> Message:
    """Return a validated message with only its text."""
    text: Any = {name: value for name, value in message.items() if name not in MEDIA_KEYS}
    return text  # type: ignore[no-any-return]


def is_plain_text(conversation: Any, pattern: re.Pattern[str] | None = None) -> bool:
    """Return True if a conversation evidently has no media, and no match of `pattern` either.

    This quick test spares ordinary samples the others. A pair's response is not looked at.
    """
    body = conversation.conversation if type(conversation) is Sample else conversation
    if isinstance(body, tuple) and len(body) == 2 and type(body[1]) is str:
        if pattern and type(body) is ExpandedPair:
            return False
        body = body[0]
    if type(body) is str:
        return pattern is None or "<" not in body or not pattern.search(body)
    if type(body) is not list:
        return False
    for message in body:
        if type(message) is not dict or len(message) != 2:
            return False
        text = message.get("content")
        if type(text) is not str or (pattern and "<" in text and pattern.search(text)):
            return False
    return True


def contains_media(conversation: Any) -> bool:
    """Return whether an unvalidated conversation or a `Sample` has media in its messages."""
    return not is_plain_text(conversation) and any(find_media(Sample.of(conversation)))


def copy_media(source: Sequence[Any], target: Sequence[Any]) -> list[Any]:
    """Return `target`, parsed from the text of the validated messages `source`, with their media.

    If the turns do not correspond, the first user message gets all of it.
    """
    copied = list(target)
    offset = len(target) - len(source)
    is_aligned = offset >= 0 and [m["role"] for m in target[offset:]] == [m["role"] for m in source]
    first = next((i for i, message in enumerate(target) if message["role"] == "user"), 0)
    for i, message in enumerate(source):
        at = i + offset if is_aligned else first
        for key in MEDIA_KEYS:
            if key in message:
                text = WRAPPED_PLACEHOLDER.sub("", copied[at]["content"])
                sources = [*copied[at].get(key, ()), *message[key]]
                copied[at] = {**copied[at], "content": text, key: sources}
    return copied


def get_messages(sample: Sample) -> Sequence[Any]:
    """Return the unvalidated messages of a sample or of its prompt, or none if that is text."""
    messages = sample.body[0] if sample.form == "pair" else sample.body
    return messages if sample.form != "ids" and _is_list(messages) else ()


def find_media(sample: Sample) -> Iterator[tuple[int, Mapping[str, Any]]]:
    """Yield the index of each unvalidated message with media, and the result of `lift_media`."""
    for i, message in enumerate(get_messages(sample)):
        if type(message) is dict and len(message) == 2 and type(message.get("content")) is str:
            continue
        fields = read_fields(message) or {}
        is_output = fields.get("type") == "function_call_output"
        if "role" in fields or is_output:
            lifted = lift_media(fields, "output" if is_output else "content")
            if lifted is not fields:
                yield i, lifted


def map_media(sample: Sample, convert: Convert | None) -> Any:
    """Return a sample's conversation with each source converted, or removed if `convert` is None.

    A conversation without media is returned as it is.
    """
    if not (found := dict(find_media(sample))):
        return sample.conversation
    messages = list(get_messages(sample))
    for i, message in found.items():
        messages[i] = without_media(message)
        for key in MEDIA_KEYS:
            if convert and key in message:
                messages[i][key] = [convert(key, source) for source in message[key]]
    return replace_messages(sample, messages)


def replace_messages(sample: Sample, messages: list[Any]) -> Any:
    """Return a sample's conversation with `messages` in place of those of `get_messages`."""
    body: Any = (messages, sample.body[1]) if sample.form == "pair" else messages
    return replace(sample.options, messages=body) if sample.options else body


def to_text_sample(sample: Sample) -> Sample:
    """Return an admitted sample as a model that ignores media gets it."""
    if sample.media is None:
        return sample
    text = Sample.of(map_media(sample, None), sample.per_turn)
    text.size = sample.size
    return text


def _is_list(value: Any) -> bool:
    """Return whether `value` is a list, or the object array as which pandas reads one."""
    if isinstance(value, np.ndarray):
        return bool(value.dtype == object and value.ndim)
    return isinstance(value, list | tuple)
