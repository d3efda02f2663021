r"""Finds the result that a response commits to: the first stage of the `math` rule.

math-verify's own search takes one number out of a final statement such as `Answer: 2\sqrt{3}` or
`11 or 12`, and joins a corrected `\boxed{}` with the one that it replaces. This module finds the
whole result of a box or a statement, and leaves all other text to that search.
"""

from __future__ import annotations

import re
from typing import Literal, NamedTuple

from cluster.rewards.math.denials import GUESS, denies, denies_answer
from cluster.rewards.math.markers import (
    Box,
    extract_marked_result,
    find_boxes,
    has_words,
    join_boxes,
)
from cluster.rewards.math.measures import UNIT_CHARS
from cluster.rewards.math.notation import normalize, normalize_text
from cluster.rewards.math.quantities import read_quantity
from cluster.rewards.math.units import MAX_UNIT_WORDS

MAX_LITERAL_CHARS = 1000
"""A longer response is a solution, and is not itself compared with the reference."""

_BOX = "\\boxed"
_ANSWER_LABEL = re.compile(r"(?m)(?:\bAnswer|\bANSWER|(?:^|(?i:final ))answer)[* ]{0,3}:")
_ANSWER_IS = re.compile(r"(?i)\b(?P<final>final )?answer is\b:?")
_STATEMENT = re.compile(r"[\s*]*(\$\$[^$]+\$\$|\\\[(?s:.+?)\\\]|.*)")
_SENTENCE_END = re.compile(r"(?<!\\right)[.?](?:\*\*)?\s(?! {0,3}[Oo]r\b)|\n")
_DECORATION = re.compile(
    r"(?<!\\)(?:\$|\\[()\[\]])|(?<![\w)])\*\*|\*\*(?![\w(-])|`|<\|\w+\|>|</\w+>"
)
"""Math delimiters, Markdown and leftover special tokens."""
_TEXT_OR = re.compile(r"\\text\w*\{\s*or\s*\}|\\lor\b")
_PROSE = re.compile(
    r"(?:(?<![^\s(,])(?!(?:sqrt|sin|cos|tan|log|exp|mod)\b)"
    r"(?:[^\W\d_]{3,}(?:'\w+)?|\w+'s|(?i:i[fnst]|o[fnru]|(?-i:o)|a[nst]|[sdtn]o|[bwh]e|my)"
    r"|I(?= [a-z]{2})|[Aa](?= (?!and|because|since|maybe)[a-z]{3}))"
    r"(?![^\s.,:;!?)])|[\u3001-\u30ff\u3400-\u9fff\uac00-\ud7af]+|\u2248|\\approx\b)"
)
"""A word, as opposed to a variable, a function or a short unit."""
_HAS_VALUE = re.compile(r"\d|\\[A-Za-z]|\A\(?[A-Z]\)?\Z")
_DELIMITER = re.compile(r"(?<!\\)(?:\$|\\[()\[\]])|\\boxed")
_AFTER_OPTION = re.compile(r"\(?[A-J]\) +(\S.*)")
_ALTERNATIVE = re.compile(
    rf"(?i)(?:or(?: (?:{GUESS}|else))?|{GUESS}|oder|ou?|или|或者?|または|또는)"
)
_CORRECTION = re.compile(r"(?i)\b(?:wait|actually|correct\w*|sorry|rather|mistake|wrong|no)\b")
_LAST_CORRECTION = re.compile(
    r"(?i)\b(?:wait|actually|sorry)\b\W{1,3}(?:no\W{1,3})?it(?: is|'s| should be) "
    r"(?=-?\d[\d.,/]*+(?: ?[^\s\d]{1,20})?\Z)"
)
"""Matches the start of a last sentence that replaces the result, as in "Wait, it is 13 mL."."""
_ASIDE = re.compile(
    r"(?i)(?:\A|(?<=[.!\n]))[ *#(]{0,6}"
    r"(?:(?:note|confidence|indeed|this (?:uses|follows|is because))\b(?:[^\n.]|\.\d)*"
    r"|(?:to |let's |let me )?"
    r"(?:(?:\w+[ -])?check|verif\w+|explanation|reason\w*|proof)\**[:,\n](?s:.*))"
)
"""Matches a note, or a check or an explanation with all that follows it."""
_CONCLUSIONS = {"so", "thus", "therefore", "hence", "finally"}
_OUTCOMES = {"equals", "get", "gives", "makes", "leaves", "total"}
_LINKS = _OUTCOMES | {"is", "are", "has", "have"}
"""Words that lead to a result."""
_NEXT_STEPS = _CONCLUSIONS | _OUTCOMES | {"then", "now", "sum", "answer", "result", "altogether"}
_RETRACTIONS = {"wait", "actually", "sorry", "mistake", "correction", "wrong"}
_REASONS = {"because", "since", "as"}
_PREPOSITIONS = {"in", "for", "per", "after", "every", "over", "during", "within", "across"}
_ATTACHMENTS = _REASONS | _PREPOSITIONS | {"or", "and"}
"""Words that attach a value to the one before it, so that it is no result of its own."""
_OPERATIONS = {"plus", "minus", "times", "divided", "out", "results", "make", "but"}
_COMPOUND_UNITS = {("day", "hour"), ("hour", "minute"), ("minute", "second"), ("year", "month")}
_DOUBT = re.compile(rf"(?i)\b(?:or|{GUESS}|also|might|could)\b")
_STATED_VALUE = re.compile(
    r"(?:The|There|It)"
    r"(?: (?!(?:not?|if|when|and|or|but|that)\b)(?:[a-z]+|\$?[A-Za-z](?:\(\w\))?\$?)){0,12}"
    r" (?:is|are|has|have)(?: exactly)? (\$[^$]+\$|-?\d+(?:[./]\d+)?)"
    rf"(?: (?!(?:not?|and|or|but|if)\b)[a-z]+){{0,{MAX_UNIT_WORDS}}}\.?"
)
"""Matches a sentence that only states one value, as in "The function f(x) has 3 zeros."."""


