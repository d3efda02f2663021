"""Tells a quantity, such as `12 mL` or `Rs. 12`, from a formula that contains a number.

Units, currencies and symbols are too many to list. So whatever surrounds a number is taken for
one, as math-verify does, unless it is mathematics.
"""

from __future__ import annotations

import re
from typing import NamedTuple

_NUMBER = re.compile(r"-?(?:\d{1,3}(?:[ ,]\d{3})+(?!\d)|\d+(?:,\d+)?|(?=\.\d))(?:[./]\d+)?(?: ?%)?")
_TEXT_COMMAND = re.compile(r"\\(?:text\w*|mathrm|mbox|circ|degree|[,;:! $])|[{}]")
_FUNCTION = (
    r"\\|(?<![A-Za-z])(?:sqrt|sin|cos|tan|log|ln|exp|mod|pi)(?![A-Za-z])|[\u221a-\u221c\u221e]"
    r"|\u03c0|(?<![^\W\d])[\u03b1-\u03bb\u03bd-\u03c9](?![^\W\d])"  # a Greek variable, not micro
)
_OPERATORS = r"+\-*/^<>\xb1\xd7\xf7\u2260\u2264\u2265"
_MATH_BEFORE = re.compile(rf"{_FUNCTION}|[{_OPERATORS}_,]\s*\Z|(?<![A-Za-z])[a-z]\(?\Z")
_MATH_AFTER = re.compile(
    rf"{_FUNCTION}|\A[\^\xb2\xb3\u2070-\u207b(]|[\xbc-\xbe\u2150-\u215e]"
    r"|\A(?:[a-eijknp-ru-z]|[abc]{2,3}|[xyz]{2,3}| [ixyz])(?![A-Za-z./])"  # variables
    r"|\d|[*\xb1\xd7] ?[a-z]\b|\+ ?[A-Za-z]| - [A-Za-z]\b|\A ?[-/] ?[abknxyz]\b|\A, ?[a-z][)\]]"
)
_DASH_AS_MINUS = re.compile(r"[\u2010-\u2013](?=\.?\d)")
_EXPONENT = re.compile(r"(?<=[^\W\d_])(?:\^-?\d|[23]\b)")
_FACTOR = r"\((?:[a-z] ?[+-] ?\d+|\d+ ?[+-] ?(?:[a-z]|(?:\\sqrt|\u221a)\d+))\)"
_REMARK = re.compile(
    rf"(?<![{_OPERATORS}=]) (?:(?!{_FACTOR})\([^()]*\)?|[\u2013\u2014](?! ?\d).*)\Z"
)
"""Matches a remark in brackets or after a dash, but not a factor or the end of a range."""
_NOT_ONE_VALUE = re.compile(r"[<>/]=|[^\d]!=|=[^=,;]*[,;][^=]*=")
"""Matches an inequality, or the values of several variables."""
_TWO_INTEGERS = re.compile(r"(\d+) \((?!\1\))\d+\)")


class Quantity(NamedTuple):
    """A number, and the text after it."""

    number: str
    unit: str


def read_quantity(formula: str) -> Quantity | None:
    """Return the quantity that `formula` is or equals, or None if it is other mathematics."""
    text = _TEXT_COMMAND.sub("", formula.replace("\\%", "%").replace("^\\circ", "\xb0"))
    if _TWO_INTEGERS.fullmatch(text):  # a product or a second guess, but not a remark
        return None
    text = _REMARK.sub("", text.replace("\\quad", " "))
    if _NOT_ONE_VALUE.search(text):
        return None
    text = _DASH_AS_MINUS.sub("-", text.rpartition("=")[2])
    number = _NUMBER.search(text)
    if number is None:
        return None
    before = text[: number.start()]
    after = _EXPONENT.sub("", text[number.end() :])
    if _MATH_BEFORE.search(before) or _MATH_AFTER.search(after):
        return None
    return Quantity(number[0], after.strip())
