"""Finds the option that a response to a multiple-choice question chooses, such as `B. The kidney`.

This is the only reader for a reference that is an option. A response chooses at most one, so naming
more of them never raises its expected reward. The option's text is not checked, because a reference
has only the letter.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import lru_cache

from cluster.rewards.math.denials import GUESS, LEAD_CHARS, denies, denies_answer
from cluster.rewards.math.markers import BOX_END, BOX_START, extract_marked_result, find_boxes
from cluster.rewards.math.notation import normalize_text
from cluster.rewards.math.results import find_reference, find_stated_value
from cluster.rewards.math.retractions import calls_wrong, takes_back

CHOICE_CHARS = 500
"""How much of the text after a marker is read."""
MAX_STATEMENTS = 20
"""How many of the last statements are read, if they name no option."""

# These two characters replace the start and the end of a box or an element.
_OPEN = "\x02"
_CLOSE = "\x03"
_TAG = re.compile("|".join(map(re.escape, ["<answer>", "</answer>", BOX_START, BOX_END, "####"])))
_STYLE = re.compile(
    r"\\(?:text)?color\{\w+\}|\\(?:text(?:bf|it|rm|sf|tt|normal|circled)?|math(?:bf|it|rm|sf)"
    r"|[mf]box|boxed|bf|rm|q?quad|boldsymbol|underline|displaystyle|left|right)\b"
    r"|\\[ ,;:!()\[\]]|\*\*|[{}$~`]|<\|\w+\|>|</\w+>"
)
_QUOTED = re.compile(r"(?<!\w)[*_'\"\u201c\[<]((?:Answer: )?\(?[A-J][.)]?)[*_'\"\u201d\]>](?!\w)")
_REFERENCE = re.compile(
    r"(?i:(?:the )?(?:correct |final )?(?:answer|option|choice)(?: is)?[ :]*)?"
    r"(?:[( ]*([A-J])[ ).,:]*|\( ?([a-j]) ?\)[ .]*)"
)

_BEST = r"(?:correct|right|final|best|closest|likely|appropriate|accurate)"
_STATEMENT = re.compile(
    r"(?i)(?<!wrong )(?<!incorrect )(?<!tempting )"
    r"(?:(?P<final>\bfinal answer(?: is\b| ?:|(?= ?\n))|\banswer ?:"
    r"|\b(?:wait|actually|sorry)\W{1,3}(?:no\W{1,3})?it(?: is|'s| should be)\b)"
    rf"|(?:\banswer(?: choice| option)?|(?:\b{_BEST}|\bthe|\bmy|^) ?(?:option|choice))"
    r"(?: to (?:the|this) question)?"
    r"(?: (?:is|(?:should|must|would|will) be)\b| ?:| [是为]|(?= ?\n))"
    r"|故选)"
)
_WORD = r"(?!(?:sin|cos|tan|log|exp|sqrt|abc)\b)(?:[^\W\d_]{4}|[A-Z]{3}|(?=\w{0,2}[aeiouy])\w{3})"
"""Matches the start of a word, but not of a function or of a product such as `Mgh`."""
_END = rf"[\n{_CLOSE}]|\Z"
_LABEL = re.compile(
    rf"[\s:{_OPEN}]*+(?:[-*>] )?(?:(?i:option|choice|letter)[ :]+)?(?:"
    rf"(?:\( ?)?(?P<bracketed>[A-J]) ?\)(?![^\s\d.,:;!?{_CLOSE}])"
    rf"|\( ?(?P<joined>[A-J]) ?\)(?={_WORD})"
    rf"|(?P<dotted>[A-J]) ?(?:[.:](?=\s|[A-Z][a-z]|{_END})|\u3002)"
    rf"|(?P<bare>[A-J])(?= ?(?:{_END}|[,;/?\u2013\u2014\u3001或和]|!(?!{_CLOSE})|- {_WORD})"
    r"| \((?![-\d ]+,|\w ?[-+)])"
    r"| (?:because|since|as|which|for|and|or|but|is|here|in|with|by|from|based|according|due)\b"
    r"|(?<![AI]) (?:[A-Z][a-z]|\d))"
    rf"|(?:\( ?)?(?P<small>[a-j])(?: ?\)(?!\S)|(?=[ ).]*(?:{_END})))"
    r")"
)
"""Matches `(B)`, `B)`, `B.` and `B:`, or a bare letter that cannot begin a sentence or formula."""
_LEAD_IN = re.compile(
    r"(?:\b(?i:is|be|it's|choose|select|pick|with|not|\w+ly|ist|est?|[是为])|\w:) "
    r"|\A ?(?i:so|thus|therefore|hence),? "
    r"|\b(?=(?i:option|choice) )|(?:\w\w|\d|%),? (?=\( ?[A-J] ?\))"
)
"""Matches what can lead to a label inside a sentence, as in "It is B" or "The kidney (B)"."""
_EQUATION = re.compile(rf"[^=,<>!]+= ?(?=\(? ?[A-J][ ).]*(?:{_END}))")
"""Matches the left side of `A^2 = I`, because a reference may also be a variable."""
_VERDICT = re.compile(rf"(?: is (?:the )?{_BEST}(?: answer| option| choice)?)?[ .]*")
_SENTENCE_END = re.compile(rf"[.!?]\s|[\n{_CLOSE}\u3002]")

_LETTER = r"(?:(?i:option|choice) )?(?:\( ?)?(?<![\w\\])(?P<letter>[A-J])(?![\w'-])"
_ANY_LETTER = re.compile(r"(?<![\w\\])(?!I [a-z]|A [a-z]{3})[A-J](?![\w'])")
_NO_OPTION = re.compile(r"(?i)[\s:]*(?:none|neither|either)\b")
_FORMULA = re.compile(
    rf" ?(?:[=^_/*&|<>\xd7]|\+ |- (?!{_WORD})"
    r"|\\(?:times|cdot|div|pm|cup|cap|lor|land|in|to|[lgn]eq?)\b)"
)
_CONDITION = re.compile(
    rf"[ ,({_CLOSE}]*+(?:(?:or|nor|vs|versus)\b|或)| ?(?:if|unless)\b| ?\?"
    rf"| is\b(?! (?:the |most )*(?:{_BEST}|answer))"
)
_LIST = re.compile(
    rf"(?:[\s.,;/&\u3001和{_OPEN}{_CLOSE}]|and\b)*+(?![AI] (?!or|and|are)[a-z]){_LETTER}"
)
_NEXT_LABEL = re.compile(rf" (?P<letter>[A-J])\.(?= ?(?:[A-J]\b|{_END}))")
_NUMERALS = re.compile(r"I[ )]*+(?:[,;(\u2013\u2014-]|and|\.(?= [IVX]+\.))[ (]*+[IVX]++\b")
"""Matches a list or a range of Roman numerals, whose `I` is no option."""
_REASON = re.compile(r"\b(?:because|since|as|while|whereas|not|than|unlike)\b")
_OTHER_OPTION = re.compile(
    rf"(?<!\b[A-J] )(?<!\b[A-J], )\b(?i:or|but|{GUESS}|(?:also|might|could) be)"
    rf"[ ,{_OPEN}]+{_LETTER}"
    r"|(?<!\S)\((?P<bracketed>[A-Jb-h])\)(?= ?\w)|[,;/] ?(?P<listed>[A-Jb-h])[.)] "
)
_NAME = r"(?i:vitamin|hepatitis|type|class|group|phase|point|figure|century|and|or|to|of|than)"
_DOUBT = re.compile(
    rf"(?i)(?:[,(]|\bor|\bbut) ?(?:{GUESS}|(?:it )?(?:could|might) (?:also )?be)\b"
    r"|\A ?(?:\w+ ?){0,2}(?:(?<!\b[A-J] )\bis (?:wrong|incorrect)\b|\?)"
)
_RETRACTION = re.compile(
    r"(?i)(?:\A|[.!\n])\W*(?:(?:wait|sorry|no)\W+(?:no\W+)?it(?: is|'s| should be)\b"
    r"|(?:that|this) is (?:wrong|incorrect)\W*\Z"
    rf"|(?:or|{GUESS}|it (?:could|might|may) also be)[ ,{_OPEN}]+(?-i:\(?[A-J]\b(?! [a-z])))"
)
_DOUBT_BEFORE = re.compile(
    rf"(?i)(?:\b(?:{GUESS}|if|whether|suppose),?(?: (?:that|the|it|is|it's|{_BEST}))*"
    r"|\b(?:wrong|incorrect|also be)|错误"
    rf"|(?-i:\b(?P<letter>[A-J]))[ ){_CLOSE}]*(?:[,;/]|,? ?(?:or|and)))[ {_OPEN}]*\Z"
)
"""Matches words before a marker that suppose its content, or that offer an alternative to it."""
_PREVIOUS_BOX = re.compile(
    rf"{_OPEN}([^{_OPEN}{_CLOSE}]*){_CLOSE}(?:[\s,;/{_OPEN}]|\b(?:or|and)\b)*{_OPEN}\Z"
)
_NEGATIVE = re.compile(
    rf"(?i)\b(?:{GUESS}|if|let|(?:can)?not|wrong|incorrect|could|might|eliminat\w+)\b|n't"
)
_INSTEAD = re.compile(r"(?i)[ ,.;]*(?:but(?: rather)?|it is|it's) ")


@lru_cache(maxsize=1024)
def read_option_reference(reference: str) -> str | None:
    r"""Return the capital of a reference that is only an option, such as `B` or `\text{(B)}`."""
    text = find_reference(reference)
    match = _REFERENCE.fullmatch(_flatten(find_stated_value(text) or text).strip())
    return (match[1] or match[2]).upper() if match else None


def find_option(response: str) -> str | None:
    """Return the letter that a response chooses, or None if it chooses none or several."""
    marked = extract_marked_result(response)
    is_marked = marked != response
    text = _flatten(marked).strip()
    outside = _flatten_tags(response[: response.rfind(marked)]) if is_marked else ""
    for start, end in _find_marks(text, is_marked):
        before = (outside + text[:start])[-LEAD_CHARS:]
        content = text[end : end + CHOICE_CHARS]
        if _NO_OPTION.match(content):
            return None
        if label := _LABEL.match(content) or _find_inner_label(content):
            return _read_choice(before, label)
    return _read_last_line(text) or _read_last_sentence(text) or _read_first_line(text)


def _flatten(text: str) -> str:
    """Return the text with one kind of box, and without fonts, quotes and math delimiters."""
    text = normalize_text(text.replace(_OPEN, " ").replace(_CLOSE, " "))
    parts = []
    position = 0
    for box in find_boxes(text):
        parts += [text[position : box.start], _OPEN, box.content, _CLOSE]
        position = box.end
    text = _STYLE.sub(" ", ("".join(parts) + text[position:]).replace("-$", "-"))
    return re.sub(r"[^\S\n]+", " ", _QUOTED.sub(r"\1", text))


def _flatten_tags(before: str) -> str:
    """Flatten the text that leads to an element, with earlier elements as boxes."""
    boxed = _TAG.sub(lambda tag: "}" if tag[0] in ("</answer>", BOX_END) else "\\boxed{", before)
    return _flatten(boxed[-LEAD_CHARS:]) + f" {_OPEN}"


def _find_marks(text: str, is_marked: bool) -> Iterator[tuple[int, int]]:
    """Yield the span of each marker that can introduce the choice, in order of precedence."""
    statements = list(_STATEMENT.finditer(text))
    box = text.rfind(_OPEN)
    finals = [each for each in statements if each["final"] and each.start() > box >= 0]
    yield from (each.span() for each in reversed(finals[-MAX_STATEMENTS:]))
    if box >= 0:
        yield box + 1, box + 1
    yield from (each.span() for each in reversed(statements[-MAX_STATEMENTS:]))
    if is_marked or (box < 0 and "\n" not in text and _LABEL.match(text)):
        yield 0, 0


def _find_inner_label(content: str) -> re.Match[str] | None:
    """Return the label that the first sentence leads to, if no other letter precedes it."""
    start = len(content) - len(content.lstrip(" :\n"))
    end = start + len(_SENTENCE_END.split(content[start:], maxsplit=1)[0])
    if equation := _EQUATION.match(content, start, end):
        return _LABEL.match(content, equation.end())
    for lead in _LEAD_IN.finditer(content, 0, end):
        label = _LABEL.match(content, lead.end())
        if label and not label["small"]:
            words = content[: lead.end()]
            return None if "\\" in words or _ANY_LETTER.search(words) else label
    return None


def _read_last_line(text: str) -> str | None:
    """Read a last line that has only a letter, unless it ends a list."""
    earlier, _, line = text[-CHOICE_CHARS:].rpartition("\n")
    label = _LABEL.fullmatch(line)
    previous = earlier.rstrip().rpartition("\n")[2]
    if label is None or label["small"] or _LABEL.match(previous):
        return None
    return None if _is_doubted(previous, label) else _get_letter(label)


def _read_first_line(text: str) -> str | None:
    """Read an answer that begins with its choice, unless the lines below name another letter."""
    label = _LABEL.match(text)
    if label is None or label["small"] or _OPEN in text or not _stands(label):
        return None
    letter = _get_letter(label)
    below = text.partition("\n")[2]
    names_another = set(_ANY_LETTER.findall(below)) - {letter}
    return None if names_another or _RETRACTION.search(below) else letter


def _read_last_sentence(text: str) -> str | None:
    """Read an ending without a marker, such as "So the graph is (B)."."""
    sentence = _SENTENCE_END.split(text[-CHOICE_CHARS:])[-1]
    label = _find_inner_label(sentence)
    if label is None or not _VERDICT.fullmatch(sentence, label.end()) or _NEGATIVE.search(sentence):
        return None
    return _get_letter(label)


def _read_choice(before: str, label: re.Match[str]) -> str | None:
    """Return the letter of a label that stands, or the B of "not A but B"."""
    content = label.string
    if denies(content[: label.start()]):
        instead = _INSTEAD.match(content, label.end())
        other = _LABEL.match(content, instead.end()) if instead else None
        return _get_letter(other) if other and _stands(other) else None
    return _get_letter(label) if _stands(label) and not _is_doubted(before, label) else None


def _get_letter(label: re.Match[str]) -> str:
    return label[label.lastindex or 0].upper()


def _is_doubted(before: str, label: re.Match[str]) -> bool:
    """Return whether the text before a marker, or between it and the label, questions the label."""
    lead = label.string[: label.start()]
    if denies_answer(before.rstrip(f" {_OPEN}")):
        return True
    doubt = _DOUBT_BEFORE.search(before) or _DOUBT_BEFORE.search(lead)
    if doubt and doubt["letter"] != _get_letter(label):
        return True
    box = _PREVIOUS_BOX.search(before)
    previous = box and _LABEL.match(box[1])
    return bool(previous and _get_letter(previous) != _get_letter(label))


def _stands(label: re.Match[str]) -> bool:
    """Return whether the text after a label neither extends, doubts nor retracts it."""
    letter = _get_letter(label)
    rest = label.string[label.end() :]
    if _NUMERALS.match(label.string, label.start(label.lastindex or 0)):
        return False
    if not label["dotted"] and (_FORMULA.match(rest) or _CONDITION.match(rest)):
        return False
    text, *later = _SENTENCE_END.split(rest, maxsplit=2)
    if _DOUBT.search(rest[: len(text) + 1]) or _RETRACTION.search("\n".join([text, *later[:1]])):
        return False
    if calls_wrong(text) or takes_back(letter, rest, len(text)):
        return False
    if label[0].endswith(":") and re.search(r"[,;] [A-J]: ", text):
        return False
    return not _starts_list(label) and not _offers_another(letter, rest, len(text))


def _starts_list(label: re.Match[str]) -> bool:
    """Return whether another letter follows a label, other than to be ruled out."""
    # After `B.`, letters without a full stop are the option's text, as in "D. A and B".
    listed = (_NEXT_LABEL if label["dotted"] else _LIST).match(label.string, label.end())
    if listed is None or listed["letter"] == _get_letter(label):
        return False
    line = label.string[listed.end() :].partition("\n")[0]
    if re.search(r"[.\n]", listed[0]):
        return not re.search(r"\w", re.sub(r"\b(?:[A-J]|and|or)\b", "", line))
    return not _NEGATIVE.search(_SENTENCE_END.split(line)[0])


def _explains(text: str) -> bool:
    """Return whether the text after another option's letter says why it is not the answer."""
    sentence = _SENTENCE_END.split(text.lstrip(".): "), maxsplit=1)[0]
    return bool(_NEGATIVE.search(sentence) or re.search(r"\b(?:is|are)\b(?! also)", sentence))


def _offers_another(letter: str, rest: str, end: int) -> bool:
    """Return whether the option's text, which is `rest[:end]`, leads on to another option."""
    reason = _REASON.search(rest, 0, end)
    # The text ends at the full stop of the next label.
    text = rest[: reason.start() if reason else end + 2]
    text = re.split(r"\ba\)", text)[0]  # The option has parts of its own.
    others = {each[each.lastindex or 0].upper() for each in _OTHER_OPTION.finditer(text)}
    following = chr(ord(letter) + 1)
    inline = re.search(rf"(\w+) {following}(?:[.)] |\.\d)", text)
    if others - {letter} or (inline and not re.fullmatch(_NAME, inline[1])):
        return True
    if not rest[:end].strip(" ."):  # Options with texts below a lone letter are an explanation.
        return False
    below = re.match(r"\.?\s*\n\s*\(?([A-J])[.)]", rest[end:])
    return bool(below and below[1] != letter and not _explains(rest[end + below.end() :]))
