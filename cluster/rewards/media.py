"""The `media` setting of a reward: who gets a sample's images, who ignores them, and who refuses.

A model or judge never misses media silently. It refuses a sample whose messages have media, or
whose prompt has only a placeholder for it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from typing import TYPE_CHECKING, Any

from cluster.data.admission import is_assistant
from cluster.data.images import check_image_limits, is_data_uri, unwrap_source
from cluster.data.media import (
    PLACEHOLDER,
    find_media,
    has_media,
    is_plain_text,
    list_images,
    without_media,
    without_places,
)
from cluster.data.pad_runs import shorten_messages
from cluster.data.placeholders import find_placeholder_error
from cluster.data.response import Response
from cluster.data.results import catch_invalid
from cluster.data.sample import Sample
from cluster.errors import IncompleteInput, InvalidInput, RewardError
from cluster.types import Message

if TYPE_CHECKING:
    from cluster.rewards.plan import RewardPlan

_IGNORE = "to score the text alone, set `media: ignore` for that entry of `rewards`"


def find_media_errors(plan: RewardPlan, names: Set[str], sample: Sample) -> dict[str, RewardError]:
    """Return why some of the rewards `names` cannot score an admitted sample, by name."""
    if sample.media is None and not plan.image_judges and is_plain_text(sample, PLACEHOLDER):
        return {}
    errors: dict[str, RewardError] = {}
    messages = [message for _, message in find_media(sample)]
    for name in names:
        if error := catch_invalid(_check, plan, name, sample, messages, sample.media or {}):
            errors[name] = error
    return errors


def apply_media_setting(
    plan: RewardPlan, name: str, sample: Sample, response: Response | InvalidInput
) -> Response | InvalidInput:
    """Return the parsed `response` of a sample as the rule, function or judge `name` gets it."""
    if isinstance(response, InvalidInput) or sample.reading is None:
        return response
    if plan.rewards[name].judge and (shortened := shorten_messages(response.context)):
        response = response.with_context(shortened)
    messages = sample.reading.messages
    if name in plan.image_judges:
        messages = [*map(_unwrap_images, messages)]
        shown = response.with_context([*map(_unwrap_images, response.context)])
        return catch_invalid(_check, plan, name, sample, messages, None) or shown
    if not has_media(messages):
        return (find_placeholder_error(sample) if name in plan.blind_names else None) or response
    text = response.with_context([*map(without_media, response.context)])
    return catch_invalid(_check, plan, name, sample, messages, None) or text


def _unwrap_images(message: Message) -> Message:
    images = [*map(unwrap_source, message.get("images", ()))]
    return {**without_places(message), "images": images} if images else message


def _check(
    plan: RewardPlan,
    name: str,
    sample: Sample,
    messages: Sequence[Mapping[str, Any]],
    uris: Mapping[str, str] | None,
) -> None:
    """Raise InvalidInput if a reward would miss the media of `messages`.

    Their images are keys of `uris`, or the data URIs themselves if that is None.
    """
    config = plan.rewards[name]
    kind = "judge" if config.judge else "model"
    if name in plan.blind_names and has_media(messages):
        is_external = config.judge and not config.judge.app
        raise InvalidInput(
            f"the sample has an image, video or audio, which the {kind} cannot see with "
            f"`media: refuse`; {_IGNORE}, or `media: send` to show it images"
            + ("" if is_external else ", which needs `engine.images`")
        )
    if name in plan.blind_names and (error := find_placeholder_error(sample)):
        raise error
    if name not in plan.image_judges:
        return
    if any("videos" in message or "audio" in message for message in messages):
        raise InvalidInput(
            f"the sample has video or audio, but a {kind} gets only images; {_IGNORE}"
        )
    images = list_images(messages)
    check_image_limits(len(images))
    sent = images if uris is None else [uris.get(digest) for digest in images]
    check_image_limits(0, sum(len(uri) for uri in sent if isinstance(uri, str)))
    if not all(map(is_data_uri, sent) if uris is None else sent):
        raise IncompleteInput(
            f"the {kind} needs the pixels of each image, and the service opens no path or URL; "
            "send base64 data URIs, also in a future, or use a hook or client, which encodes them"
        )
    if not images and (error := find_placeholder_error(sample, name in plan.image_models)):
        raise error
    if uris is None and messages and is_assistant(messages[-1]) and has_media(messages[-1:]):
        raise InvalidInput(f"the response has an image, which a judge is not shown; {_IGNORE}")
