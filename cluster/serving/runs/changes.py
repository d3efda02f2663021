"""The sentence that says why a step fell or rose. Every view shows it unchanged.

Its parts add up to the change, also as they are printed.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby

from cluster.rewards.effect import TOTAL, Sums
from cluster.serving.runs.entry import Entry
from cluster.serving.runs.noise import find_marked_steps
from cluster.serving.runs.totals import Totals

REST = "gates, clipping and substitutes"
MIN_ARRIVED = 0.9
"""A step that may be under way needs this share of the samples of the one before."""
MIN_FAILED_CHANGE = 0.05
"""By how much the share of failed samples must change to be named as a cause."""


def describe_changes(entries: Sequence[Entry], unit: str) -> list[str]:
    """Return for each entry the sentence about a marked change of the service's total, or ""."""
    sentences = {}
    for stretch in _list_stretches(entries):
        steps = [entry.totals for entry in stretch if entry.totals]
        for i in find_marked_steps(steps):
            number = stretch[i].first
            text = _describe(f"{unit.capitalize()} {number}", steps[i - 1], steps[i])
            causes = _list_causes(steps[i - 1], steps[i])
            causes += _describe_failures(stretch[i - 1], stretch[i])
            sentences[number] = f"{text} ({'; '.join(causes)})." if causes else f"{text}."
    return [sentences.get(e.first, "") if e.change is None else e.change for e in entries]


def _list_stretches(entries: Sequence[Entry]) -> Iterator[list[Entry]]:
    """Yield each series of steps that can be compared."""
    scored = [e for e in _drop_incomplete(entries) if e.moments and TOTAL in e.moments.names]
    for is_known, stretch in groupby(scored, _has_all_totals):
        if is_known:
            yield list(stretch)


def _drop_incomplete(entries: Sequence[Entry]) -> list[Entry]:
    """Leave out steps under way, whose first results are often those of short responses."""
    kept = list(entries[:1])
    for entry in entries[1:]:
        may_grow = entry is entries[-1] or entry.ended_at > entries[-1].started_at
        if not may_grow or entry.n_samples >= MIN_ARRIVED * kept[-1].n_samples / kept[-1].n_steps:
            kept.append(entry)
    return kept


def _has_all_totals(entry: Entry) -> bool:
    """Return whether an entry has the totals and groups that a comparison needs."""
    totals = entry.totals
    if totals is None or not totals.n or not totals.n_groups:
        return False
    return math.isfinite(totals.group_squares)


def _describe(place: str, before: Totals, after: Totals) -> str:
    change = after.mean - before.mean
    decimals = max(2, 1 - math.floor(math.log10(abs(change))))
    text = f"{place} {'rose' if change > 0 else 'fell'} by {abs(change):.{decimals}f}"
    parts = _round_parts(_split_change(before, after), change, decimals)
    if parts:
        text += ": " + ", ".join(f"{name} {part:+.{decimals}f}" for name, part in parts.items())
    return text


def _split_change(before: Totals, after: Totals) -> dict[str, float]:
    """Return the parts, those in the direction of the change first, or none if they are unknown."""
    if before.n_split < before.n or after.n_split < after.n:
        return {}
    change = after.mean - before.mean
    names = sorted(before.parts.keys() | after.parts.keys())
    parts = {
        name: _compute_part(name, after, before) - _compute_part(name, before, after)
        for name in names
    }
    parts = dict(sorted(parts.items(), key=lambda item: -item[1] * change))
    return parts | {REST: change - sum(parts.values())}


def _compute_part(name: str, step: Totals, other: Totals) -> float:
    """Return what a component would add to the mean if its failed samples were like its others."""
    own = step.parts.get(name, {})
    rated = own if "n_rated" in own else other.parts.get(name, {})
    mean = rated.get("sum", 0.0) / rated.get("n_rated", 1)
    return mean * own.get("n_used", 0) / step.n


def _round_parts(parts: Mapping[str, float], change: float, decimals: int) -> dict[str, float]:
    """Round the parts so that they add up to the rounded change, and omit those that are 0."""
    scale = 10.0**decimals
    exact = {name: part * scale for name, part in parts.items()}
    if not all(map(math.isfinite, exact.values())):
        return {}
    units = {name: round(part) for name, part in exact.items()}
    missing = round(round(change, decimals) * scale) - sum(units.values())
    sign = 1 if missing > 0 else -1
    for name in sorted(units, key=lambda name: sign * (units[name] - exact[name]))[: abs(missing)]:
        units[name] += sign
    return {name: n / scale for name, n in units.items() if n}


def _list_causes(before: Totals, after: Totals) -> list[str]:
    edited = _find_replaced(before.settings, after.settings)
    edited |= _find_replaced(before.code, after.code)
    models = sorted(_find_replaced(before.revisions, after.revisions))
    causes = [f"new weights for {name or 'the model'}" for name in models]
    causes += [f"{name} was edited" for name in sorted(edited)]
    if before.settings and after.settings:
        causes += [f"{name} was removed" for name in before.settings if name not in after.settings]
        causes += [f"{name} was added" for name in after.settings if name not in before.settings]
    return causes


def _describe_failures(before: Entry, after: Entry) -> list[str]:
    """Failed samples have no total, so their absence moves the parts of healthy components too."""
    earlier = before.n_failed / before.n_samples
    share = after.n_failed / after.n_samples
    if abs(share - earlier) < MIN_FAILED_CHANGE:
        return []
    return [f"{share:.0%} of the samples failed and are left out, after {earlier:.0%}"]


def _find_replaced(before: Sums, after: Sums) -> set[str]:
    """Return the names with other versions. One that is replaced within a step changes two."""
    return {name for name in before if name in after and before[name].keys() != after[name].keys()}