class Candidate(NamedTuple):
    """Text that may be the result."""

    text: str
    kind: Literal["formula", "literal", "prose"] = "formula"
    """A formula is parsed whole, a literal is only compared as text, and prose is searched."""
    following: str = ""
    """The text after it, which can hold its unit."""


Reading = list[Candidate]
"""One way to read a response. Each of its candidates must match the reference."""
_NO_RESULT: list[Reading] = [[Candidate("", "literal")]]
"""Equals no reference. Unlike an empty list, it keeps other readings from being tried."""


class _Formula(NamedTuple):
    """A part of a statement that has a value, and the words between it and the previous one."""

    text: str
    words_before: list[str]
    following: str = ""


def find_reference(reference: str) -> str:
    """Return the result that a reference marks, or else all of it."""
    text = normalize_text(extract_marked_result(reference))
    boxes = find_boxes(text)
    return join_boxes(text, boxes) if boxes else text


def find_stated_value(reference: str) -> str | None:
    """Return the one value that a reference states in a sentence, or None."""
    if anchor := _find_anchor(reference, -1):
        statement, *later = _SENTENCE_END.split(reference[anchor.end() :].lstrip("* \n"))
        rest = " ".join(later)
        is_last = not (re.search(r"\d|[\\$]", rest) or _find_words(rest) & _RETRACTIONS)
        return statement if later and is_last and not _DOUBT.search(rest) else None
    stated = _STATED_VALUE.fullmatch(reference)
    return reference[stated.start(1) :] if stated else None


def find_readings(response: str) -> list[Reading]:
    """Return the ways to read the result of a response. It is correct if any of them is."""
    marked = extract_marked_result(response)
    is_marked = marked != response
    text = normalize_text(re.sub(r"\\boxed ?\{\s*\}", "", marked))
    boxes = find_boxes(text)
    last_box = boxes[-1].end if boxes else -1
    anchor = _LAST_CORRECTION.search(text) or _find_anchor(text, last_box)
    # A stray brace closes a box early, so the text around one box is a literal too.
    literals = _read_literal(text) if text.count(_BOX) == len(boxes) <= 1 else []
    if is_marked and denies_answer(response[: response.rfind(marked)]):
        return []
    if anchor and not boxes and denies_answer(text[: anchor.start()]):
        return []
    if anchor and anchor.end() > last_box:
        literals += _read_literal(_SENTENCE_END.split(text[anchor.end() :].lstrip("* \n"))[0])
        if readings := _read_statement(text, anchor, has_box=bool(boxes)):
            return literals + readings
    if boxes and denies_answer(text[: boxes[-1].start]):
        return []
    if boxes:
        return _read_hedged_box(text, boxes[-1]) or _read_boxes(text, boxes) + literals
    if (is_marked or "\\" in text) and _is_bare_formula(text):
        return _read_formula(_Formula(text.removesuffix("."), []))
    return literals + _read_end(text, is_marked)


