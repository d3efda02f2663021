r"""Normalization of mathematical notation: the second stage of the `math` rule.

A reference, a box and a stated answer all pass through `normalize`. Its output is LaTeX with one
spelling for each symbol, in which every word has its own `\text{}`.
"""

from __future__ import annotations

import re
import unicodedata
from decimal import Decimal

from cluster.rewards.math.quantities import read_quantity

CJK = "\u3001-\u30ff\u3400-\u9fff\uac00-\ud7af"
_CJK_RUN = re.compile(f"[{CJK}]+")
_CJK_ANSWER = re.compile("答案|答え|答(?=:)|정답")
_TO_ASCII: dict[int, int | str] = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)}
_TO_ASCII |= {0x2212: "-", 0xFF0C: ", ", 0xFF1A: ": "}
_E_NOTATION = re.compile(
    r"(?<![\w.^])(?P<number>(?:\d+(?:\.\d*)?|\.\d+)[eE][+-]?\d{1,3})(?P<unit>[^\W\d_]*)(?!\w|\.\d)"
)
_NOT_A_QUANTITY = re.compile(r"[\dA-F]+|[\da-f]+|\d+e[+-][1-9]\d*[fhlot]")
"""Matches hexadecimal digits, and a sum such as `14e+21f` whose last variable is also a unit."""
_POWER_OF_TEN = re.compile(
    r"(?<![\w.,^/÷])(?<![/^÷] )(?<!div )(\d+(?:\.\d+)?) ?(?:\\times|\\cdot|[\xd7x*]) ?10\^"
    r"(?:\{([+-]?\d{1,3})\}|\(([+-]?\d{1,3})\)|([+-]?\d{1,3}))(?![\d^]|\.\d)"
)
_SUPERSCRIPTS = "\u207a\u207b\u2070\xb9\xb2\xb3\u2074-\u2079\u207f"
_SCRIPT = re.compile(f"([{_SUPERSCRIPTS}]+)|[\u2080-\u2089]+")
_ROOT = re.compile(
    r"(?:\u221a|(?<![\\A-Za-z])sqrt) ?(?:\(((?:[^()]|\([^()]*\))*)\)|(\d+(?:\.\d+)?))?"
)
_TOKEN = re.compile(
    r"\\(?:begin|end|operatorname) ?\{\w+\}|\\(?:left|right)\.|\\\\(?![a-z]{3})|\\+[A-Za-z]+"
    r"|\\.|\*\*|[<>]=|[A-Za-z\xc0-\xd6\xd8-\xf6\xf8-\u024f]+(?:'[a-z]+)?"
    r"|[\u0400-\u1fff\u3040-\ud7af]+|.",
    re.DOTALL,
)
_SPELLINGS = {
    "": r"$ \$ \( \) \[ \] \! \left \right \left. \right. \big \Big \bigl \bigr \Bigl \Bigr \bigg"
    r" \displaystyle \textstyle \textdollar \rm \bf \large \Large \huge \therefore \pounds",
    " ": r"\, \; \: \quad \qquad ~",
    "^": "**",
    "-": "\u2010 \u2011 \u2013",
    "|": r"\mid \vert \lvert \rvert",
    "<": r"\lt",
    ">": r"\gt",
    r"\%": "% percent",
    r"\{": r"\lbrace",
    r"\}": r"\rbrace",
    r"\le ": r"\leq \leqslant <= ≤ ⩽",
    r"\ge ": r"\geq \geqslant >= ≥ ⩾",
    r"\ne ": r"\neq ≠",
    r"\frac ": r"\dfrac \tfrac \cfrac",
    r"\cdot ": "\\times \xd7 · ⋅",
    r"\div ": "÷",
    r"\pm ": "±",
    r"\approx ": "≈",
    r"\infty ": "∞ infinity inf",
    r"\cup ": "\u222a",
    r"\cap ": "∩",
    r"\in ": "∈",
    r"\angle ": "∠",
    r"\lambda ": "λ",
    r"\mu ": "\xb5",
    r"\emptyset ": r"\varnothing ∅",
    r"\ldots ": r"\dots \cdots … ⋯",
    r"^\circ ": r"° \degree",
    r"^\circ C": "℃",
    r"\text{Å}": r"\AA",
    r"\circ ": r"\textcirc",
    " or ": r"or OR \lor 或",
    " and ": "and",
}
_FUNCTIONS = "pi sin cos tan cot sinh cosh tanh arcsin arccos arctan log ln exp"
_CANONICAL = {old: new for new, olds in _SPELLINGS.items() for old in olds.split()}
_CANONICAL |= {name: f"\\{name} " for name in _FUNCTIONS.split()} | {"\\ ": " "}
_TEXT_COMMANDS = ("\\text", "\\mathrm", "\\mbox")
_STYLES = {"\\mathbf", "\\mathit", "\\boldsymbol", "\\boxed", "\\fbox", "\\underline"}
_SHORT_WORDS = {"is", "of", "if", "no", "to", "all", "any", "odd"}
_JOINED_UNITS = {"min", "sec", "day", "deg", "rad", "mol", "cal", "gal", "ton", "bar", "keV", "MeV"}
_LOST_BACKSLASHES = {"\text": r"\text", "\times": r"\times", "\frac": r"\frac", "\right": r"\right"}
"""Commands whose first letter a dataset's JSON or Python string turned into a control character."""
_LONE_LETTER = re.compile(
    r"\\(?:text|begin|end|mathbb ?)\{[^{}]*\}|\\[A-Za-z]+|([A-Za-z])(?![_('])"
)
_GREEK_CAPITAL = re.compile(r"\\(?:Delta|Theta|Lambda|Xi|Sigma|Phi|Psi) ?(?![ _('^])")
_LABEL = re.compile(r"(?i)\\text\{answer\} ?(?:\\text\{is\} ?:?|:)(?! ?\\text\{not\})")
_THOUSANDS = re.compile(
    r"(?:\A|(?<==)|(?<=approx)|(?<=\}\{)|(?<=frac \{)|(?<=\D\. ))"
    r" ?-?[1-9]\d{0,2}(?:[ ,]\d{3})+(?![\d,/])"
)
_ONES = (
    "zero one two three four five six seven eight nine ten eleven twelve thirteen fourteen "
    "fifteen sixteen seventeen eighteen nineteen"
)
_TENS = "twenty thirty forty fifty sixty seventy eighty ninety"
_NUMBER_WORDS = {word: str(n) for n, word in enumerate(_ONES.split())} | {
    ten + one: str(10 * tens + ones)
    for tens, ten in enumerate(_TENS.split(), start=2)
    for ones, one in enumerate(["", *_ONES.split()[1:10]])
}


