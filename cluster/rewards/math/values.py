"""Comparison of normalized results: the third stage of the `math` rule.

Two results are equal if they have the same text, or if math-verify parses both whole and finds the
same value. A result that cannot be parsed whole has no value, so none of its parts can match.
"""

from __future__ import annotations

import logging
import math
import re
from functools import lru_cache
from typing import Any, NamedTuple

import sympy
from math_verify import verify

from cluster.rewards.math.measures import read_unit, units_differ
from cluster.rewards.math.notation import normalize, to_plain_text
from cluster.rewards.math.parsing import (
    find_any_value,
    find_expression,
    is_within_bounds,
    parse_latex,
)
from cluster.rewards.math.units import SEPARATOR, split_unit

# math-verify reports its own timeouts as "not equal". They are disabled, which it warns about, so
# that the worker's timeout reports an error instead.
logging.getLogger("math_verify").setLevel(logging.ERROR)

SMALL_MAGNITUDE = 1e-3
"""Numbers below this magnitude are also compared with a relative tolerance, because math-verify
rounds to six decimal places, which leaves them too few significant digits."""
DECIMAL_TOLERANCE = 1e-3
"""The relative tolerance for small numbers, if either is a rounded decimal."""
EXACT_TOLERANCE = 1e-25
"""The same if both are exact."""

_RATIONAL = re.compile(r"(-?)(?:(\d{1,100})|\\frac ?\{(\d{1,100})\}\{(\d{1,100})\})")
_TIME = re.compile(r"([01]?\d|2[0-4])(?=.)((?::[0-5]\d){0,2})(?:([ap])\.?m)?")
_SCALE = re.compile(
    r"hundred|thousand|[mb]illion|trillion|(?:in|de)crease|circ[cf]\Z|(?:north|south|east|west)+"
)
"""Matches the part of a unit that has to agree if both results have one."""
_MISREAD = re.compile(r"(?<!\d)(?<!\d\d )\\ldots|\d:0(?!\.)|(?<!_\{)\\text\{(?:[^{}]{2}|.\} ?\d)")
"""Matches what the parser would skip or multiply: an ellipsis, a time of day or a word."""
_SET_BUILDER = re.compile(
    r"\\\{ ?(?:[a-z]|\\[a-z]+) ?(?:\\in \\mathbb \{R\} ?)?[|:]"
    r"((?=.*(?:[<>]|\\[lg]e ))(?:(?!\\\}).)*)\\\}"
)
_DEGREES_IN_ARGUMENT = re.compile(
    r"(\\(?:sin|cos|tan|cot|sec|csc) (?:\^\{?\d\}? ?)?(?:[({][^(){}]{0,40}?)?)"
    r"(\d+(?:\.\d+)?) ?\^\\circ"
)


class Result(NamedTuple):
    """A result that is ready for comparison."""

    text: str
    value: Any = None
    """The value without the unit, or None if the result cannot be parsed whole."""
    unit: str = ""
    product: Any = None
    """The value with the unit as a factor, if that is a percent sign or could be a variable."""
    following: str = ""
    """The text after the result, which can hold its unit or the rest of that."""


@lru_cache(maxsize=1024)
def evaluate(normalized: str) -> Result:
    """Parse all of a normalized result."""
    text = to_plain_text(normalized)
    if not is_within_bounds(normalized):
        return Result(text)
    # The parser would read the angle as radians. The degree becomes a symbol and not a number,
    # because many questions ask for the value of such an expression, and a copy must not match.
    normalized = _DEGREES_IN_ARGUMENT.sub(r"\1(\2 o_{0})", normalized)
    formula, unit = split_unit(normalized)
    if ":" in text and (time := _TIME.fullmatch(text)) and time[3]:
        return Result(text)
    if unit.startswith("\\% "):  # "20% more"
        normalized = f"{formula}\\%"
    is_factor = unit.startswith("\\%") or (unit[:1].isalpha() and "\\" not in unit)
    product = _parse_formula(normalized) if is_factor else None
    return Result(text, _parse_formula(formula), unit, product)


def search(prose: str) -> Result:
    """Return the result that math-verify's search finds in text that marks none."""
    value, found, following = find_expression(prose)
    if value is not None and value.has(sympy.UnevaluatedExpr):  # a percentage
        found = found if "%" in found else f"{found}%"
    elif value is not None and not re.search(r"[^\d\s.+\-*/^()]", found):
        return Result(found, value, following=following)
    result = evaluate(normalize(found))
    if value is None and result.value is None:  # The result may precede a name: `$\triangle ABC$`.
        value, _, following = find_any_value(prose)
        result = result._replace(value=value)
    return result._replace(following=following)


def is_time(result: Result) -> bool:
    """Return whether a result can be a time of day."""
    return _read_time(result.text) is not None


def is_equal(expected: Result, actual: Result) -> bool:
    """Return whether two results have the same text, time of day or value."""
    if expected.unit and units_differ(_read_unit(expected), _read_unit(actual)):
        return False
    if expected.text == actual.text:
        return True
    if (left := _read_time(expected.text)) and (right := _read_time(actual.text)):
        # Without a.m. or p.m. on either side, 4:25 and 16:25 may be different ratios.
        has_half = "m" in expected.text + actual.text
        is_same = bool({*left} & {*right}) if has_half else left[0] == right[0]
        return is_same or (
            _is_reduced_ratio(expected.text) and _has_value(expected.value, actual.value)
        )
    if {*expected.text} & {*"<>"} and _swaps_connective(expected.text, actual.text):
        return False
    units = {to_plain_text(expected.unit), to_plain_text(actual.unit)}
    if len({scale[0] for unit in units if (scale := _SCALE.search(unit))}) > 1:
        return False
    # Longer units have many spellings, but two bases or two letters differ.
    if len(units) > 1 and all(
        unit.startswith("_") or (len(unit) == 1 and unit.isascii()) for unit in units
    ):
        return False
    if _has_value(expected.value, actual.value):
        return True
    if expected.product is None and actual.product is None:
        return False
    return _has_value(*(r.value if r.product is None else r.product for r in (expected, actual)))


