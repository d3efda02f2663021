"""Rejects a row with media or options that a model, judge or policy would not be shown.

Rules and functions grade the response alone, so such a column is no fault if only they score.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import Any

from cluster.data.fields import normalize_name
from cluster.data.files.columns import NAMES, Columns, is_blank
from cluster.data.files.image_paths import IMAGE_FILE
from cluster.data.files.row_messages import flatten_text, is_text_list
from cluster.data.media import find_media, get_messages, list_images, list_sources
from cluster.data.results import catch_invalid
from cluster.data.sample import Sample
from cluster.data.serialized import deserialize
from cluster.errors import InvalidInput
from cluster.types import Conversation

_IMAGE_NAME = re.compile(
    r"(?:decoded_)?(?:image|img)s?"
    r"(?:_(?:path|url|file|file_?name|bytes|base64)s?|_?(?P<number>\d\d?))?"
)
_CLIP_NAME = re.compile(r"(?P<kind>video|audio)s?_(?:path|url|file|file_?name|bytes|base64)s?")
_CLIP_KEYS = {"video": "videos", "audio": "audio"}
_FILE_NAME = re.compile(r"file_?(?:name|path)s?")
"""Such a column counts only if it names a media file."""
_CLIP_FILE = re.compile(r"(?i)\.(?:(?P<video>mp4|mov|avi|mkv|webm)|wav|mp3|flac|ogg|m4a)$")
_CONTAINER = re.compile(
    r"docker://\S+|[a-z0-9][\w.-]*(?::\d+)?(?:/[\w.-]+)*(?::[\w.-]+|@sha256:\w+)"
    r"|[a-z0-9.-]+\.(?:io|dev|com)(?:/[\w.-]+)+"
)
"""Matches the name of a container image, by its tag or its registry."""
_OPTION_NAMES = ("options", "choices")
_OPTION_COLUMN = re.compile(r"[A-J]|(?i:(?:option|choice)[_ -]?[a-j\d]|op[a-d])")
"""Matches the name of a column with one option, as in MMLU's `A` to `D`."""
_OPTION_KEY = re.compile(r"(?i)(?:option|choice)?[_ -]?\(?(?:[a-j]|\d\d?)[.):]?")
_PLAIN_ANSWERS = {"yes", "no", "maybe", "true", "false"}
"""A question that these answer needs no list of them."""
_OPTION_LABEL = re.compile(r"(?i)\(?[a-j] ?[.):]")
_OPTION_SEPARATORS = (
    re.compile(r"[|\n]"),
    re.compile(r"(?i)[,;]?\s(?=\(?[b-j] ?[.):])"),
    re.compile(";"),
    re.compile(", "),
)
"""The first one that occurs in a text separates its options, which may contain the others."""


def reject_unread_columns(
    row: Mapping[str, Any],
    columns: Columns,
    chats: Sequence[Conversation],
    sent: Collection[str] = (),
) -> None:
    """Raise InvalidInput if a column such as `image_path` or `options` is not in the row's chats.

    Args:
        row: The row.
        columns: The `--columns` mapping. A column that it maps or ignores is accepted.
        chats: The row's conversations.
        sent: The columns that the service gets as fields. A judge's prompt can show such options.
    """
    if not (suspects := _list_suspects(tuple(row))):
        return
    decided = set(map(normalize_name, [*columns, *columns.values()]))
    keys = [key for key in suspects if normalize_name(key) not in decided and _has_value(row[key])]
    samples = [Sample.of(each) for each in chats]
    media = [message for _, message in find_media(samples[0])]
    for key in keys:
        _reject_media(key, row[key], columns, media)
    known = decided | set(map(normalize_name, sent))
    for key in keys:
        if normalize_name(key) in _OPTION_NAMES and normalize_name(key) not in known:
            _reject_options(key, row[key], samples)
    spread = [key for key in keys if _OPTION_COLUMN.fullmatch(key)]
    option_names = {normalize_name(key) for key in suspects if _OPTION_COLUMN.fullmatch(key)}
    if len(spread) > 1 and known.isdisjoint(option_names):
        _reject_options(spread[0], [row[key] for key in spread], samples)


@lru_cache(maxsize=64)
def _list_suspects(keys: tuple[str, ...]) -> list[str]:
    names = {key: normalize_name(key) for key in keys if normalize_name(key) not in NAMES["images"]}
    return [
        key
        for key, name in names.items()
        if name in _OPTION_NAMES
        or _OPTION_COLUMN.fullmatch(str(key))
        or any(kind.fullmatch(name) for kind in (_IMAGE_NAME, _CLIP_NAME, _FILE_NAME))
    ]


