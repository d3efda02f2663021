"""Finds prompts that have the placeholder of an image, whose pixels a trainer may have dropped."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from cluster.data.admission import is_assistant
from cluster.data.conversation import Reader, check_messages
from cluster.data.converter import BUILT_IN
from cluster.data.media import IMAGE_TAG, PLACEHOLDER, ExpandedPair, contains_media, get_messages
from cluster.data.results import catch_invalid
from cluster.data.sample import Reading, Sample

NO_PIXELS = (
    "the prompt has the placeholder of an image, video or audio, but the trainer did not pass any "
    "pixels; send images as parts of messages (in verl, use RewardManager), or, to score the text "
    "alone, set `media: ignore` for that entry of `rewards`"
)
_PLACEHOLDER_OR_TAG = re.compile(f"{PLACEHOLDER.pattern}|{IMAGE_TAG}")
"""What a model that sees takes for a lost image. Some hooks pass nothing but the tag."""


def has_lost_images(sample: Sample) -> bool:
    """Return whether a model that sees would get only the placeholder of a sample's image."""
    return sample.media is None and not contains_media(sample) and announces_image(sample)


def announces_image(sample: Sample) -> bool:
    """Return whether a prompt in any message format has a placeholder or the tag `<image>`."""
    if has_placeholder(sample, _PLACEHOLDER_OR_TAG):
        return True
    messages = catch_invalid(check_messages, list(get_messages(sample)), True)
    return isinstance(messages, list) and _opens_with_placeholder(messages, _PLACEHOLDER_OR_TAG)


def has_placeholder(sample: Sample, pattern: re.Pattern[str] = PLACEHOLDER) -> bool:
    """Return whether a sample has a placeholder for media before the policy's first turn."""
    if isinstance(sample.conversation, ExpandedPair):
        return True
    text = sample.body if sample.form == "text" else sample.text_prompt
    if text is None:
        return _opens_with_placeholder(get_messages(sample), pattern)
    if "<" not in text or not pattern.search(text):
        return False
    reading = sample.reading or catch_invalid(BUILT_IN.read, sample.conversation, Reader(None))
    if isinstance(reading, Reading) and reading.messages:
        return _opens_with_placeholder(reading.messages, pattern)
    return sample.form == "pair"


def _opens_with_placeholder(messages: Sequence[Any], pattern: re.Pattern[str]) -> bool:
    for i, message in enumerate(messages):
        content = message.get("content") if isinstance(message, dict) else None
        if isinstance(content, str) and "<" in content and pattern.search(content):
            return not any(map(is_assistant, messages[: i + 1]))
    return False
