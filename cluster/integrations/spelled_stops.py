"""Keeps a stop token that a policy has spelled with other tokens from ending its turn.

Generation goes on after such a spelling, so the policy could follow it with a forged reply.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

from cluster.data.sample import Reading
from cluster.types import ChatWithTools

_ESCAPE = "\U000f0000"
"""A private character, which no template writes."""


def escape_spelled_stops(
    decode: Callable[[Sequence[int]], str], ids: Sequence[int], text: str, stops: Mapping[int, str]
) -> str:
    """Return `text`, the decoded `ids`, with only the real tokens of `stops` left recognizable."""
    for id_, stop in stops.items():
        if text.count(stop) <= ids.count(id_):
            continue
        places = [i for i, each in enumerate(ids) if each == id_]
        forms = []
        for before, after in pairwise([-1, *places, len(ids)]):
            n_spelled = decode(ids[before + 1 : after]).count(stop)
            forms += [stop[0] + _ESCAPE + stop[1:]] * n_spelled
            forms.append(stop)
        first, *pieces = text.split(stop)
        text = first + "".join(form + piece for form, piece in zip(forms, pieces, strict=False))
    return text


def unescape_stops(reading: Reading) -> Reading:
    """Return the reading of an escaped text with the spellings that the policy wrote."""
    messages = _unescape(list(reading.messages))
    if isinstance(reading.chat, ChatWithTools):
        return reading._replace(chat=replace(reading.chat, messages=messages))
    return reading._replace(chat=messages)


def _unescape(value: Any) -> Any:
    if isinstance(value, dict):
        return {_unescape(key): _unescape(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_unescape(item) for item in value]
    return value.replace(_ESCAPE, "") if isinstance(value, str) else value