def normalize_text(text: str) -> str:
    """Repair escapes, separate numbers from CJK text and write scientific notation as decimals.

    This applies to a whole response, so that a search finds each number in one piece.
    """
    for damaged, command in _LOST_BACKSLASHES.items():
        text = text.replace(damaged, command)
    if not text.isascii():
        text = _CJK_ANSWER.sub(" answer", text.translate(_TO_ASCII))
        text = _CJK_RUN.sub(r" \g<0> ", re.sub(r"(?<=[\d)])=", " = ", text))
        text = re.sub(rf"(?<=(?<![\d.,])10)([{_SUPERSCRIPTS}]+)", _write_script, text)
    text = _POWER_OF_TEN.sub(lambda m: _format_decimal(f"{m[1]}e{m[2] or m[3] or m[4]}"), text)
    return _E_NOTATION.sub(_expand_e_notation, text).strip()


def normalize(formula: str) -> str:
    """Rewrite a result in LaTeX, Unicode or Python notation as uniform LaTeX, without a label."""
    text = _SCRIPT.sub(_write_script, formula.replace("{,}", ",").replace("...", "…"))
    text = _ROOT.sub(lambda m: f"\\sqrt{{{m[1] or m[2]}}}" if m.lastindex else "\\sqrt ", text)
    text = re.sub(r"(?<![\\A-Za-z])sec\(", r"\\sec(", text)  # Elsewhere, it is a unit.
    text = re.sub(r"\\(?:text)?color\{\w+\}", r"\\mathbf", text)
    if "{aligned}" in text:  # Each line is an item of a list.
        text = re.sub(r"\\(?:begin|end)\{aligned\}|&", "", re.sub(r",? ?\\\\", ", ", text))
    if text.startswith("**") and text.endswith("**"):
        text = text.strip("*")
    text = " ".join(_rewrite_tokens(re.sub(r"\\!\s+|(?<=\d)\.(?=/)", "", text)).split())
    text = _LABEL.split(text)[-1].rstrip(" .,;\u3002\\").removeprefix("=")
    for degrees in (r"^{\circ }", r"^{\text{o}}"):
        text = text.replace(degrees, r"^\circ ")
    text = _THOUSANDS.sub(lambda m: m[0].replace(",", "").replace(" ", ""), text)
    text = _NUMBER_WORDS.get(re.sub(r"\\text\{|\}(?: ?-? ?(?=\\)|\Z)", "", text).lower(), text)
    text = _keep_case(text)
    # A sign such as `=` can be the whole result.
    return text.strip() or formula.replace("\\boxed", "").strip("$ \n")


