"""`math` accepts an option's letter with its text, and never two letters for one response."""

import pytest

from cluster.config import MathRule, RuleConfig
from cluster.data.response import Response
from cluster.rewards.rules import make_rule

pytest.importorskip("math_verify")

PLACES = [
    "\\boxed{@}", "So it is $\\boxed{\\text{@}}$.", "<answer>@</answer>", "<answer>\n@", "#### @",
    "It is <|begin_of_box|>@<|end_of_box|>.", "The correct option is @", "Correct choice: @",
    "(A) is too small.\nTherefore, the best choice is:\n\n**@**", "@", "Answer: @",
    "<think>It is D.</think>\n\n@",
    "<answer>The right option is @</answer>", "We get $\\boxed{36}$. So the answer is @",
]  # fmt: skip
CHOICES = [
    "B", "(B)", "B)", "B.", "B. The kidney", "B: the kidney", "B) The kidney", "Option B",
    "(B) Anglo-Saxon kings", "B (the kidney)", "B - the kidney", "\\textbf{(B)}\\ 36",
    "\\textbf{(B) }\\frac{1}{2}", "(B) -5", "B. A fall in prices", "B. 250 J",
    "B. I and II only", "B. Not enough data", "B. Heat or light", "B - kidney", "B - Yes",
    "B - DNA", "B. Vitamin C", "B. Point D", "B. I only", "B. World War I", "B. Both A and C",
    "B. D", "B - red", "B - non-polar", "B. If prices rise", "B. > 5", "B. (a) 2, (b) 3",
    "B, not D", "B because D is too small", "(B) -$1,000", "b", "'B'",
]  # fmt: skip
NO_CHOICES = [
    "(B) or (D)", "B or D", "B, D", "B/D", "(B) and (D)", "(B), D", "B. D.",
    "B. kidney, C. liver", "B. kidney\nC. liver", "B. 36 C. 40", "B. kidney (c) liver",
    "B. kidney or D", "B. kidney, maybe liver", "B. kidney, but A is fine too", "B. kidney?",
    "B. Wait, it is the liver", "B. kidney is wrong", "B(2, 3)",
    "B (2, 3)", "B + 1", "B - 1", "B:C", "B.5", "(B) + 1", "(B)^2", "(B)(x + 1)", "(B) \\times 2",
    "B - sin x", "(B) \\le 5", "b. kidney", "B. kidney, c. liver", "B. 36 C.40",
    "B. kidney, but it could be the liver", "B. kidney or A liver", "not (B)",
    "(B) is wrong", "(B) or the liver", "(B) if it is a kidney", "B cells", "A, B, C or D",
    "A. B. C. D.", "(A) (B) (C)", "B and D are correct", "anything but B", "Vitamin B",
    "B: 12, C: 13", "B. kidney / C. liver", "B, though it might be D", "either B or D",
]  # fmt: skip

RETRACTIONS = [
    " is wrong.", " is not correct.", " isn't the answer.", " cannot be right.",
    " would be incorrect here.", " is wrong because it pumps.", ", which is wrong.",
    ", but that is not right.", ". No, D.", ". No, it's (D).", ". No wait, D. The liver.",
    ", no, D.", "... sorry, I mean D", ". Actually D.", ". Correction: option D",
    ". It pumps blood. It has two flaps. On second thought, D is correct.", ". Or rather, D.",
    ". Hmm, make that D.", ". I change my answer to D.", ". But D is the right answer.", ". No.",
    ". No, that's not right.", ". This is incorrect, since it pumps.", ". Wrong!",
    ". It pumps. Scratch that.", ". It pumps. I take that back.", ". It pumps. But C is wrong.",
    ". No, not C.", ". C is wrong.", ".\n\nNo, D.",
]  # fmt: skip
EXPLANATIONS = [
    ". D is wrong.", ", and D is wrong.", " because the liver is wrong.", ", the rest is wrong.",
    ". Could it be D? No, D is too small.", ". Is it the liver? No.", ". No other option pumps.",
    ". Actually, A, B and D are too small.", ". Wait, let me check. Yes, C.", ". Actually, C.",
    ". A is correct about the size, but not about the place.", ". No, I am sure.",
    ". Some say D. That is wrong.", ". It is wrong to call it a muscle.", ". No doubt.",
]  # fmt: skip


def grade(text, reference):
    return make_rule(RuleConfig(math=MathRule()))(Response([], text, {"answer": reference}))


