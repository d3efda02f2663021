"""Extraction and comparison of mathematical answers, on top of math-verify.

math-verify does not know `<answer>` tags, `####`, e-notation or text without spaces, and it treats
all numbers below its absolute tolerance as equal. This module closes those gaps, and
`cluster.rewards.math_results` finds the result within a sentence.
"""

from __future__ import annotations

import logging
import re
from decimal import Decimal
from functools import lru_cache
from typing import Any

import sympy
from math_verify import parse, verify

from cluster.rewards.math_quantities import read_quantity
from cluster.rewards.math_results import find_readings, read_formula

# math-verify reports its own timeouts as "not equal". They are disabled, which it warns about, so
# that the worker's timeout reports an error instead.
logging.getLogger("math_verify").setLevel(logging.ERROR)

SMALL_MAGNITUDE = 1e-3
"""Numbers below this magnitude are also compared with a relative tolerance, because math-verify
rounds to six decimal places, which leaves them too few significant digits."""
DECIMAL_TOLERANCE, EXACT_TOLERANCE = 1e-3, 1e-25
"""Relative tolerances for comparing small numbers.

The first applies if either number is a rounded decimal, and the second if both are exact.
"""

_CJK = "\u3001-\u30ff\u3400-\u9fff\uac00-\ud7af"
_CJK_RUN = re.compile(f"[{_CJK}]+")
_CJK_UNIT = re.compile(rf"(?<=\d) ?(?![十百千万萬亿億만억])[{_CJK}]{{1,4}}(?=}})")
_CJK_ANSWER = re.compile("答案|答え|答(?=:)|정답")
_TO_ASCII: dict[int, int | str] = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)}
_TO_ASCII |= {0x2212: "-", 0xFF0C: ", ", 0xFF1A: ": "}
_E_NOTATION = re.compile(
    r"(?<![\w.^])(?P<number>(?:\d+\.?\d*|\.\d+)[eE][+-]?\d{1,3})(?P<unit>[^\W\d_]*)(?!\w|\.\d)"
)
_NOT_A_QUANTITY = re.compile(r"[\dA-F]+|[\da-f]+|\d+e[+-][1-9]\d*[fhlot]")
"""Matches hexadecimal digits, and a sum such as `14e+21f` whose last variable is also a unit."""
_POWER_OF_TEN = re.compile(
    r"(?<![\w.,^/÷])(?<![/^÷] )(?<!div )(\d+(?:\.\d+)?) ?(?:\\times|\\cdot|[\xd7x*]) ?10\^"
    r"(?:\{([+-]?\d{1,3})\}|\(([+-]?\d{1,3})\)|([+-]?\d{1,3}))(?![\d^]|\.\d)"
)
_SUPERSCRIPTS = "\u207a\u207b\u2070\xb9\xb2\xb3\u2074\u2075\u2076\u2077\u2078\u2079"
_FROM_SUPERSCRIPT = str.maketrans(_SUPERSCRIPTS, "+-0123456789")
_SUPERSCRIPT_OF_TEN = re.compile(rf"(?<=(?<![\d.,])10)[{_SUPERSCRIPTS}]+")
_MAYBE_EULER = re.compile(
    r"(?<![\w.])([2-9]e(?=[+-][1-9]\d?(?!\d))|\d+(?:\.\d+)?e(?=[+-]\d{1,3}[a-z]\b))([+-]\d+)"
)
"""Matches ambiguous notation such as `2e-1`: either 0.2, or twice Euler's number minus 1."""
_LATEX_COMMAND = re.compile(r"\\(?:text\w*|mathrm|mbox|begin|end)\s*\{[^{}]*\}|\\[A-Za-z]+")
_WORD = re.compile(rf"(?<!\S)(?:[^\W\d_]{{3,}}|is|or|[Ss]o|\w+'s)[.,:!]?(?!\S)|[A-Za-z]:|[{_CJK}]")
_DELIMITER = re.compile(r"(?<!\\)(?:\$|\\[(\[])|\\boxed|\*\*")
_QUANTITY = re.compile(r"-?[\d.,]*\d [a-z]+\s*")
_INTEGER = re.compile(r"\\boxed\{(-?\d{1,100})\}")


def is_valid_reference(reference: str) -> bool:
    """Return whether math-verify can parse a reference answer and match it against itself."""
    return _parse_reference(reference) is not None


def is_correct(answer: str, reference: str) -> bool:
    """Return whether the final result in `answer` has the value of a valid `reference`."""
    if _is_equivalent(answer, reference):
        return True
    euler_answer, euler_reference = (_MAYBE_EULER.sub(r"\1 \2", t) for t in (answer, reference))
    if euler_reference != reference and _is_equivalent(answer, euler_reference):
        return True
    # In plain text, math-verify would take the -3 out of `5e -3`.
    return euler_answer != answer and _is_equivalent(euler_answer, euler_reference, needs_e=True)