def _read_literal(text: str) -> list[Reading]:
    # Normalization keeps only what follows a label, which would allow a second guess.
    if len(text) > MAX_LITERAL_CHARS or "answer" in text.lower():
        return []
    return [[Candidate(text.strip("* \n"), "literal")]]


def _read_formula(formula: _Formula) -> list[Reading]:
    """Read a formula in a sentence as a whole, and a quantity also as its number."""
    # An exclamation mark may or may not be a factorial.
    texts = dict.fromkeys([formula.text, formula.text.rstrip("!")])
    readings = [[Candidate(text, following=formula.following)] for text in texts]
    if quantity := read_quantity(formula.text):
        number = quantity.number
        unit = formula.text.rpartition("=")[2].partition(number)[2] + formula.following
        # The search knows decimal commas.
        readings.append([Candidate(number, "prose" if "," in number else "formula", unit)])
    return readings


def _search(prose: str) -> list[Reading]:
    return [[Candidate(prose, "prose")]]


def _find_last(pattern: re.Pattern[str], text: str) -> re.Match[str] | None:
    return max(pattern.finditer(text), key=re.Match.start, default=None)


def _find_anchor(text: str, last_box: int) -> re.Match[str] | None:
    """Return the words that introduce the final statement, such as `Answer:`."""
    label = _find_last(_ANSWER_LABEL, text)
    phrase = _find_last(_ANSWER_IS, text)
    if phrase is None or (label and label.start() > phrase.start()):
        return label
    if label is None:
        return phrase if last_box < 0 or phrase["final"] else None
    is_final = phrase["final"] or _CORRECTION.search(text, label.end(), phrase.start())
    return phrase if is_final and _HAS_VALUE.search(text[phrase.end() :]) else label


def _read_end(text: str, is_marked: bool = False) -> list[Reading]:
    """Leave `text` to math-verify's search, unless its last sentence is a hedge or a denial."""
    formulas, words_after = _split(_SENTENCE_END.split(text.rstrip())[-1])
    is_denied = denies if is_marked else denies_answer
    denials = [is_denied(" ".join(each.words_before)) for each in formulas]
    if any(denials) and ((affirmed := _read_affirmed(formulas)) or denials[-1]):
        return affirmed
    hedge = _read_alternatives(formulas, words_after, len(formulas) - 1, is_marked)
    if hedge or not is_marked or not formulas or "\n" in text:
        return hedge or _search(text)
    if _is_compound(formulas, words_after):
        return [[Candidate(text)]]
    if len(formulas) > 1 and _leads_phrase(formulas, words_after):
        return _read_formula(formulas[0])
    last = formulas[-1].text
    is_formula = _has_notation(last) and (len(formulas) == 1 or not read_quantity(last))
    return _read_formula(formulas[-1]) if is_formula else _search(text)


def _read_affirmed(formulas: list[_Formula]) -> list[Reading]:
    """Read the 13 of "not 12 but 13" or of "13, not 12", and nothing of "not 12 or 13"."""
    affirmed = [
        formula
        for i, formula in enumerate(formulas)
        if not denies(" ".join(formula.words_before))
        and (i == 0 or "but" in formula.words_before or not {*formula.words_before} & _ATTACHMENTS)
    ]
    return _read_formula(affirmed[-1]) if affirmed else []


def _leads_phrase(formulas: list[_Formula], words_after: list[str]) -> bool:
    """Return whether later formulas only describe the first, as in "84 loaves in 7 days"."""
    words = [word for formula in formulas[1:] for word in formula.words_before]
    if _questions(" ".join(words)):
        return False
    if formulas[1].words_before[-1] in ("because", "since"):
        return True
    if {*words} & (_LINKS | _NEXT_STEPS | _OPERATIONS) or "=" in formulas[-1].text:
        return False
    # In "3 pens cost 12 dollars", a verb leads to the result.
    is_unit_only = not formulas[0].words_before and len(words) == 1 and words[0].isascii()
    link = words[-2:-1] if words[-1] in ("the", "all") else words[-1:]
    return (is_unit_only and bool(words_after)) or bool({*link} & _PREPOSITIONS)


def _questions(text: str) -> bool:
    """Return whether text corrects or doubts what precedes it."""
    return bool(_CORRECTION.search(text) or _DOUBT.search(text))


