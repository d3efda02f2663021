"""Finds prompts that have the placeholder of an image, whose pixels a trainer may have dropped."""

from __future__ import annotations

import re
from collections.abc import Sequence
from itertools import takewhile
from typing import Any

from cluster.data.admission import is_assistant
from cluster.data.conversation import Reader, check_messages
from cluster.data.converter import BUILT_IN
from cluster.data.media import (
    IMAGE_TAG,
    PLACEHOLDER,
    ExpandedPair,
    contains_media,
    get_messages,
    is_plain_text,
)
from cluster.data.mentions import may_stand_for_media, stands_for_media
from cluster.data.results import catch_invalid
from cluster.data.sample import Reading, Sample
from cluster.errors import IncompleteInput

NO_PIXELS = (
    "the prompt has the placeholder of an image, video or audio, but the trainer did not pass any "
    "pixels; send images as parts of messages (in verl, use RewardManager), or, to score the text "
    "alone, set `media: ignore` for that entry of `rewards`, as in "
    "`rewards: {quality: {model: true, media: ignore}}`, or remove the placeholder"
)
_MAY_BE_TEXT = f"{NO_PIXELS}; if it is meant as text, put it in backticks"
_PLACEHOLDER_OR_TAG = re.compile(f"{PLACEHOLDER.pattern}|{IMAGE_TAG}")
"""What a model that sees takes for a lost image. Some hooks pass nothing but the tag."""


def find_lost_media(sample: Sample, sees_images: bool) -> IncompleteInput | None:
    """Return the error for a model that would get only the placeholder of a sample's media."""
    pattern = _PLACEHOLDER_OR_TAG if sees_images else PLACEHOLDER
    if sample.media is not None or is_plain_text(sample, pattern) or contains_media(sample):
        return None
    return find_placeholder_error(sample, counts_tag=sees_images)


def find_placeholder_error(sample: Sample, counts_tag: bool = False) -> IncompleteInput | None:
    """Return the error for a prompt's placeholder, or with `counts_tag` also for `<image>`.

    One that may be text is blamed on its sample, so that a substitute lets the run go on.
    """
    pattern = _PLACEHOLDER_OR_TAG if counts_tag else PLACEHOLDER
    texts = _list_prompt_texts(sample, pattern)
    is_expanded = isinstance(sample.conversation, ExpandedPair)
    if is_expanded or any(stands_for_media(text, pattern) for text in texts):
        return IncompleteInput(NO_PIXELS)
    if any(may_stand_for_media(text, pattern) for text in texts):
        return IncompleteInput(_MAY_BE_TEXT).blame_sample()
    return None


def has_placeholder(sample: Sample, pattern: re.Pattern[str]) -> bool:
    """Return whether a sample has a match of `pattern` that may stand for media in its prompt."""
    if isinstance(sample.conversation, ExpandedPair):
        return True
    return any(may_stand_for_media(text, pattern) for text in _list_prompt_texts(sample, pattern))


def _list_prompt_texts(sample: Sample, pattern: re.Pattern[str]) -> list[str]:
    """Return the texts before the policy's first turn, or none if nothing matches `pattern`."""
    text = sample.body if sample.form == "text" else sample.text_prompt
    if text is None:
        return _list_opening_texts(get_messages(sample), pattern)
    if "<" not in text or not pattern.search(text):
        return []
    reading = sample.reading or catch_invalid(BUILT_IN.read, sample.conversation, Reader(None))
    if isinstance(reading, Reading) and reading.messages:
        return _list_opening_texts(reading.messages, pattern)
    return [text] if sample.form == "pair" else []


def _list_opening_texts(messages: Sequence[Any], pattern: re.Pattern[str]) -> list[str]:
    opening = list(takewhile(lambda message: not is_assistant(message), messages))
    if is_plain_text(opening, pattern):
        return []
    checked = catch_invalid(check_messages, opening, True)
    if not isinstance(checked, list):
        return []  # Reading the sample reports that.
    prompt = takewhile(lambda message: message["role"] != "assistant", checked)
    return [message["content"] for message in prompt]