def to_plain_text(normalized: str) -> str:
    """Return a form for comparison as text, without case, spacing and optional braces."""
    text = re.sub(r"\\text\{([^{}]*)\}", r"\1", normalized).strip('". ')
    text = re.sub(r"(?<!\d) | (?!\d)", "", text)
    # Before a digit, the braces are not optional: `2^{1}0` is not `2^10`.
    return re.sub(r"\{(\w|\\[a-z]+)\}(?!\d)|\A\((\w)\)\Z", r"\1\2", text).casefold()


def _keep_case(formula: str) -> str:
    """Give a subscript to Greek capitals, and to `R` beside `r`: the comparison ignores case."""
    formula = _GREEK_CAPITAL.sub(r"\g<0>_{99}", formula)
    letters = {match[1] for match in _LONE_LETTER.finditer(formula) if match[1]}
    capitals = {each for each in letters if each.isupper() and each.lower() in letters}
    return _LONE_LETTER.sub(lambda m: m[0] + "_{99}" * (m[1] in capitals), formula)


def _rewrite_tokens(text: str) -> str:
    """Give each token its canonical spelling, unwrap font commands and balance the braces."""
    output: list[str] = []
    groups = [("", False)]  # the closing text of each open group, and whether it holds words
    font = ""
    for match in _TOKEN.finditer(text):
        token = match[0]
        in_text = groups[-1][1]
        if token.startswith("\\\\") and token[-1].isalpha() and "\\begin" not in text:
            token = "\\" + token.lstrip("\\")  # escaped twice in the dataset
        if token in _CANONICAL:
            output.append(_CANONICAL[token])
        elif token.startswith(_TEXT_COMMANDS) or token in _STYLES:
            font = token
            continue
        elif token == "{":
            is_kept = not font or output[-1:] in (["^"], ["_"])
            output.append("{" * is_kept)
            groups.append(("}" * is_kept, in_text or font.startswith(_TEXT_COMMANDS)))
        elif token == "}":
            output.append(groups.pop()[0] if len(groups) > 1 else "")
        elif token.startswith("\\"):
            output.append(token + " " * token[-1].isalpha())
        elif len(token) == 1 and not token.isascii() and (symbol := _write_symbol(token)):
            output.append(symbol)
        elif token[0].isalpha() and _is_word(match, in_text):
            output.append(f"\\text{{{token}}}")
        else:
            output.append(token)
        font = font if token.isspace() else ""
    return "".join(output + [closing for closing, _ in groups])


def _is_word(letters: re.Match[str], in_text: bool) -> bool:
    """Tell a word from a product of variables, such as `abc`, and from an upright constant."""
    word = letters[0]
    if in_text or not word.isascii():
        return word not in ("e", "i")
    before = letters.string[max(letters.start() - 2, 0) : letters.start()].strip()
    after = letters.string[letters.end() : letters.end() + 2].strip()
    if len(word) < 4 and (before.endswith(("+", "=")) or after.startswith(("+", "^", "_"))):
        return False
    if len(word) == 3 and letters.string[letters.start() - 1 : letters.start()].isdigit():
        return word in _JOINED_UNITS
    return word.lower() in _SHORT_WORDS or (len(word) > 2 and bool({*word[1:]} & {*"aeiou"}))


def _write_symbol(char: str) -> str | None:
    """Return the LaTeX for a Greek letter or a fraction, and a space for a currency."""
    name = unicodedata.name(char, "")
    if name.startswith("GREEK"):
        letter = name.split()[-1]
        return f"\\{letter.lower() if char.islower() else letter.title()} "
    if name.startswith("VULGAR FRACTION"):
        return "\\frac{{{}}}{{{}}}".format(*unicodedata.normalize("NFKC", char).split("\u2044"))
    return " " if unicodedata.category(char) == "Sc" else None


def _write_script(match: re.Match[str]) -> str:
    digits = unicodedata.normalize("NFKC", match[0]).translate(_TO_ASCII)
    return f"{'^' if match[1] else '_'}{{{digits}}}"


def _expand_e_notation(match: re.Match[str]) -> str:
    """Write `5e-3m` as `0.005m`, but keep a formula such as `3e-2x` and hexadecimal digits."""
    unit = match["unit"]
    if unit and (_NOT_A_QUANTITY.fullmatch(match[0]) or not read_quantity(f"1{unit}")):
        return match[0]
    return _format_decimal(match["number"]) + unit


def _format_decimal(number: str) -> str:
    return format(Decimal(number), "f")