def _is_compound(formulas: list[_Formula], words_after: list[str]) -> bool:
    """Return whether the formulas are one quantity, as in "6 hours 40 minutes"."""
    units = [*formulas[-1].words_before, *words_after]
    return (
        len(formulas) == 2
        and formulas[1].text.isdigit()
        and tuple(unit.removesuffix("s") for unit in units if unit != "and") in _COMPOUND_UNITS
    )


def _read_statement(text: str, anchor: re.Match[str], has_box: bool) -> list[Reading]:
    """Read the result after `anchor`, or return [] if it states none."""
    match = _STATEMENT.match(text, anchor.end())
    assert match is not None
    statement = _SENTENCE_END.split(match[1].replace("\n", " "))[0]
    formulas, words_after = _split(statement)
    if has_box and (not formulas or formulas[0].words_before):
        return []  # a sentence about the boxed result
    end = match.start(1) + len(statement)
    later = text[end:] if _find_words(text[end:]) & _RETRACTIONS else _ASIDE.sub("", text[end:])
    if formulas and denies(" ".join(formulas[0].words_before)):
        return _read_affirmed(formulas) or _read_end(later) or _NO_RESULT
    is_direct = bool(formulas) and not formulas[0].words_before
    is_stated = is_direct or (bool(formulas) and formulas[0].words_before[-1] == "is")
    is_last = not _HAS_VALUE.search(later) or (is_stated and not _continues(formulas[-1], later))
    # In "We add 7 and 5. That is 12", "and" joins no results.
    if hedge := _read_alternatives(formulas, words_after, 0, is_stated or is_last):
        return hedge
    if not formulas:  # a name, a variable, or an opening such as "Okay."
        bare = _strip(_DECORATION.sub("", statement))
        is_bare = bare and (" " not in bare or not words_after)
        return [[Candidate(bare)], *_read_end(text)] if is_bare else []
    if _is_compound(formulas, words_after) and is_last:
        return [[Candidate(statement)]]
    first = formulas[0]
    is_formula = _has_notation(first.text) and not read_quantity(first.text)
    if len(formulas) > 1:
        is_result = is_direct and (is_formula or bool(_REASONS & {*formulas[1].words_before}))
    else:
        is_short = is_direct and len(words_after) <= MAX_UNIT_WORDS
        is_result = is_formula or is_short or is_last
    if option := (is_stated or is_last) and _AFTER_OPTION.fullmatch(first.text):
        return [[Candidate(option[1], following=first.following)]]
    if is_result:
        percent = "\\%" * (words_after[:1] == ["percent"])
        readings = _read_formula(first._replace(text=first.text + percent))
        return (
            readings if is_formula or is_direct else [*readings, *_search(f"answer: {statement}")]
        )
    if is_last:
        return _search(f"answer: {statement}")
    # A worked solution follows the anchor.
    if is_direct:
        return _read_end(f"answer: {statement}{later}")
    return _read_conclusion(later) or _read_end(text[anchor.start() : end] + later)


def _continues(stated: _Formula, later: str) -> bool:
    """Return whether later text concludes from a stated value, corrects it or computes with it."""
    number = stated.text.rpartition("=")[2].strip().partition(" ")[0]
    return bool(_find_words(later) & _RETRACTIONS) or any(
        _find_words(sentence) & _NEXT_STEPS
        or _questions(sentence)
        or number in re.findall(r"\d(?:[\d.,]*\d)?", sentence.rpartition("=")[0])
        for sentence in _SENTENCE_END.split(later)
        if _HAS_VALUE.search(sentence)
    )


def _read_conclusion(solution: str) -> list[Reading]:
    """Read a last sentence such as "So the area is 12", or return []."""
    formulas, _ = _split(_SENTENCE_END.split(solution.rstrip())[-1])
    words = formulas[0].words_before if len(formulas) == 1 else []
    is_conclusion = words and words[0].lower() in _CONCLUSIONS and words[-1] in _LINKS
    return _read_formula(formulas[0]) if is_conclusion else []


def _read_hedged_box(text: str, box: Box) -> list[Reading]:
    """Read the alternatives that the sentence of a box offers, or return []."""
    before = _SENTENCE_END.split(text[text.rfind("\n", 0, box.start) + 1 : box.start])[-1]
    after = _SENTENCE_END.split(text[box.end :], maxsplit=1)[0]
    if not _PROSE.search(_TEXT_OR.sub(" or ", f"{before} {after}")):
        return []
    formulas, words_after = _split(before + text[box.start : box.end] + after)
    boxed = max((i for i, one in enumerate(formulas) if _BOX in one.text), default=-1)
    return _read_alternatives(formulas, words_after, boxed, False)