def _is_equivalent(answer: str, reference: str, needs_e: bool = False) -> bool:
    """With `needs_e`, only a result that contains Euler's number counts."""
    expected = _parse_reference(reference)
    marked = _extract_marked_result(answer)
    result = _normalize(marked)
    # math-verify finds LaTeX only between delimiters.
    needs_box = (marked != answer or "\\" in result) and _is_bare_formula(result)
    if result == _normalize(reference):
        return _matches(expected, _wrap_in_box(result))
    readings = find_readings(result, is_marked=marked != answer)
    if needs_box and readings == [[result]]:
        readings = read_formula(result.removesuffix("."))
    if needs_box and all(len(reading) == 1 for reading in readings):
        readings = [[_wrap_in_box(result)], *readings]
    return any(all(_matches(expected, text, needs_e) for text in reading) for reading in readings)


def _matches(expected: Any, result: str, needs_e: bool = False) -> bool:
    try:
        actual = _parse(result)
        if needs_e and not actual[0].has(sympy.E):
            return False
        return _verify(expected, actual) and _small_values_match(expected[0], actual[0])
    except MemoryError:
        raise
    except Exception:  # An answer that cannot be parsed or evaluated, such as 1/0, is wrong.
        return False


@lru_cache(maxsize=1024)
def _parse_reference(reference: str) -> Any:
    try:
        parsed = _parse(_wrap_in_box(_normalize(_extract_marked_result(reference))))
        return parsed if _verify(parsed, parsed) else None
    except MemoryError:
        raise
    except Exception:
        return None


def _extract_marked_result(text: str) -> str:
    """Return the last `<answer>` element or GSM8K `####` line, or else the whole text."""
    _, tag, rest = text.rpartition("<answer>")
    # The closing tag is missing when it was the stop string of the generation.
    if tag and (element := rest.partition("</answer>")[0]).strip():
        text = element
    _, marker, rest = text.rpartition("####")
    if not marker or not rest.strip():
        return text
    line, _, following = rest.strip().partition("\n")
    has_title = _has_words(line.replace("*", "")) and not _QUANTITY.fullmatch(line)
    is_heading = following and ("\\boxed" in following or line.endswith(".") or has_title)
    is_remark = "\\boxed" in text and _has_words(line)
    return text if is_heading or is_remark else line


def _is_bare_formula(text: str) -> bool:
    if "\n" in text or not text.isascii() or _DELIMITER.search(text):
        return False
    return text.isalpha() or not (_has_words(text) or re.fullmatch(r"\d+( \d{3})+", text))


def _has_words(text: str) -> bool:
    return _WORD.search(_LATEX_COMMAND.sub("0", text)) is not None


def _normalize(text: str) -> str:
    """Separate numbers from CJK text and write scientific notation as plain decimals."""
    if not text.isascii():
        text = _CJK_ANSWER.sub(" answer", _CJK_UNIT.sub("", text.translate(_TO_ASCII)))
        text = _CJK_RUN.sub(r" \g<0> ", re.sub(r"(?<=[\d)])=", " = ", text))
        text = _SUPERSCRIPT_OF_TEN.sub(lambda m: f"^{{{m[0].translate(_FROM_SUPERSCRIPT)}}}", text)
    text = _POWER_OF_TEN.sub(lambda m: _format_decimal(f"{m[1]}e{m[2] or m[3] or m[4]}"), text)
    return _E_NOTATION.sub(_expand_e_notation, text).strip()


def _expand_e_notation(match: re.Match[str]) -> str:
    """Write `5e-3m` as `0.005m`, but keep a formula such as `3e-2x` and hexadecimal digits."""
    unit = match["unit"]
    if unit and (_NOT_A_QUANTITY.fullmatch(match[0]) or not read_quantity(f"1{unit}")):
        return match[0]
    return _format_decimal(match["number"]) + unit


def _format_decimal(number: str) -> str:
    return format(Decimal(number), "f")


def _wrap_in_box(text: str) -> str:
    if "\\boxed" in text:
        return text
    return f"\\boxed{{{text if text.endswith('right.') else text.removesuffix('.')}}}"


def _parse(text: str) -> Any:
    if integer := _INTEGER.fullmatch(text):  # The most common case needs no LaTeX parser.
        return [sympy.Integer(int(integer[1])), integer[1]]
    return parse(text, parsing_timeout=None, raise_on_error=True)


def _verify(expected: Any, actual: Any) -> bool:
    return bool(verify(expected, actual, timeout_seconds=None, raise_on_error=True))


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
