"""Chooses the learning rates that a policy's config leaves out."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import fields, is_dataclass, replace
from typing import Any, TypeVar

from cluster.offline.runs import Say
from cluster.rlhf.default_rates import get_pretrained_rate

C = TypeVar("C")


def choose_learning_rates(section: C, key: str, manifest: Mapping[str, Any], say: Say) -> C:
    """Replace each default rate with its stored value, or else with that for pretrained policies.

    Args:
        section: The settings of an algorithm, or a section of them.
        key: The section's name, for messages.
        manifest: The same section as the run recorded it, or {} for a new run.
        say: Receives a line for each rate.
    """
    chosen: Any = section
    for field in fields(chosen):
        value = getattr(chosen, field.name)
        name = f"{key}.{field.name}"
        if pretrained := get_pretrained_rate(value):
            reason = (
                "as when the run began" if field.name in manifest else "for a pretrained policy"
            )
            value = manifest.get(field.name, pretrained)
            say(f"`{name}` is not set; using {value:g}, {reason}")
        elif is_dataclass(value):
            value = choose_learning_rates(value, name, manifest.get(field.name) or {}, say)
        chosen = replace(chosen, **{field.name: value})
    result: C = chosen
    return result