def _read_boxes(text: str, boxes: list[Box]) -> list[Reading]:
    """Read the boxes of a final list together, and the last alone if it replaces the others."""
    following = text[boxes[-1].end :][:UNIT_CHARS]
    last = Candidate(boxes[-1].content, following=following)
    together = Candidate(join_boxes(text, boxes), following=following)
    if len(boxes) == 1 or boxes[-2].content == last.text == together.text:
        return [[last]]
    between = text[boxes[-2].end : boxes[-1].start]
    if _CORRECTION.search(between):
        return [[last], [together]]
    *earlier, sentence = re.split(r"[.?!][\s*$]|\n\n", between.rstrip("$\\[( \n"))
    has_prose = bool({*_PROSE.findall(sentence)} - {"and", "or"})
    if has_prose and _DOUBT.search(sentence):
        return _read_options([boxes[-2].content, last.text])
    is_listed = not has_prose and ("," in between or _find_words(between) & {"and", "or"})
    is_apart = (earlier and has_prose) or (_DELIMITER.search(between) and not is_listed)
    return [[last], [together]] if is_apart else [[together]]


def _find_words(text: str) -> set[str]:
    return {*re.findall("[a-z]+", text.lower())}


def _split(statement: str) -> tuple[list[_Formula], list[str]]:
    """Return the formulas of a statement, and the words after the last one."""
    statement = _DECORATION.sub("", _TEXT_OR.sub(" or ", statement))
    depths = []
    depth = 0
    for char in statement:
        depth += (char == "{") - (char == "}")
        depths.append(depth)
    formulas: list[_Formula] = []
    words: list[str] = []
    start = 0
    for word in (*(m for m in _PROSE.finditer(statement) if depths[m.start()] <= 0), None):
        part = _strip(statement[start : word.start() if word else None])
        if _HAS_VALUE.search(part):
            end = statement.index(part, start) + len(part)
            formulas.append(_Formula(part, words, statement[end : end + UNIT_CHARS]))
            words = []
        if word:
            words.append(word[0])
            start = word.end()
    return formulas, words


def _strip(part: str) -> str:
    """Remove the punctuation around a formula, and the bracket of a remark that follows it."""
    part = part.lstrip(" ,:;*").rstrip(" ,:;*(?")
    if part.count(")") > part.count("(") + part.count("["):
        part = part.rstrip(".").removesuffix(")")
    return part if part.endswith("\\right.") else part.rstrip(". ")


def _read_alternatives(
    formulas: list[_Formula], words_after: list[str], index: int, with_and: bool
) -> list[Reading]:
    """Read the formulas that "or" joins to `formulas[index]`, or return [] if there are none.

    They are correct if each equals the reference, as in "1/2 or 0.5", or if together they do, as in
    "x = 1 or x = 2". A unit may follow each of them if it is the same, so "90 minutes or 1.5 hours"
    is not a list of alternatives. With `with_and`, "and" and "to" join formulas too.
    """

    def is_joined(i: int) -> bool:
        words = formulas[i].words_before
        following = formulas[i + 1].words_before if i + 1 < len(formulas) else words_after
        units = [q.unit for one in formulas[i - 1 : i + 1] if (q := read_quantity(one.text))]
        if len({*filter(None, units)}) > 1:
            return False
        if len(words) > 1 and words[:1] == following[:1]:
            words = words[1:]
        return bool(_ALTERNATIVE.fullmatch(" ".join(words))) or (
            with_and and words in (["and"], ["to"])
        )

    first = last = index
    while first > 0 and is_joined(first):
        first -= 1
    while 0 <= last < len(formulas) - 1 and is_joined(last + 1):
        last += 1
    if first == last:
        return []
    return _read_options([one.text for one in formulas[first : last + 1]])


def _read_options(parts: list[str]) -> list[Reading]:
    return [[Candidate(part) for part in parts], [Candidate(" or ".join(dict.fromkeys(parts)))]]


def _has_notation(formula: str) -> bool:
    """Return whether math-verify's search in plain text would find only a part of `formula`."""
    return re.search(r"[\\^A-Za-z]|\d:\d", normalize(formula.replace("%", ""))) is not None


def _is_bare_formula(text: str) -> bool:
    if "\n" in text or not text.isascii() or _DELIMITER.search(text) or "**" in text:
        return False
    return text.isalpha() or not (has_words(text) or len(_split(text)[0]) > 1)