def _has_value(cell: Any) -> bool:
    if isinstance(cell, int | float):
        return False
    return not is_blank(list_sources(catch_invalid(deserialize, cell)))


def _reject_media(key: str, cell: Any, columns: Columns, media: Sequence[Any]) -> None:
    kind, n_needed = _classify_media(normalize_name(key), cell)
    if kind == "image" and columns.get("images") != "":
        n_images = len(list_images(media))
        if n_images < n_needed:
            raise _make_image_error(key, n_images)
    elif kind in _CLIP_KEYS and not any(message.get(_CLIP_KEYS[kind]) for message in media):
        raise InvalidInput(
            f"`{key}` may hold {kind} of the prompt, which a model would not get; put it into a "
            f"message, or ignore the column with --columns {key}="
        )


def _classify_media(name: str, cell: Any) -> tuple[str, int]:
    """Return the kind of media in a column, or "", and how many the chat then needs."""
    first = next(iter(list_sources(catch_invalid(deserialize, cell))), None)
    text = first if isinstance(first, str) else ""
    is_image_file = IMAGE_FILE.search(text) is not None
    if image := _IMAGE_NAME.fullmatch(name):
        is_container = not is_image_file and _CONTAINER.fullmatch(text)
        return "" if is_container else "image", max(1, int(image["number"] or 0))
    if clip := _CLIP_NAME.fullmatch(name):
        return clip["kind"], 1
    if _FILE_NAME.fullmatch(name) and (clip := _CLIP_FILE.search(text)):
        return "video" if clip["video"] else "audio", 1
    return "image" if _FILE_NAME.fullmatch(name) and is_image_file else "", 1


def _make_image_error(key: str, n_images: int) -> InvalidInput:
    remedy = (
        "put all of the row's images into one list in `images`"
        if n_images
        else f"read it with --columns images={key}"
    )
    return InvalidInput(
        f"`{key}` may hold an image of the prompt, which a model would not see; {remedy}, "
        f"or ignore the column with --columns {key}="
    )


def _reject_options(key: str, cell: Any, samples: Sequence[Sample]) -> None:
    options = _read_options(cell)
    responses = [_strip_label(_get_response(sample)).lower() for sample in samples]
    if len(options) > 1 and all(option.lower() in responses for option in options):
        return  # The options themselves are rated.
    names_label = any(_OPTION_KEY.fullmatch(response) for response in responses)
    if {option.lower() for option in options} <= _PLAIN_ANSWERS and not names_label:
        return
    if not _has_options(_get_prompt(samples[0]), options):
        raise InvalidInput(
            f"`{key}` may belong to the question, but is not in the prompt, so a model would not "
            f"see it; add the options to the prompt, or ignore them with --columns {key}="
        )


def _has_options(prompt: str, options: Sequence[str]) -> bool:
    """Whole words may differ in case, unless case alone tells two options apart."""
    missing = [option for option in options if option not in prompt]
    if len({option.lower() for option in options}) < len(set(options)):
        return not missing
    return all(re.search(rf"(?i)(?<!\w){re.escape(option)}(?!\w)", prompt) for option in missing)


def _read_options(cell: Any) -> list[str]:
    """Return the options without their labels, or nothing unless they are texts."""
    options: Any = catch_invalid(deserialize, cell)
    if isinstance(options, Mapping):  # {"A": "red"}, or ARC's {"text": [...], "label": [...]}
        are_labelled = all(_OPTION_KEY.fullmatch(str(key)) for key in options)
        options = options.get("text") or (list(options.values()) if are_labelled else [])
    if isinstance(options, str):
        options = _split_options(options)
    if not isinstance(options, list):
        return []
    given = [option for option in options if not is_blank(option)]  # MMLU-Pro pads with "N/A".
    return [*map(_strip_label, given)] if is_text_list(given) else []


def _split_options(text: str) -> list[str]:
    text = text.strip()
    separator = next((each for each in _OPTION_SEPARATORS if each.search(text)), None)
    return separator.split(text) if separator else [text]


def _strip_label(option: Any) -> str:
    """Remove a leading label such as `(A)`, which a prompt may write in its own way."""
    text = flatten_text(option)
    label = _OPTION_LABEL.match(text)
    return text[label.end() if label else 0 :].strip(" .,;")


def _get_prompt(sample: Sample) -> str:
    if sample.form == "pair":
        return flatten_text(sample.body[0])
    return flatten_text(get_messages(sample)[:-1] or sample.body)


def _get_response(sample: Sample) -> Any:
    return sample.body[1] if sample.form == "pair" else get_messages(sample)[-1:]
