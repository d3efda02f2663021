"""Images, video and audio in messages: where they are, and how they are replaced or removed.

A validated message has its text in `content`, and a list of sources under each of `MEDIA_KEYS` that
it uses. Nothing here reads a source; `images` does.

If its images were parts, `PLACES_KEY` has for each the [start, end] of the text that it replaces:
the separator between two text parts, or nothing. Only a model reads it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import Any

import numpy as np

from cluster.data.fields import read_fields
from cluster.data.sample import Sample
from cluster.types import JoinedPair, Message

MEDIA_KEYS = ("images", "videos", "audio")
PLACES_KEY = "image_places"
PART_SEPARATOR = "\n"
"""The separator between the text parts of a message, as in vLLM."""
IMAGE_TAG = "<image>"
"""What ms-swift, verl and LLaMA-Factory write in the place of an image."""
PLACEHOLDER = re.compile(
    r"<(?:\|(?:(?:image|video|audio|media)_pad|image(?:_\d{1,3})?|video|audio|IMAGE|VIDEO|AUDIO)\|"
    r"|start_of_image|image_soft_token|IMG_CONTEXT|fake_token_around_image)>"
)
"""The tokens that stand for media in templated text. `<image>` is also an SVG tag."""
WRAPPED_PLACEHOLDER = re.compile(
    rf"(?:<\|vision_start\|>)?(?:{PLACEHOLDER.pattern})+(?:<\|vision_end\|>)?"
)

_TEXT_KEYS = ("text", "value", "refusal")
_REMOVED_KEYS = frozenset((*MEDIA_KEYS, PLACES_KEY))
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
        texts: list[Any] = []
        n_fields = len(found.get("images", ()))
        n_before: list[int] = []
        for part in list_sources(content):
            kind = part.get("type") if isinstance(part, Mapping) else None
            if isinstance(kind, str) and kind in _PART_KEYS:
                found.setdefault(_PART_KEYS[kind], []).append(part)
                if _PART_KEYS[kind] == "images":
                    n_before.append(len(texts))
            else:
                texts.append(part)
        if n_before:
            lifted[PLACES_KEY] = _compute_places(texts, [0] * n_fields + n_before)
        if len(texts) < len(message[text_key]):
            lifted[text_key] = texts or [{"type": "text", "text": ""}]
    return lifted | found if found else message


def _compute_places(texts: Sequence[Any], n_before: Sequence[int]) -> list[list[int]]:
    """Return the places of images that follow `n_before` of the unvalidated text parts `texts`."""
    parts = [part if isinstance(part, Mapping) else {} for part in texts]
    # The parts of the Responses API, and those with a `value`, are joined without a separator.
    is_separated = any(part.get("type") == "text" and part.get("value") is None for part in parts)
    gap = len(PART_SEPARATOR) if is_separated else 0
    gaps = [[0, 0]]
    for part in parts:
        text = next((part[key] for key in _TEXT_KEYS if isinstance(part.get(key), str)), "")
        end = gaps[-1][1] + len(text)
        gaps.append([end, end + gap])
    gaps[-1][1] = gaps[-1][0]
    places = []
    for n in n_before:
        places.append(gaps[n])
        gaps[n] = [gaps[n][1]] * 2  # Only the first image between two texts replaces the separator.
    return places


def get_places(message: Mapping[str, Any]) -> list[list[int]]:
    """Return the places of the images in a message whose text is joined, or none if they are unfit.

    A place covers at most a separator, so that no caller can hide text from a model with it.
    """
    places = message.get(PLACES_KEY)
    if not isinstance(places, list) or len(places) != len(message.get("images", ())):
        return []
    text = message["content"]
    position = 0
    for place in places:
        if not isinstance(place, list) or [*map(type, place)] != [int, int]:
            return []
        start, end = place
        if not position <= start <= end <= len(text) or text[start:end] not in ("", PART_SEPARATOR):
            return []
        position = end
    return places


def edit_text(message: Any, edit: Callable[[str], str]) -> Message:
    """Return a validated message with `edit` applied to its text, and its images still in place."""
    text = message["content"]
    edited: Any = {**message, "content": edit(text)}
    if places := get_places(message):
        edited[PLACES_KEY] = [[len(edit(text[:at])) for at in place] for place in places]
    return edited  # type: ignore[no-any-return]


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
    text: Any = {name: value for name, value in message.items() if name not in _REMOVED_KEYS}
    return text  # type: ignore[no-any-return]


def without_places(message: Any) -> Message:
    """Return a validated message without the places of its images."""
    if PLACES_KEY in message:
        message = {name: value for name, value in message.items() if name != PLACES_KEY}
    return message  # type: ignore[no-any-return]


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
    for at, message in enumerate(copied):
        if "images" in message and message is not target[at]:
            places = _find_placeholders(target[at]["content"])
            if not places and is_aligned and source[at - offset]["content"] == message["content"]:
                places = get_places(source[at - offset])
            if len(places) == len(message["images"]):
                message[PLACES_KEY] = places
    return copied


def _find_placeholders(text: str) -> list[list[int]]:
    """Return the places of the placeholders of `text`, once they have been removed."""
    ends = accumulate(map(len, WRAPPED_PLACEHOLDER.split(text)[:-1]))
    return [[end, end] for end in ends]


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


def map_media(sample: Sample, convert: Convert | None, keeps_places: bool = True) -> Any:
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
        if convert and keeps_places and PLACES_KEY in message:
            messages[i][PLACES_KEY] = message[PLACES_KEY]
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