@pytest.mark.parametrize("place", PLACES)
def test_an_option_may_have_its_text(place):
    texts = [place.replace("@", choice) for choice in CHOICES]
    assert [text for text in texts if not grade(text, "B")] == []
    assert [text for text in texts if grade(text, "D")] == []


@pytest.mark.parametrize("place", PLACES)
def test_hedges_lists_denials_and_formulas_choose_no_option(place):
    texts = [place.replace("@", choice) for choice in NO_CHOICES]
    assert [(text, letter) for text in texts for letter in "ABCD" if grade(text, letter)] == []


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
        ("The correct option is B. The correct option is C.", "C"),
        ("The correct option is B or C. \\boxed{\\text{C. liver}}", "C"),
        ("It is not \\boxed{\\text{C. liver}}.", ""),
        ("It is (B) or \\boxed{\\text{C. liver}}.", ""),
        ("It is (B), \\boxed{\\text{C. liver}}.", ""),
        ("\\boxed{\\text{B. kidney}} \\boxed{\\text{C. liver}}", ""),
        ("\\boxed{\\text{C. liver}}. The answer is (B).", "C"),
        ("\\boxed{C. 36}. On reflection it is \\boxed{40}.", ""),
        ("<answer>B. kidney</answer><answer>C. liver</answer>", ""),
        ("#### B. Kidney\nIt filters.\n#### C. Liver", "C"),
        ("<think>The correct option is C.</think>Who knows.", ""),
        ("\\boxed{B}. The correct option is C.", "B"),
        ("<answer>B. Vitamin C</answer>", "B"),
        ("#### B\nThe correct option is C.", "B"),
        ("I guess the answer is (B). The correct option is C.", "C"),
        ("\\boxed{A}, no wait, \\boxed{B}", "B"),
        ("\\boxed{A}\nAnswer: B", "B"),
        ("Answer: A. Wait, it is B.", "B"),
        ("The answer is not A but B.", "B"),
        ("The answer is not \\boxed{B}.", ""),
        ("The answer cannot be B.", ""),
        ("The answer is B. It could also be C.", ""),
        ("Answer: A\nB\nC\nD", ""),
        ("The incorrect statement is \\boxed{\\text{B. Cats bark}}.", "B"),
        ("\\boxed{\\text{B. kidney}}. A, C and D fail. Any questions?", "B"),
        ("Answer: B\n\nA. This is too small.\nC. This is too large.", "B"),
        ("<answer>The kidney (B)</answer>", "B"),
        ("It opens upwards. So the graph is $B$.", "B"),
        ("Answer: B\n\nA. The liver: makes bile.\nB. The kidney: filters blood.", "B"),
        ("This matches option (B), $\\boxed{B}$", "B"),
        ("Answer: B\n\nThe tempting answer is C, but it ignores friction.", "B"),
        ("\\boxed{B}\n\nIncorrect answer: C", "B"),
        ("The answer is A in this case.", "A"),
        ("It opens upwards.\n\n$$B$$", "B"),
        ("It opens upwards.\nThus $B$ is correct.", "B"),
        ("It opens upwards.\nThus B is not correct.", ""),
        ("A\nB\nC\nD", ""),
        ("\\boxed{A \\cup B = B}", "B"),
        ("\\boxed{f(x) = C}", "C"),
        ("\\boxed{f(x) = C + 1}", ""),
        ("A. The liver makes bile.\nB. The kidney filters", ""),
    ],
)
def test_a_response_is_right_for_at_most_one_letter(text, letters):
    assert "".join(letter for letter in "ABCD" if grade(text, letter)) == letters


@pytest.mark.parametrize(
    "reference",
    ["(B)", "B.", "(b)", r"\text{B}", r"\textbf{(B)},", r"(\text{B})", "$B$", r"So \boxed{B}.",
     "#### B", "Option B", "The answer is (B)."],
)  # fmt: skip
def test_a_reference_may_format_its_letter(reference):
    texts = ["B. The kidney", r"\boxed{B}", "<answer>A. Point B</answer>"]
    assert [grade(text, reference) for text in texts] == [1, 1, 0]


