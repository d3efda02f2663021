"""Separation of a normalized result from its unit.

A unit holds no value, so a second quantity is never part of one. Letters are a unit only after a
number, and are variables elsewhere.
"""

from __future__ import annotations

import re

SEPARATOR = re.compile(r"([,;=]|\\approx| or | and )")
"""Separates the items of a list and the sides of an equation."""
MAX_UNIT_WORDS = 3
"""A value with more words after it is the subject of a sentence."""

_WORD = r"\\text\{[^{}]*\}"
_SYMBOL = (
    r"(?<![A-Za-z\\])(?:[mcdk]?m|k?g|[hlst]|ft|lbs?|[hy]rs?|sq|cu|cc|gm|k?mph|kmh|inch|ohms?"
    r"|st|nd|rd|th|[ap]\.?m"
    r"|(?<= )(?:m[glLs]|oz|in|yd|mi|eggs?|kWh?|[kM]?Hz|k?Pa|kJ|USD))(?![A-Za-z])"
)
_UNIT = re.compile(
    rf"(?:(?:\(|(?<=\d)\{{ ?)?(?:{_WORD}|{_SYMBOL})|\^\{{(?:{_WORD}|st|nd|rd|th)\}}"
    r"|\^\\circ(?: *[CF]\b)?"
    rf"|\\frac ?\{{ ?{_WORD}|\\mu {_WORD}|[-/] ?\\text\{{[^{{}}]{{2,}}\}})"
    rf"(?:{_WORD}|{_SYMBOL}|\^\{{?-?\d|\^\\circ|\\(?:cdot|mu|Omega)|[-/. (){{}}!]"
    rf"|(?<=/)[A-Z]|(?<=[A-QS-Z]\}})_?\{{?\d)*+|\\%(?: ?{_WORD})*+"
    r"|(?<=\d)_(?P<base>\d+|\{\(?\d+\)?\})"
)
_LEAD_IN = re.compile(
    r"\A(?:\\approx|\\text\{(?:about|approx\w*|Rs)\}|Rs|US|\(?(?:[A-E]|\\text\{[A-E]\})[.)] "
    rf"|\\text\{{[Tt]he\}} (?:{_WORD} ){{1,4}}\\text\{{is\}})[. ]*(?=-?(?:\d|\\frac|\\sqrt))"
)
_REMARK = re.compile(
    r"(?:(?<=[\d}]) ?\( ?\\text\{\w{2,}\}[^()]*\)"
    rf"|(?<=[A-Za-z}}]) \([\d.]+ (?:{_WORD}|(?=..\)){_SYMBOL})\)"
    rf"|(?<=.),? ?\\text\{{for\}} \\text\{{all\}}(?: {_WORD})* [a-z](?: ?\\in \\mathbb \S+)?)\Z"
)
"""Matches words in brackets, a conversion such as "(0.4 oz)", or "for all x"."""
_SECOND_VALUE = re.compile(r"\\text\{(?!approx|about|base|in\})\w+\} ?-?[\d.]+ ?\)\Z")
"""Matches the end of a remark such as "(mod 5)" or "(could be 5)"."""
_VARIABLES = re.compile(r"[ghlst]\^.*|[a-z](?: ?- ?| )[a-z](?:\^\{?\d\}?)?")
"""Matches letters that are units alone, but not in this arrangement: `t^2`, `g t`, `m - h`."""
_UNIT_NAMES = {"circ": "degree", "feet": "foot", "ft": "foot", "inche": "inch", "in": "inch"}
_UNIT_NAMES |= {"cm": "centimeter", "m": "meter", "km": "kilometer", "min": "minute", "hr": "hour"}
_CHANGES_VALUE = {"or", "not", "maybe", "perhaps", "possibly", "probably", "alternatively"}
_CHANGES_VALUE |= {"squared", "cubed", "factorial", "plus", "minus"}
_CHANGES_VALUE |= {"halves", "thirds", "fourths", "fifths", "eighths", "tenths", "hundredths"}
_VERBS = {"is", "are", "has", "must", "can", "cannot", "does", "even", "odd"}
_MULTIPLIERS = tuple("十百千万萬亿億만억")


def split_unit(normalized: str) -> tuple[str, str]:
    """Return a result without its unit, and the unit."""
    text = _LEAD_IN.sub("", normalized)
    if (remark := _REMARK.search(text)) and not _changes_value(remark[0]):
        text = text[: remark.start()]
    parts = SEPARATOR.split(text)
    items = [_split_item(item, is_alone=len(parts) == 1) for item in parts[::2]]
    units = [unit for _, unit in items if unit]
    if len(items) == 2 and items[0][1]:
        if parts[1] == " or ":  # "90 minutes or 1.5 hours", but not "1 hour or 2 hours"
            names = {"".join(_find_words(unit)).removesuffix("s") for unit in units}
            is_guess = _CHANGES_VALUE & {*_find_words(parts[2])}
            if not is_guess and len({_UNIT_NAMES.get(name, name) for name in names}) == 2:
                return items[0]
        elif re.fullmatch(rf" *{_WORD}", parts[2]):  # "5 km/h, east"
            return items[0][0], items[0][1] + parts[2]
    is_mixed = len({*units}) > 1 and not {"=", "\\approx"} & {*parts}
    is_coordinate = "," in parts and not items[-1][1] and all(len(unit) == 1 for unit in units)
    if not units or is_coordinate or (is_mixed and " or " in parts):
        return text, ""
    parts[::2] = [formula for formula, _ in items]
    # In "3 hours and 30 minutes", the order matters.
    return f"({''.join(parts)})" if is_mixed else "".join(parts), units[-1]


def _changes_value(remark: str) -> bool:
    return bool(_CHANGES_VALUE & {*_find_words(remark.lower())} or _SECOND_VALUE.search(remark))


def _split_item(item: str, is_alone: bool) -> tuple[str, str]:
    match = max(_UNIT.finditer(item), key=re.Match.start, default=None)
    if match is None or item[match.end() :].strip() or _VARIABLES.fullmatch(match[0].strip()):
        return item, ""
    formula = item[: match.start()].rstrip()
    unit = match[0].strip()
    words = _find_words(unit)
    is_inside = unit.count("}") != unit.count("{") or unit.count(")") != unit.count("(")
    if is_inside or not re.search(r"(?:\\pi|[\d})\]!.]|(?<![A-Za-z])[A-Za-z]{1,3})\Z", formula):
        return item, ""
    if words and (
        words[0] in _CHANGES_VALUE or "not" in words or words[0].startswith(_MULTIPLIERS)
    ):
        return item, ""
    is_number = not any(word not in ("frac", "sqrt", "pi", "cdot") for word in _find_words(formula))
    if len(words) == 1 and len(words[0]) == 1 and "\\" not in unit:
        is_term = "+" in formula or "-" in formula.lstrip(" -")
        is_spaced = item[match.start() - 1] == " "
        is_unit = is_number and not is_term and (is_spaced or (is_alone and len(unit) == 1))
    else:
        is_phrase = len(words) > MAX_UNIT_WORDS or bool(_VERBS & {*words})
        is_unit = is_number or ("\\" in unit and not is_phrase and len(formula) > 1)
    if match["base"]:
        unit = "_" + match["base"].strip("{()}")
    return (formula, unit) if is_unit else (item, "")


def _find_words(text: str) -> list[str]:
    return re.findall(r"[^\W\d_]+", text.replace("\\text", ""))
