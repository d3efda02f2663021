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
    has_marker,
    is_plain_text,
)
from cluster.data.results import catch_invalid
from cluster.data.sample import Reading, Sample

NO_PIXELS = (
    "the prompt has the placeholder of an image, video or audio, but the trainer did not pass any "
    "pixels; send images as parts of messages (in verl, use RewardManager), or, to score the text "
    "alone, set `media: ignore` for that entry of `rewards`, as in "
    "`rewards: {quality: {model: true, media: ignore}}`"
)
_PLACEHOLDER_OR_TAG = re.compile(f"{PLACEHOLDER.pattern}|{IMAGE_TAG}")
"""What a model that sees takes for a lost image. Some hooks pass nothing but the tag."""


def has_lost_media(sample: Sample, sees_images: bool) -> bool:
    """Return whether a model would get only the placeholder of a sample's media."""
    pattern = _PLACEHOLDER_OR_TAG if sees_images else PLACEHOLDER
    if sample.media is not None or is_plain_text(sample, pattern) or contains_media(sample):
        return False
    return has_placeholder(sample, pattern)


def announces_image(sample: Sample) -> bool:
    """Return whether a prompt has a placeholder or the tag `<image>`."""
    return has_placeholder(sample, _PLACEHOLDER_OR_TAG)


def has_placeholder(sample: Sample, pattern: re.Pattern[str] = PLACEHOLDER) -> bool:
    """Return whether a sample has a placeholder for media before the policy's first turn."""
    if isinstance(sample.conversation, ExpandedPair):
        return True
    text = sample.body if sample.form == "text" else sample.text_prompt
    if text is None:
        return _opens_with_placeholder(get_messages(sample), pattern)
    if "<" not in text or not has_marker(text, pattern):
        return False
    reading = sample.reading or catch_invalid(BUILT_IN.read, sample.conversation, Reader(None))
    if isinstance(reading, Reading) and reading.messages:
        return _opens_with_placeholder(reading.messages, pattern)
    return sample.form == "pair"


def _opens_with_placeholder(messages: Sequence[Any], pattern: re.Pattern[str]) -> bool:
    opening = list(takewhile(lambda message: not is_assistant(message), messages))
    if is_plain_text(opening, pattern):
        return False
    checked = catch_invalid(check_messages, opening, True)
    if not isinstance(checked, list):
        return False  # Reading the sample reports that.
    prompt = takewhile(lambda message: message["role"] != "assistant", checked)
    return any(has_marker(message["content"], pattern) for message in prompt)
