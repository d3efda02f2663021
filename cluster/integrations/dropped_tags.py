"""Tells whether a response is misread because its trainer has dropped the reasoning tags."""

from __future__ import annotations

from typing import Any

from cluster.data.converter import Converter, Reading
from cluster.data.response import Response, parse_response, split_reasoning
from cluster.data.results import catch_invalid
from cluster.data.text.generation import THINK, trial_reading
from cluster.errors import InvalidInput


def read_response(chat: Any, converter: Converter) -> Response | None:
    """Return the response of a hook's chat as rules and judges see it, or None if it is invalid."""
    if isinstance(chat, InvalidInput):
        return None
    if isinstance(chat, Reading):
        chat = chat.to_conversation()
    response = catch_invalid(lambda: parse_response(chat, converter=converter))
    return response if isinstance(response, Response) else None


def is_misread(sent: Any, restored: Any, converter: Converter) -> bool:
    """Return whether the trainer's chat `sent` has another answer or reasoning than `restored`.

    Whitespace does not count, and nor do the other special tokens that only `restored` has.
    """
    right = read_response(restored, converter)
    if right is None:
        return False
    with trial_reading():
        found = read_response(sent, converter)
    if found is None or found.finished != right.finished:
        return True
    has_answer = _is_subsequence(found.answer, right.answer)
    return not (has_answer and _is_subsequence(found.reasoning, right.reasoning))


def _is_subsequence(part: str, whole: str) -> bool:
    if part in whole:
        return True
    rest = iter(whole)
    return all(character in rest for character in part if not character.isspace())


def has_ended(policy: Converter, written: str) -> bool:
    """Return whether a text that was decoded with its special tokens ends with a stop token."""
    assert policy.policy is not None
    return policy.policy.generation.strip_stops(written) != written


def has_tags(policy: Converter, written: str) -> bool:
    """Return whether a turn's text has reasoning tags, or the header of one of its channels."""
    assert policy.policy is not None
    generation = policy.policy.generation
    body = generation.strip_stops(written)
    return generation.read(body)["content"] != body or split_reasoning(body).reasoning is not None


def is_plain_answer(policy: Converter, written: str) -> bool:
    """Return whether the policy ended its turn without a tag, as a base model does.

    That is an answer even if the template has opened `<think>`.
    """
    return has_ended(policy, written) and not has_tags(policy, written)


def has_droppable_tags(policy: Converter) -> bool:
    """Return whether a policy's template opens `<think>`, or marks reasoning in its own tokens."""
    parser = policy.policy
    if parser is None:
        return False
    return parser.markup.prefill.strip() == THINK or bool(parser.generation.channels)


def shows_droppable_tags(response: Response) -> bool:
    """Return whether a response has reasoning that no opening tag in its own text starts."""
    return bool(response.reasoning_content.strip() or split_reasoning(response.text).prefill)
