"""Makes the relative image paths of a row absolute, so that they hold wherever it is written.

A path is looked up beside the row's file, as LLaMA-Factory does. The working folder, which ms-swift
uses, counts only if the file has no images of its own there, so that a namesake never replaces a
missing image. A path that names no file in either place stays as it is.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache
from pathlib import Path
from typing import Any

from cluster.data.fields import normalize_name
from cluster.data.files.columns import NAMES, REJECTED_IMAGES, Columns
from cluster.data.files.jsonl import Row, to_json_line
from cluster.data.results import catch_invalid
from cluster.data.serialized import deserialize

IMAGE_FILE = re.compile(r"(?i)\.(?:png|jpe?g|webp|gif|bmp|tiff?)$")
_IMAGE_PARTS = ("image", "image_url", "input_image")
_PATH_KEYS = ("image", "image_url", "url", "path")


def with_absolute_paths(row: Row, columns: Columns | None) -> Row:
    """Return `row` with absolute paths in its column of images and in its messages."""
    named = (columns or {}).get("images")
    value = dict(row.value)
    for key, cell in row.value.items():
        name = normalize_name(key)
        is_standard = named is None and name in NAMES["images"]
        has_sources = key == named or is_standard or name == REJECTED_IMAGES
        parsed = catch_invalid(deserialize, cell, not has_sources)
        located = (locate_images if has_sources else _locate_in_messages)(parsed, row.folder)
        if located != parsed:
            value[key] = located if parsed is cell else to_json_line(located).rstrip("\n")
    return replace(row, value=value)


def _locate_in_messages(value: Any, folder: str) -> Any:
    if isinstance(value, list):
        return [_locate_in_messages(item, folder) for item in value]
    if not isinstance(value, Mapping):
        return value
    if value.get("type") in _IMAGE_PARTS:
        return locate_images(value, folder)
    own = NAMES["images"] if "role" in value or "from" in value else ()
    return {
        key: (locate_images if key in own else _locate_in_messages)(item, folder)
        for key, item in value.items()
    }


def locate_images(source: Any, folder: str) -> Any:
    """Return an image's source, or a list of them, with absolute paths."""
    if isinstance(source, list):
        return [locate_images(item, folder) for item in source]
    if isinstance(source, Mapping) and not source.get("bytes"):
        return {k: locate_images(v, folder) if k in _PATH_KEYS else v for k, v in source.items()}
    if not isinstance(source, str):
        return source
    path = source.removeprefix("file://")
    if os.path.isabs(path):
        return source
    beside = os.path.join(os.getcwd(), folder, path)
    if os.path.isfile(beside):
        return beside
    if not os.path.isfile(path):
        return source
    return beside if _has_own_images(folder, path) else os.path.join(os.getcwd(), path)


def _has_own_images(folder: str, path: str) -> bool:
    """Return whether `folder` has the subfolder with which `path` starts, or else any image."""
    place = Path(folder)
    for part in Path(path).parent.parts:
        place /= part
        if part != "..":
            return place.is_dir()
    return place.is_dir() and _contains_images(place.absolute(), place.stat().st_mtime_ns)


@lru_cache(maxsize=64)
def _contains_images(folder: Path, _changed_at: int) -> bool:
    return any(IMAGE_FILE.search(name) for name in os.listdir(folder))
