"""Known units of measurement, with one name for all spellings of each.

Units are not converted. A unit that is not listed, or that is a product of several, has no name and
agrees with every other.
"""

from __future__ import annotations

import re

UNIT_CHARS = 60
"""How much of the text after a value is read for its unit."""

_LENGTHS = (
    "nm nanometer, mm millimeter, cm centimeter, dm decimeter, m meter, km kilometer, "
    "in inch inches, ft foot feet, yd yard, mi mile"
)
_OTHERS = (
    "ms millisecond, s sec second, min minute, h hr hour, day, week, month, yr year, "
    "mg milligram, g gram, kg kilogram kilo, ton tonne, oz ounce, lb pound, "
    "cm^3 ml cc milliliter, dm^3 l liter, gal gallon, quart, pint, acre, ha hectare, "
    "mi/h mph, km/h kph kmh kmph, dollar usd, cent, euro, yuan, "
    "degree deg, rad radian, celsius centigrade, fahrenheit, kelvin, "
    "n newton, kn kilonewton, j joule, kj kilojoule, ev, kev, mev, w watt, kw kilowatt, kwh, "
    "v volt, kv kilovolt, pa pascal, kpa kilopascal, hz hertz, khz kilohertz, mhz megahertz, "
    "kb kilobyte, mb megabyte, gb gigabyte"
)
_NAMES = {
    spelling: unit.split()[0]
    for unit in f"{_LENGTHS}, {_OTHERS}".split(", ")
    for spelling in unit.split()
}
_LENGTH_NAMES = {unit.split()[0] for unit in _LENGTHS.split(", ")}
_TEMPERATURES = {"celsius", "fahrenheit", "kelvin"}
_REWRITES = [
    (re.compile(pattern), replacement)
    for pattern, replacement in [
        (r"(?:\*\*|<sup>)(?=[23]\b)", "^"),
        (r"</sup>", ""),
        (r"\^ ?\{?\\circ ?\}?|\xb0", " degree "),
        (r"\\(?:text\w*|mathrm|mbox|[ ,;:!)\]])|[{}$~]|\*\*|[^\S\n]", " "),
        (r" +", " "),
        (r"\bdeg(?:rees?)? (?:c\b|(?=celsius|centigrade))(?:celsius)?", "celsius"),
        (r"\bdeg(?:rees?)? (?:f|fahrenheit)\b", "fahrenheit"),
        (r"\bdeg(?:rees?)? (?:k|kelvin)\b", "kelvin"),
        (r"(met|lit)re", r"\1er"),
        (r" ?(?:\^ ?2|\xb2| squared| square\b(?! [a-z]))|(?<=m)2\b", "^2"),
        (r" ?(?:\^ ?3|\xb3| cubed)|(?<=m)3\b", "^3"),
        (r"\b(?:square|sq\.?) ([a-z]+)", r"\1^2"),
        (r"\b(?:cubic|cu\.?) ([a-z]+)", r"\1^3"),
        (r" ?/ ?| (?:per|an?|each|every|in an|in one) (?=(?:s|h|hr|sec|second|hour)\b)", "/"),
    ]
]
_UNIT = re.compile(
    r" ?(?!in [\w(])(?P<name>[a-z]+)(?P<power>\^[23])?(?:/(?P<per>[a-z]+)(?P<per_power>\^2)?)?"
    r"(?![\w^/]|\.[a-z]| ?[\\\xb7\u22c5*^])(?:[ -](?P<next>[a-z]+))?"
)


def read_unit(text: str) -> str:
    """Return the name of the known unit that `text` starts with, or else an empty string."""
    text = text[:UNIT_CHARS].replace("Nm", "N m").lower()
    for pattern, replacement in _REWRITES:
        text = pattern.sub(replacement, text)
    match = _UNIT.match(text)
    if match is None or (match["next"] != "in" and _get_name(match["next"])):
        return ""
    name = _get_name(match["name"])
    if name not in _LENGTH_NAMES:
        return "" if match["per"] else name  # A quotient can be another unit, as J/s is W.
    # Other rates often restate the question, as "5 miles per day" does for "5 miles".
    per = _get_name(match["per"])
    speed = f"/{per}{match['per_power'] or ''}" if per in ("s", "h") else ""
    return name + (match["power"] or "") + speed


def units_differ(first: str, second: str) -> bool:
    """Return whether two results of `read_unit` are known units that cannot be the same."""
    units = {first, second} - {""}
    return len(units) == 2 and not ("degree" in units and units & _TEMPERATURES)


def _get_name(spelling: str | None) -> str:
    return _NAMES.get(spelling or "") or _NAMES.get((spelling or "").removesuffix("s"), "")