def _read_unit(result: Result) -> str:
    return read_unit(result.unit + result.following)


def _swaps_connective(first: str, second: str) -> bool:
    """Return whether one text has "and" for the other's "or". The parser reads both as a list."""
    return first.replace("and", "or") == second.replace("and", "or")


def _is_reduced_ratio(text: str) -> bool:
    """Return whether a possible time, such as 5:12, is in lowest terms and has no round minutes."""
    terms = [int(term) for term in text.split(":") if term.isdigit()]
    return len(terms) == 2 and math.gcd(*terms) == 1 and terms[1] % 5 > 0


def _read_time(text: str) -> list[tuple[int, ...]] | None:
    """Return the hours, minutes and seconds that a time of day can mean."""
    match = _TIME.fullmatch(text)
    if match is None:
        return None
    hour = int(match[1])
    rest = [*map(int, match[2].split(":")[1:]), 0, 0][:2]
    if match[3]:
        return [(hour % 12 + 12 * (match[3] == "p"), *rest)]
    if hour > 12 or text.startswith("0"):
        return [(hour, *rest)]
    return [(hour, *rest), ((hour + 12) % 24, *rest)]


def _parse_formula(formula: str) -> Any:
    if number := _RATIONAL.fullmatch(formula):  # The most common cases need no LaTeX parser.
        return sympy.Rational(int(number[1] + (number[2] or number[3])), int(number[4] or 1))
    if condition := _SET_BUILDER.fullmatch(formula):
        formula = condition[1]
    terms = formula.split(":")
    if len(terms) > 2 and not _MISREAD.search(formula):  # As divisions, 1:2:3 would equal 1:3:2.
        formula = "(" + ", ".join(f"\\frac{{{term}}}{{{terms[0]}}}" for term in terms) + ")"
    value = _parse_latex(formula)
    if value is None and formula.count("\\pm ") == 1:
        return _parse_latex(", ".join(formula.replace("\\pm ", sign) for sign in "+-"))
    name, _, right = formula.partition("=")
    if value is None and right and not re.search(r"[-+<>,;:]|\\(?:[{]|[lgn]e |in |pm|begin)", name):
        # The parser does not know names such as `\angle A` or `S_{\triangle ABC}`.
        letters = re.sub(r"\\[A-Za-z]+|[\W_]", "", name)
        return _parse_latex(f"\\text{{{letters or 'x'}}} = {right}")
    return value


def _parse_latex(formula: str) -> Any:
    items = SEPARATOR.split(formula)
    if len(items) > 1:  # A word can be a name in a list or an equation.
        items = [item for item in items if not re.fullmatch(r" *\\text\{\w+\} *", item)]
    if any(map(_MISREAD.search, items)):
        return None
    # The parser takes the letter for the start of e-notation.
    formula = re.sub(r"(?<![A-Za-z])[Ee]_", r"\\text{E}_", formula)
    return parse_latex(formula)


def _has_value(expected: Any, actual: Any) -> bool:
    if expected is None or actual is None:
        return False
    try:
        if isinstance(expected, sympy.Interval) and _is_solved_inequality(actual):
            actual = actual.as_set()
        is_close = verify(expected, actual, timeout_seconds=None, raise_on_error=True)
        return bool(is_close) and _small_values_match(expected, actual)
    except MemoryError:
        raise
    except Exception:  # An answer that cannot be evaluated, such as 1/0, is wrong.
        return False


def _is_solved_inequality(value: Any) -> bool:
    """Tell `1 < x < 2` from `x^2 < 4`, which may only repeat the question."""
    bounds = value.args if isinstance(value, sympy.And) else [value]
    return len(value.free_symbols) == 1 and all(
        isinstance(bound, sympy.Rel) and all(s.is_Symbol or s.is_number for s in bound.args)
        for bound in bounds
    )


def _small_values_match(expected: Any, actual: Any) -> bool:
    """Return whether two results that math-verify finds equal also agree in their tiny numbers.

    math-verify rounds to six decimal places, so numbers below `SMALL_MAGNITUDE` are compared again
    here, with a relative tolerance.
    """
    if expected == actual:
        return True
    left, right = _collect_real_values(expected), _collect_real_values(actual)
    if not left or len(left) != len(right):
        return True
    rounded = expected.has(sympy.Float) or actual.has(sympy.Float)
    tolerance = DECIMAL_TOLERANCE if rounded else EXACT_TOLERANCE
    return all(
        abs(a) >= SMALL_MAGNITUDE or abs(a - b) <= tolerance * abs(a)
        for a, b in zip(sorted(left), sorted(right), strict=True)
    )


def _collect_real_values(result: Any) -> list[Any]:
    """Return the finite real numbers in a number, an assignment or a collection."""
    if isinstance(result, sympy.Eq):
        return _collect_real_values(result.rhs) if result.lhs.is_Symbol else []
    if isinstance(result, sympy.MatrixBase):
        result = sympy.Tuple(*result)
    if isinstance(result, sympy.Tuple | sympy.Set):
        return [value for item in result.args for value in _collect_real_values(item)]
    if not isinstance(result, sympy.Expr) or not result.is_number:
        return []
    value = result.doit().evalf(30)
    return [value] if value.is_comparable and value.is_finite else []
