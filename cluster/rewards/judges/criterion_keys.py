"""Finds the keys of a rubric that are not read, but could change a criterion's weight or polarity.

Datasets add many harmless keys, such as ids, tags and authors, so an unknown key is not an error.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

_DESCRIPTIVE = re.compile(
    r"(.*_)?(u?u?id|index|idx|name|title)|i|n|no|num|number|order|position|criteria_met"
)
_PLACE = re.compile(
    r"(criteri(on|a)|rubric|item|question|row|line|page|step|turn)_(no|num|number|order)"
    r"|(sort|display)_order|seq(uence)?|step|turn|page|version|year|timestamp|(cre|upd)ated(_at)?"
)
"""Keys whose number says where or when a criterion was written."""
_WEIGHT_NAME = re.compile(r"weight|point|score|importan|priorit|severit|critical")
_WEIGHT_WORD = re.compile(
    r"essential|important|optional|critical|mandatory|major|minor|bonus|high|medium|low"
    r"|(must|should|nice_to)(_have|_pass)?"
)
_FAULT = re.compile(
    r"neg(ative|ated?)?|penalt(y|ies)|penali[sz]e|pitfalls?|faults?|flaws?|deduct(ions?)?|avoid"
    r"|forbidden|prohibited|undesir(ed|able)|violations?|contradiction|bad|invert(ed)?|inverse"
    r"|reversed?|minimi[sz]e|(must|should)_not(_.*)?"
)
_MERIT = re.compile(r"expect(ed|ation)?|desir(ed|able)|should|positive|polarity|good|answer|target")


def list_values(entry: Mapping[Any, Any], path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the dotted name and the value of each scalar that is neither null nor an identifier."""
    for key, value in entry.items():
        if _DESCRIPTIVE.fullmatch(_normalize(key)):
            continue
        if isinstance(value, Mapping):
            yield from list_values(value, f"{path}{key}.")
        elif isinstance(value, list):
            yield from ((f"{path}{key}", each) for each in value if names_fault(each))
        elif value is not None:
            yield f"{path}{key}", value


def could_be_weight(name: str, value: Any) -> bool:
    """Return whether the value could say how much its criterion counts."""
    if _PLACE.fullmatch(_normalize(name.rpartition(".")[2])):
        return False
    is_named = _WEIGHT_NAME.search(name.lower()) or _WEIGHT_WORD.fullmatch(_normalize(value))
    return isinstance(value, bool) or to_number(value) is not None or bool(is_named)


def could_mark_fault(name: str, value: Any) -> bool:
    """Return whether the value could say that its criterion should not be met."""
    text = _normalize(value)
    number = to_number(value)
    words = _normalize(name).split("_")
    if names_fault(value) or (number is not None and number < 0):
        return True
    if text in ("true", "yes") or number:
        return names_fault(name) or any(map(_FAULT.fullmatch, words))
    is_false = text in ("false", "no") or (number == 0 and "answer" not in words)
    return is_false and any(map(_MERIT.fullmatch, words))


def names_fault(value: Any) -> bool:
    """Return whether `value` is a word such as "penalty"."""
    return isinstance(value, str) and bool(_FAULT.fullmatch(_normalize(value)))


def to_number(value: Any) -> float | None:
    """Return the number that `value` is or spells, if any."""
    try:
        return None if isinstance(value, bool) else float(value)
    except (TypeError, ValueError, OverflowError):
        return None


def _normalize(value: Any) -> str:
    text = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", str(value)[:80].strip())
    return re.sub(r"(?<=\w)[ .-]", "_", text).lower()
