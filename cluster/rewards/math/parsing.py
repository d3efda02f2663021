"""Calls of math-verify's search and parser, with bounds that keep a looping response fast.

The search takes quadratic time in unclosed delimiters, and the parser can take minutes for a long
or deeply nested formula. Neither gets text beyond the bounds here.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from itertools import accumulate
from typing import Any, NamedTuple

import sympy
from math_verify import ExprExtractionConfig, LatexExtractionConfig
from math_verify.parser import extract_match, get_extraction_regexes

MAX_SEARCH_CHARS = 3000
"""The search reads this much of the end of a text."""
MAX_FORMULA_CHARS = 600
MAX_DEPTH = 10
"""The most brackets that a formula can have open at once."""
MAX_REPEATS = 16
"""A formula is a loop if a piece of it, other than digits or spaces, repeats this often."""
MAX_TRIES = 8
"""How many expressions the search tries if the last one has no value."""

_LOOP = re.compile(rf"(?s)(?!\d|\s\s)(.{{1,40}}?)\1{{{MAX_REPEATS - 1}}}")
_CLOSING = re.compile(r"\\end\{\w+\*?\}|\\[)\]]|(?<!\\)\$")
_LATEX = LatexExtractionConfig(boxed_match_priority=-1)
# math-verify's removal of units also removes variables and second quantities.
_WHOLE_LATEX = replace(
    _LATEX, normalization_config=replace(_LATEX.normalization_config, units=False)
)


class Found(NamedTuple):
    """An expression that the search found."""

    value: Any = None
    """None if the expression cannot be parsed."""
    text: str = ""
    following: str = ""


def is_within_bounds(formula: str) -> bool:
    """Return whether a formula is short and plain enough to be parsed."""
    if len(formula) > MAX_FORMULA_CHARS:
        return False
    depths = accumulate((char in "([{") - (char in ")]}") for char in formula)
    return max(depths, default=0) <= MAX_DEPTH and not _LOOP.search(formula)


def parse_latex(formula: str) -> Any:
    """Return the value of a formula, or None."""
    return _find_first(f"$${formula}$$", [_WHOLE_LATEX]).value


def find_expression(prose: str) -> Found:
    """Return the expression that math-verify prefers, which is usually the last."""
    return _find_first(_get_end(prose), [_WHOLE_LATEX, ExprExtractionConfig()])


def find_any_value(prose: str) -> Found:
    """Return the first expression in math-verify's order that has a value."""
    budget = MAX_FORMULA_CHARS
    matches = _find_matches(_get_end(prose), [_LATEX, ExprExtractionConfig()])
    for _, (match, target) in zip(range(MAX_TRIES), matches, strict=False):
        budget -= len(match[0])
        if budget < 0 or not is_within_bounds(match[0]):
            break
        if (found := _parse(match, target)).value is not None:
            return found
    return Found()


def _get_end(prose: str) -> str:
    """Return the end of a text, from the start of a line if possible, so that `$` still pair up."""
    if len(prose) <= MAX_SEARCH_CHARS:
        return prose
    end = prose[-MAX_SEARCH_CHARS:]
    end = end[end.find("\n", 0, MAX_SEARCH_CHARS // 2) + 1 :]
    is_in_display = prose.count("$$", 0, len(prose) - len(end)) % 2
    return end.split("$$", maxsplit=1)[-1] if is_in_display else end


def _find_first(text: str, targets: list[Any]) -> Found:
    for match, target in _find_matches(text, targets):
        return _parse(match, target) if is_within_bounds(match[0]) else _read_last_side(match)
    return Found()


def _read_last_side(match: re.Match[str]) -> Found:
    """Return the text after the last equals sign, which is the result of a long derivation."""
    _, sign, side = match[0].rpartition("=")
    if not sign:
        return Found()
    return Found(None, _CLOSING.sub("", side).strip(), match.string[match.end() :])


def _find_matches(text: str, targets: list[Any]) -> Iterator[tuple[re.Match[str], Any]]:
    """Yield expressions in the order of `math_verify.parse`, which cannot skip a costly one."""
    patterns = [
        (priority, pattern, target)
        for target_patterns, target in get_extraction_regexes(targets)
        for pattern, priority in target_patterns
    ]
    for level in sorted({priority for priority, _, _ in patterns}):
        matches = [
            (match, target)
            for priority, pattern, target in patterns
            if priority == level
            for match in pattern.finditer(text)
        ]
        yield from sorted(matches, key=lambda each: (-each[0].end(), each[0].start()))


def _parse(match: re.Match[str], target: Any) -> Found:
    try:
        value, text = extract_match(match, target)
    except MemoryError:
        raise
    except Exception:
        return Found()
    is_value = isinstance(value, sympy.Basic | sympy.MatrixBase)
    following = match.string[match.start() + len(match[0].rstrip(" ")) :]
    return Found(value if is_value else None, text, following)
