"""Rejects a row with an image or options that a model or judge would not be shown.

Rules and functions grade the response alone, so such a column is no fault if only they score.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from functools import lru_cache
from typing import Any

from cluster.data.fields import normalize_name
from cluster.data.files.columns import NAMES, Columns, is_blank
from cluster.data.files.formats import ask_of
from cluster.data.files.row_messages import flatten_text, is_text_list
from cluster.data.media import find_media, get_messages, list_images, list_sources
from cluster.data.results import catch_invalid
from cluster.data.sample import Sample
from cluster.data.serialized import deserialize
from cluster.errors import InvalidInput

_IMAGE_NAME = re.compile(
    r"(?:decoded_)?(?:image|img)s?"
    r"(?:_(?:path|url|file|file_?name|bytes|base64)s?|_?(?P<number>\d\d?))?"
)
_OPTION_NAMES = ("options", "choices")
_OPTION_LABEL = re.compile(r"(?i)\(?[a-j] ?[.):]")
_OPTION_SEPARATORS = (
    re.compile(r"[|\n]"),
    re.compile(r"(?i)[,;]?\s(?=\(?[b-j] ?[.):])"),
    re.compile(";"),
    re.compile(", "),
)
"""The first one that occurs in a text separates its options, which may contain the others."""


def reject_unread_columns(
    row: Mapping[str, Any], columns: Columns | None, sent: Collection[str] = ()
) -> None:
    """Raise InvalidInput if a column such as `image_path` or `options` is not in the row's chat.

    Args:
        row: The row.
        columns: The `--columns` mapping. A column that it maps or ignores is accepted.
        sent: The columns that the service gets as fields. A judge's prompt can show such options.
    """
    keys = _list_undecided(row, columns or {})
    if not keys:
        return
    samples = [Sample.of(each) for each in ask_of(row, columns).conversations]
    n_images = len(list_images(message for _, message in find_media(samples[0])))
    reject_unread_images(row, columns or {}, n_images)
    for key in keys:
        name = normalize_name(key)
        if name in _OPTION_NAMES and name not in map(normalize_name, sent):
            _reject_options(key, row[key], samples)


def reject_unread_images(row: Mapping[str, Any], columns: Columns, n_images: int) -> None:
    """Raise InvalidInput if a column such as `image_path` is not among the chat's `n_images`."""
    if columns.get("images") == "":
        return
    for key in _list_undecided(row, columns):
        image = _IMAGE_NAME.fullmatch(normalize_name(key))
        if image and n_images < max(1, int(image["number"] or 0)):
            raise _make_image_error(key, n_images)


def _list_undecided(row: Mapping[str, Any], columns: Columns) -> list[str]:
    """Return the columns with images or options that `columns` neither maps nor ignores."""
    suspects = _list_suspects(tuple(row))
    if not suspects:
        return []
    decided = set(map(normalize_name, [*columns, *columns.values()]))
    return [key for key in suspects if normalize_name(key) not in decided and _has_value(row[key])]


@lru_cache(maxsize=64)
def _list_suspects(keys: tuple[str, ...]) -> list[str]:
    names = {key: normalize_name(key) for key in keys if normalize_name(key) not in NAMES["images"]}
    return [k for k, name in names.items() if name in _OPTION_NAMES or _IMAGE_NAME.fullmatch(name)]


def _has_value(cell: Any) -> bool:
    if isinstance(cell, int | float):
        return False
    return not is_blank(list_sources(catch_invalid(deserialize, cell)))


def _make_image_error(key: str, n_images: int) -> InvalidInput:
    remedy = (
        "put all of the row's images into one list in `images`"
        if n_images
        else f"read it with --columns images={key}"
    )
    return InvalidInput(
        f"`{key}` may hold an image of the prompt, which a model or judge would not see; {remedy}, "
        f"or ignore the column with --columns {key}="
    )


def _reject_options(key: str, cell: Any, samples: Sequence[Sample]) -> None:
    options = _read_options(cell)
    responses = [_strip_label(_get_response(sample)).lower() for sample in samples]
    if len(options) > 1 and all(option.lower() in responses for option in options):
        return  # The options themselves are rated.
    if not _has_options(_get_prompt(samples[0]), options):
        raise InvalidInput(
            f"`{key}` may belong to the question, but is not in the prompt, so a model or judge "
            f"would not see it; add it to the prompt, or ignore the column with --columns {key}="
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
        options = options.get("text") or list(options.values())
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
