"""Splits a large call into windows: groups of conversations that are processed together."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from itertools import islice
from typing import Any, TypeVar

from cluster.data.judge_input import JudgeInput
from cluster.data.media import list_images
from cluster.data.sample import Sample

T = TypeVar("T")

WINDOW_ITEMS = 4096
WINDOW_CHARS = 2_000_000
"""The size limits of a window: a group of conversations that is tokenized and submitted together.
`WINDOW_ITEMS` counts conversations. `WINDOW_CHARS` counts characters, values and token ids."""
WINDOW_IMAGE_BYTES = 16 * 2**20
"""The limit on a window's distinct images, as data URIs. The responses to a prompt share theirs."""
OPENING_ITEMS = (128, 256, 512, 1024)
"""The sizes of a large call's first windows. As powers of two, they keep the usual groups whole."""
INLINE_ITEMS = 16
INLINE_CHARS = 4000
"""A window with at most this many items and characters is read and tokenized directly on the event
loop. That takes 1 to 2 ms, which is no slower than handing it to a thread."""

_THREADS = ThreadPoolExecutor()


async def run_in_window_thread(work: Callable[[], T]) -> T:
    """Read or tokenize a window. In asyncio's own threads, a backlog would delay control calls."""
    context = copy_context()
    return await asyncio.get_running_loop().run_in_executor(_THREADS, lambda: context.run(work))


def get_size(item: Sample | JudgeInput) -> int:
    """Return the number of characters and values to encode."""
    return item.size if isinstance(item, Sample) else len(item)


def get_images(item: object) -> Collection[str]:
    """Return the data URIs of an item's images."""
    if isinstance(item, Sample):
        return item.media.values() if item.media else ()
    if isinstance(item, JudgeInput) and not isinstance(item.content, str):
        return list_images(item.content)
    return ()


def count_image_bytes(items: Iterable[object]) -> int:
    """Return the size of the items' distinct images, as data URIs."""
    return sum(map(len, {uri for item in items for uri in get_images(item)}))


def is_small(items: Sequence[Sample | JudgeInput]) -> bool:
    """Return whether a window may be processed on the event loop."""
    if len(items) > INLINE_ITEMS or any(map(get_images, items)):
        return False
    return sum(map(get_size, items)) <= INLINE_CHARS


def take_opening(items: dict[int, T]) -> list[dict[int, T]]:
    """Remove a few small windows from the start of many `items`, and return them.

    If they are tokenized one after another, the model works while the rest is tokenized.
    """
    opening = []
    for n_items in OPENING_ITEMS:
        if len(items) < 2 * n_items:
            break
        window = next(split_into_windows(dict(islice(items.items(), n_items))))
        if len(window) < n_items:  # Long samples keep a model busy, and need parallel threads.
            break
        opening.append({i: items.pop(i) for i in window})
    return opening


def split_into_windows(
    items: Mapping[int, T], measure: Callable[[Any], int] = get_size
) -> Iterator[dict[int, T]]:
    """Yield the items in groups within `WINDOW_ITEMS`, `WINDOW_CHARS` and `WINDOW_IMAGE_BYTES`.

    An item that is longer than `WINDOW_CHARS` forms a group by itself.
    """
    window: dict[int, T] = {}
    capacity = WINDOW_CHARS
    images: set[str] = set()
    n_image_bytes = 0
    for i, item in items.items():
        n_chars = measure(item)
        is_full = n_chars > capacity or len(window) == WINDOW_ITEMS
        uris = get_images(item)
        if uris:
            is_full |= n_image_bytes + sum(map(len, set(uris) - images)) > WINDOW_IMAGE_BYTES
        if window and is_full:
            yield window
            window = {}
            capacity = WINDOW_CHARS
            images.clear()
            n_image_bytes = 0
        if uris:
            n_image_bytes += sum(map(len, set(uris) - images))
            images.update(uris)
        window[i] = item
        capacity -= n_chars
    if window:
        yield window
