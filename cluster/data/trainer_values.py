"""What a trainer would pass to its own reward function, as it travels to the service.

The values are in one reserved entry of a sample's `fields`, which only the binding of functions
opens. Rules, judges and functions in our convention thus see the same fields with and without it.
Names that start with `@` are the ones below. Any other name is a column.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from cluster.data.sample import Sample

TRAINER_FIELD = "@trainer"
TEXT = "@text"
"""All that followed the prompt, with tool calls, their results and whitespace."""
PROMPT = "@prompt"
COMPLETION = "@completion"
"""The text or the messages that TRL or ms-swift passes in `completions`."""
QUERY = "@query"
"""OpenRLHF's prompt and response in one text."""
SAMPLE = "@sample"
"""The attributes of slime's `Sample`."""
UNSENT = "@unsent"
"""Within `SAMPLE`, the names of the attributes that the hook left out."""
PARSED_TEXT = "@parsed"
"""`Response.text` as the service read it. It differs in a control, which has another response."""
FROM_TRAINER = "@from_trainer"
"""Marks the messages of a training step. An older hook may have parsed them and lost some text."""
CONSIDERED = "@considered"
"""The names that a hook looked for. It may have other values, which it did not know to send."""
ALL_COLUMNS = "*"


def split_trainer_values(fields: Mapping[str, Any]) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
    """Return the caller's own fields, and the trainer's values."""
    if TRAINER_FIELD not in fields:
        return fields, {}
    own = dict(fields)
    values = own.pop(TRAINER_FIELD)
    return own, values if isinstance(values, Mapping) else {}


def get_pair_values(conversation: Any) -> dict[str, Any]:
    """Return the texts of a (prompt, response) pair as they were sent, or else {}."""
    sample = Sample.of(conversation)
    if sample.form != "pair" or not isinstance(sample.body[1], str):
        return {}
    prompt, text = sample.body
    return {PROMPT: prompt, TEXT: text} if isinstance(prompt, str) else {TEXT: text}


def add_trainer_values(fields: Mapping[str, Any], values: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return `fields` with those of `values` that it does not have yet."""
    if not values:
        return fields
    own, known = split_trainer_values(fields)
    return {**own, TRAINER_FIELD: {**values, **known}}
