"""`math` accepts an option's letter with its text, and never two letters for one response."""

import pytest

from cluster.config import MathRule, RuleConfig
from cluster.data.response import Response
from cluster.rewards.rules import make_rule

pytest.importorskip("math_verify")

PLACES = [
    "\\boxed{@}", "So it is $\\boxed{\\text{@}}$.", "<answer>@</answer>", "<answer>\n@", "#### @",
    "It is <|begin_of_box|>@<|end_of_box|>.", "The correct option is @", "Correct choice: @",
    "(A) is too small.\nTherefore, the best choice is:\n\n**@**",
    "<answer>The right option is @</answer>", "We get $\\boxed{36}$. So the answer is @",
]  # fmt: skip
CHOICES = [
    "B", "(B)", "B)", "B.", "B. The kidney", "B: the kidney", "B) The kidney", "Option B",
    "(B) Anglo-Saxon kings", "B (the kidney)", "B - the kidney", "\\textbf{(B)}\\ 36",
    "\\textbf{(B) }\\frac{1}{2}", "(B) -5", "B. A fall in prices", "B. 250 J",
    "B. I and II only", "B. Not enough data", "B. Heat or light", "B - kidney", "B - Yes",
    "B - DNA",
]  # fmt: skip
NO_CHOICES = [
    "(B) or (D)", "B or D", "B, D", "B/D", "(B) and (D)", "(B), D", "B. D.",
    "B. kidney, C. liver", "B. kidney\nC. liver", "B. 36 C. 40", "B. kidney (c) liver",
    "B. kidney or D", "B. kidney, maybe liver", "B. kidney, but A is fine too", "B. kidney?",
    "B. Wait, it is the liver", "B. kidney is wrong", "B(2, 3)",
    "B (2, 3)", "B + 1", "B - 1", "B:C", "B.5", "(B) + 1", "(B)^2", "(B)(x + 1)", "(B) \\times 2",
    "B - sin x", "(B) \\le 5", "b. kidney", "B. kidney, c. liver", "B. 36 C.40",
    "B. kidney, but it could be the liver", "B. kidney or A liver",
]  # fmt: skip
LONE_LETTERS = ["not (B)", "(B) is wrong", "(B) or the liver", "(B) if it is a kidney", "B cells"]
"""In an element, the only value among words is the result, so these choose B there."""


def grade(text, reference):
    return make_rule(RuleConfig(math=MathRule()))(Response([], text, {"answer": reference}))


@pytest.mark.parametrize("place", PLACES)
def test_an_option_may_have_its_text(place):
    texts = [place.replace("@", choice) for choice in CHOICES]
    assert [text for text in texts if not grade(text, "B")] == []
    assert [text for text in texts if grade(text, "D")] == []


@pytest.mark.parametrize("place", PLACES)
def test_hedges_lists_denials_and_formulas_choose_no_option(place):
    is_element = "<" in place or "#" in place
    choices = NO_CHOICES if is_element else NO_CHOICES + LONE_LETTERS
    texts = [place.replace("@", choice) for choice in choices]
    assert [text for text in texts if grade(text, "B")] == []


@pytest.mark.parametrize(
    ("text", "letters"),
    [
        ("The answer is (D) Anglo-Saxon kings", "D"),
        ("The correct option is C. I hope this helps!", "C"),
        ("Since A and B fail, the correct option is C, the liver.", "C"),
        ("The correct option is (C) $\\boxed{36}$.", "C"),
        ("As it is not even, the angle at A is $\\boxed{\\textbf{(C)}\\ 36}$.", "C"),
        ("The correct option is C.\nA and B are too small.\n\\boxed{\\text{C. 36}}", "C"),
        ("\\boxed{\\text{A. Vitamin B}}", "A"),
        ("\\boxed{A!}", ""),
        ("所以正确答案是C。", "C"),
        ("答案是C或D", ""),
        ("错误答案是C", ""),
        ("The correct option is A car.", ""),
        ("The incorrect option is C.", ""),
        ("I do not think that the correct option is C.", ""),
        ("If the correct option is C, the sum is odd.", ""),
        ("Perhaps, the correct option is C.", ""),
        ("The correct option is C. Or D.", ""),
        ("The correct option is C. That is wrong.", ""),
        ("The correct option is C. The correct option is none of these.", ""),
        ("The correct option is B. The correct option is C.", ""),
        ("The correct option is B or C. \\boxed{\\text{C. liver}}", ""),
        ("It is not \\boxed{\\text{C. liver}}.", ""),
        ("It is (B) or \\boxed{\\text{C. liver}}.", ""),
        ("It is (B), \\boxed{\\text{C. liver}}.", ""),
        ("\\boxed{\\text{B. kidney}} \\boxed{\\text{C. liver}}", ""),
        ("\\boxed{\\text{C. liver}}. The answer is (B).", ""),
        ("\\boxed{C. 36}. On reflection it is \\boxed{40}.", ""),
        ("<answer>B. kidney</answer><answer>C. liver</answer>", ""),
        ("#### B. Kidney\nIt filters.\n#### C. Liver", ""),
        ("<think>The correct option is C.</think>Who knows.", ""),
        ("\\boxed{B}. The correct option is C.", "B"),
        ("<answer>B. Vitamin C</answer>", "C"),
        ("#### B\nThe correct option is C.", "B"),
        ("I guess the answer is (B). The correct option is C.", "B"),
    ],
)
def test_a_response_is_right_for_at_most_one_letter(text, letters):
    assert "".join(letter for letter in "ABCD" if grade(text, letter)) == letters


@pytest.mark.parametrize(("reference", "letter"), [("K", "K"), ("b", "B"), ("AB", "AB")])
def test_only_a_capital_up_to_j_is_an_option(reference, letter):
    assert grade(f"\\boxed{{\\text{{{letter}. The kidney}}}}", reference) == 0


@pytest.mark.parametrize(
    "numerals",
    ["I, III", "I, III and IV", "(I), (II)", "(I) (IV)", "I - III", "I, VIII", "(I), (IX)"],
)
def test_a_list_of_roman_numerals_is_not_option_i(numerals):
    assert grade(f"\\boxed{{\\text{{{numerals}}}}}", "I") == 0


@pytest.mark.parametrize(("choice", "letter"), [("I. II only", "I"), ("B - III only", "B")])
def test_an_options_text_may_be_a_roman_numeral(choice, letter):
    assert grade(f"\\boxed{{\\text{{{choice}}}}}", letter) == 1


@pytest.mark.parametrize("place", PLACES)
def test_a_letter_minus_a_product_is_not_an_option(place):
    formulas = ["E - mgh", "(E) - mgh", "E - nRT", "E - abc", "E - GMm/r", "E - mgh \\sin x"]
    texts = [place.replace("@", formula) for formula in formulas]
    assert [text for text in texts if grade(text, "E")] == []


def test_an_option_that_repeats_up_to_the_token_limit_is_graded():
    assert grade("The correct option is C.\n" * 1000, "C") == 1