@pytest.mark.parametrize(
    ("text", "reward"),
    [
        ("B. The kidney\n\nIt filters the blood.", 1),
        ("**(B)**\nA kidney filters the blood.", 1),
        ("B. The kidney\nIt filters the blood.\nC. The liver\nIt does too.", 0),
        ("B. The kidney\n\nOn reflection, C fits better.", 0),
        ("B. The kidney\n\nThat is wrong.", 0),
    ],
)
def test_an_explanation_may_follow_the_choice(text, reward):
    assert grade(text, "B") == reward


@pytest.mark.parametrize(
    "text",
    [
        "The answer is B because A gives 5, which is incorrect.",
        "The answer is B. Option A says 5, which is incorrect.",
        "Answer: B. False. That is incorrect because water boils at 100.",
        "Answer: B. No, that is not correct.",
        "Answer: B\n- A: no\n- C: no\n- D: no",
    ],
)
def test_a_verdict_on_something_else_takes_nothing_back(text):
    assert grade(text, "B") == 1


@pytest.mark.parametrize(
    ("text", "reward"),
    [
        ("Answer: B. Stealing is morally wrong.", 1),
        ("B. The sentence is grammatically incorrect.", 1),
        ("B. Lying is morally wrong", 1),
        ("(B) Lying is usually not right.", 1),
        ("Answer: B. The left kidney is clearly wrong.", 0),
        ("B. The left kidney is definitely not the answer.", 0),
        ("B. The left kidney, which is factually wrong.", 0),
        ("B. The kidney. But B is anatomically incorrect.", 0),
    ],
)
def test_a_verdict_that_says_how_or_when_a_thing_is_wrong_is_the_options_text(text, reward):
    assert grade(text, "B") == reward


@pytest.mark.parametrize("place", ["@", "Answer: @", "<answer>@</answer>", "\\boxed{\\text{@}}"])
@pytest.mark.parametrize("label", ["C.", "(C)"])
def test_an_option_that_is_taken_back_is_not_chosen(place, label):
    def is_chosen(ending):
        return grade(place.replace("@", f"{label} Left heart valve{ending}"), "C")

    assert [ending for ending in RETRACTIONS if is_chosen(ending)] == []
    assert [ending for ending in EXPLANATIONS if not is_chosen(ending)] == []


@pytest.mark.parametrize(
    ("text", "reward"),
    [
        ("\\boxed{C}. No, D.", 0),
        ("\\boxed{C} Scratch that.", 0),
        ("C, I mean D", 0),
        ("D. The liver. No, D.\nAnswer: C", 1),
        ("C. No.", 1),
        ("C. Wrong, Not wrong", 1),
        ("C. The second statement is incorrect.", 1),
        ("C. The sign is right and the size is wrong.", 1),
        ("Answer: C. C is incorrect, as the question asks. A is correct.", 1),
    ],
)
def test_a_retraction_follows_the_choice_and_is_not_its_text(text, reward):
    assert grade(text, "C") == reward


@pytest.mark.parametrize(("reference", "letter"), [("K", "K"), ("b", "B"), ("AB", "AB")])
def test_only_a_capital_up_to_j_is_an_option(reference, letter):
    assert grade(f"\\boxed{{\\text{{{letter}. The kidney}}}}", reference) == 0


@pytest.mark.parametrize(
    "numerals",
    [
        "I, III",
        "I, III and IV",
        "(I), (II)",
        "(I) (IV)",
        "I - III",
        "I, VIII",
        "(I), (IX)",
        "I. II. III.",
    ],
)
def test_a_list_of_roman_numerals_is_not_option_i(numerals):
    assert grade(f"\\boxed{{\\text{{{numerals}}}}}", "I") == 0


@pytest.mark.parametrize(("choice", "letter"), [("I. II only", "I"), ("B - III only", "B")])
def test_an_options_text_may_be_a_roman_numeral(choice, letter):
    assert grade(f"\\boxed{{\\text{{{choice}}}}}", letter) == 1


@pytest.mark.parametrize("place", PLACES)
def test_a_letter_minus_a_product_is_not_an_option(place):
    formulas = [
        "E - mgh",
        "E - Mgh",
        "(E) - mgh",
        "E - nRT",
        "E - abc",
        "E - GMm/r",
        "E - mgh \\sin x",
    ]
    texts = [place.replace("@", formula) for formula in formulas]
    assert [text for text in texts if grade(text, "E")] == []


def test_an_option_that_repeats_up_to_the_token_limit_is_graded():
    assert grade("The correct option is C.\n" * 1000, "C") == 1
