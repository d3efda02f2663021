"""`math` finds a whole result, normalizes it, and compares it by value or as text."""

import random

import pytest

from cluster.config import MathRule, RuleConfig
from cluster.data.response import Response
from cluster.rewards.rules import make_rule

math_verify = pytest.importorskip("math_verify")

NUMBERS = ["12", "48", "-36", "0.75", "1,200", "3/8", "2500"]
BEFORE = [*[""] * 12, "$", "€", "₹", "Rs. ", "Rs ", "US$", "approx. ", "about ", "≈ ", "x = "]
UNITS = [
    "", " mL", "mL", " L", " N", " oz", " kg", "kg", " m^2", " cm³", " m/s^2", " km/h", "°C", " °F",
    "°", " kWh", " V", "V", " Ω", " µm", " J/K", " mol/L", " N·m", " sq ft", " p.m.", " €", "%",
    "th", "/hr", " apples", " red apples each", " Äpfel", " años",
    " км", " руб.", " 个", "元", " 개",
    " किलो", " كم", " ✅", " 😊", " - done", " (rounded)",
    " mL (0.4 oz)", "!",
]  # fmt: skip
FORMS = [
    "Answer: @", "Answer: @.", "**Answer:** @", "**Answer: @**", "Final Answer: @", "Answer:\n@",
    "The answer is @.", "So the final answer is @. I hope it is correct.", "#### @", "It is @.",
    "Answer: She needs @ in all.", "Answer: @, since 7 and 5 were given.", "Answer: 7 + 5 = @",
    "Answer: Okay.\nThe total is @.", "The answer is simple. 7 + 5 = @.", "So \\boxed{@}",
    "Answer: We add 7 and 5. The final answer is @.", "Answer: Take 7 kg. Then 7 + 5 = @",
    "Answer:\nFirst take 7.\nSo we get @.", "The total is @.\nAnswer: done", "Antwort: @",
    "Die Antwort ist @.", "La respuesta es @.", "Réponse : @", "Ответ: @", "答案是 @", "정답은 @",
    "उत्तर: @", "<answer> @ </answer>",
]  # fmt: skip
OPENINGS = ["", "", "We have 7 and 5.\n", "Let $y = 9$. ", "Step 1: add them.\n\n"]
HEDGES = ["@ or #", "# or @", "@, maybe #", "@ oder #", "@ ou #", "@ o #", "@ или #"]
REPLACEMENTS = ["\nAnswer: #", "\nWait, the final answer is #.", "\n#### #", " <answer>#</answer>"]


def grade(text, reference):
    return make_rule(RuleConfig(math=MathRule()))(Response([], text, {"answer": reference}))


def library_accepts(text, reference):
    expected, actual = (math_verify.parse(t, parsing_timeout=None) for t in (reference, text))
    return math_verify.verify(expected, actual, timeout_seconds=None)


def generate(seed, n):
    """Yield a form with `@` in place of the result, the result, and its number."""
    rng = random.Random(seed)
    for _ in range(n):
        form = rng.choice(OPENINGS) + rng.choice(FORMS)
        number = rng.choice(NUMBERS)
        yield form, rng.choice(BEFORE) + number + rng.choice(UNITS), number


@pytest.mark.thorough
def test_math_accepts_what_math_verify_accepts():
    cases = [(form.replace("@", result), number) for form, result, number in generate(0, 300)]
    accepted = [case for case in cases if library_accepts(*case)]
    assert len(accepted) > 200
    assert [case for case in accepted if not grade(*case)] == []


@pytest.mark.thorough
def test_math_rejects_the_other_numbers_of_a_solution():
    rng = random.Random(1)
    cases = [(f.replace("@", result), rng.choice("1579")) for f, result, _ in generate(1, 150)]
    assert [case for case in cases if grade(*case) and not library_accepts(*case)] == []


def test_math_reads_box_tokens_as_an_answer_element():
    def grade_between(opening, closing):
        return [
            grade(form.replace("@", opening + result + closing), number)
            for form, result, number in generate(3, 40)
        ]

    assert grade_between("<|begin_of_box|>", "<|end_of_box|>") == grade_between(
        "<answer>", "</answer>"
    )


def test_math_rejects_a_result_that_is_hedged_or_replaced():
    rng = random.Random(2)
    cases = []
    for form, result, number in generate(2, 100):
        later = rng.choice(REPLACEMENTS)[::-1].replace("#", "17", 1)[::-1]
        if "####" not in form and "<answer>" not in form:  # These mark the result wherever it is.
            cases.append((form.replace("@", result) + later, number))
    for hedge in HEDGES:
        for form in ("Answer: @", "The answer is @.", "#### @", "Answer: Okay.\nIt is @."):
            unit = rng.choice(["", " mL", " apples"])
            both = hedge.replace("@", f"12{unit}").replace("#", f"71{unit}")
            cases.append((form.replace("@", both), "12"))
    assert [case for case in cases if grade(*case)] == []


@pytest.mark.parametrize(
    "formula",
    ["12x", "12 x", "12xy", "12i", "12 + x", "x + 12", "12 - x", "12/x", "12^2", "12²", "12 1/2",
     "12, 13", "(12, 13)", "12 mL, 13 mL", "x > 12", "sin 12", "√12", "12π", "12 \\pi", "12(x+1)",
     "x = 13, y = 12", "12 m + 1", "f(12)", "12x^2", "12k", "12 h 20 min", "12 (13)"],
)  # fmt: skip
def test_math_does_not_take_a_formula_for_a_quantity(formula):
    assert [grade(form + formula, "12") for form in ("Answer: ", "#### ")] == [0, 0]


@pytest.mark.parametrize(
    "formula",
    ["x >= 12", "x <= 12", "x != 12", "\u201312", "12 \u2013 13", "12 ½", "12⁴", "12⁻¹", "∛12",
     "12θ", "12 + C", "12/k", "12 (x+1)", "12 (3 + \\sqrt{2})", "(12, y)", "x = 11; x = 12"],
)  # fmt: skip
def test_math_does_not_take_other_mathematics_for_a_unit_or_a_remark(formula):
    assert grade(f"Answer: {formula}", "12") == 0


@pytest.mark.parametrize("first", ["Answer: 12.", "Answer: 12 mL.", "So \\boxed{12}."])
def test_math_takes_a_final_correction_but_not_a_check(first):
    corrected = f"{first} Wait, it is 13 mL."
    checked = f"{first} Actually, it is 5 more than 7."
    assert [grade(corrected, "12"), grade(corrected, "13"), grade(checked, "12")] == [0, 1, 1]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("spellings", "others"),
    [
        ([r"\{y \mid 2 < y \leq 9\}", r"\left\{y|2<y≤9\right\}"], ["9", r"\{y|1<y\le9\}"]),
        ([r"2, 4, \ldots, 50", r"2,4,\dots,50"], ["50", "2", "2, 4, 50"]),
        ([r"\begin{cases}1&x>0\\3&x<0\end{cases}"], ["0", r"\begin{cases}2&x>0\\3&x<0\end{cases}"]),
        (["9:00", "09:00", r"9:00 \text{ a.m.}"], ["8:00", "0"]),
        ([r"6:40 \text{ p.m.}", "6:40 PM", "18:40"], ["3:20 PM", "6:40 AM", "6"]),
        ([r"\frac{1 \pm \sqrt{7}}{3}", r"\frac{1-\sqrt7}{3}, \frac{1+\sqrt7}{3}"], ["3"]),
        (["6 \text{ liters}", "The volume is 6.", "The answer is: 6", "6"], ["7"]),
        (["="], ["<"]),
        (["twelve", "Twelve", "12"], ["twenty", "2"]),
        (["forty-two", "42"], ["forty", "2"]),
        (["8:30"], ["4:15"]),
        (["10:15", "2:3"], ["3:2"]),
        (["1:2:5", "2:4:10"], ["1:5:2"]),
        (["4*y**3 + 7*y", "4y^3+7y", "7y + 4y³"], ["7", "3"]),
        (["5√2", r"\sqrt{50}", "5*sqrt(2)", r"5\sqrt2."], ["5", "2", "5√3"]),
        (["(-∞, 1] \u222a [4, ∞)", r"(-\infty,1]\cup[4,+\infty)"], ["4"]),
        (
            [r"2 \text{ hours } 15 \text{ minutes}", "2 hours 15 minutes"],
            ["2", "15", r"15 \text{ hours } 2 \text{ minutes}"],
        ),
        ([r"3 \text{ cm or } 8 \text{ cm}", "8, 3"], ["3", "8"]),
        (["a+3t", "3t+a"], ["a+3", "a+3s"]),
        ([r"\frac{3}{4} m", r"\frac{3m}{4}"], [r"\frac{3}{4} t"]),
        ([r"1+2\mathrm{i}", "2i+1"], ["3"]),
        ([r"n \text{ is even}", "n is even."], [r"n \text{ is odd}", "n"]),
        (["Ann beats Bob.", r"\text{Ann beats Bob}"], ["Bob beats Ann."]),
        ([r"7.5\%", "7.5"], ["7.6"]),
        ([r"7.5\%", "0.075"], [r"750\%"]),
        (["E_1+E_2", "E_{2}+E_{1}"], ["E_1+E_3"]),
        ([r"3^{\text{rd}}", "3rd", "3"], ["4th"]),
        (["110_2", "110_{2}", "110"], ["111_2"]),
        (["110_2", "110₂"], ["110_3"]),
        ([r"\angle A = 40^\circ", "40"], ["50"]),
        ([r"1{,}500 \text{ kg m}^{-3}", r"1,\!500", r"\$1500"], ["500", "-3"]),
        ([r"f(x) = 2x \text{ for all } x", "f(x)=2x"], ["2"]),
    ],
    ids=lambda texts: texts[0],
)
def test_references_boxes_and_statements_share_one_notation(spellings, others):
    for form in (r"So $\boxed{@}$.", "Answer: @", "<answer>@</answer>"):
        for reference in spellings:
            texts = [form.replace("@", one) for one in spellings + others]
            assert [t for t in texts if grade(t, reference)] == texts[: len(spellings)], reference
    assert not [(a, b) for a in spellings for b in others if grade(rf"\boxed{{{a}}}", b)]


@pytest.mark.parametrize(
    "text",
    [
        "#### 30 pages in 4 hours",
        "<answer>She reads 30 pages in 4 hours</answer>",
        r"\boxed{\begin{aligned} y &= 30 \end{aligned}}",
        "Answer: The length is 4. No, it should be $30$.",
        "<answer>4 shelves hold 30</answer>",
        "<answer>4 pens cost 30 dollars</answer>",
        r"\boxed{30}. The answer is 4",
        "<answer>4 plus 26 is 30</answer>",
        "<answer>After 4 hours she read 30 pages</answer>",
        "Answer: The length is 30. Here $k = 4$.",
        "Answer: The length is 30.\n\nVerification: $30 - 26 = 4$",
        "Answer:\nShe reads 30 pages.\n\nConfidence: 4",
        "Answer: The width is 4. So the length is 30.",
        "Answer: The width is 4. $4 + 26 = 30$",
        "Answer: The length is 4. Check: that fails. Wait, it is 30.",
        r"\boxed{4}. The final answer is 30.",
        r"\boxed{30}, which goes in \boxed{}. That took 4 steps.",
        r"\boxed{30}. Or rather \boxed{4",
    ],
)
def test_the_stated_result_stands_unless_later_text_concludes_or_corrects(text):
    assert [grade(text, "30"), grade(text, "4")] == [1, 0]


@pytest.mark.parametrize(("box", "reward"), [(r"\boxed{} ", 0), (r"$\boxed{3}$. ", 1)])
def test_a_box_that_repeats_up_to_the_token_limit_is_graded(box, reward):
    assert grade("Find $x - y$. " + box * 5000, "3") == reward


@pytest.mark.parametrize(
    ("reference", "reward"),
    [
        ("Final Answer: The final answer is $12$. I hope it is correct.", 1),
        ("The function f(x) has 12 extremum points.", 1),
        ("There are 12 apples.", 1),
        ("The answer is 12. The other is 13.", 0),
        ("The answer is 12. Or maybe not.", 0),
        ("The function has 12 maxima and no minima.", 0),
        ("The ratio is greater than 12", 0),
        ("The number is 12 squared.", 0),
        ("The value is 12 at most.", 0),
    ],
)
def test_a_sentence_equals_the_one_value_that_it_states(reference, reward):
    assert [grade(rf"\boxed{{{text}}}", reference) for text in (reference, 12, 2)] == [1, reward, 0]


def test_a_reference_is_usable_by_value_as_text_or_not_at_all():
    from cluster.rewards.math.answers import check_reference

    uses = {"2√3": "value", "9:00": "value", "#### 5": "value", "All odd n": "text"}
    uses |= {r"1, 2, \ldots": "text", "1/0": "unusable", "$$": "unusable"}
    checks = {reference: check_reference(reference) for reference in uses}
    assert {reference: check.use for reference, check in checks.items()} == uses
    assert all(bool(check.reason) == (check.use != "value") for check in checks.values())


@pytest.mark.parametrize("reference", ["No such } n", r"\text{No such n.", r"\quad"])
def test_a_damaged_reference_matches_its_own_text(reference):
    assert [grade(rf"\boxed{{{text}}}", reference) for text in (reference, "n")] == [1, 0]


@pytest.mark.parametrize(
    "text",
    [
        r"\boxed{30 \text{ (or 31)}}",
        r"\boxed{30 \text{ or more}}",
        "#### 30 but probably 31",
        "#### 30 times 2 pages",
        "Answer: The length is 30. It could also be $31$.",
    ],
)
def test_words_that_change_a_result_are_not_a_unit_or_a_remark(text):
    assert grade(text, "30") == 0


def test_a_reduced_ratio_that_could_be_a_time_equals_its_multiples():
    assert [grade(rf"\boxed{{{each}}}", "5:12") for each in ("10:24", "10:25")] == [1, 0]


def test_different_scale_words_are_different_results():
    answers = (r"\boxed{3 \text{ million dollars}}", r"\boxed{3 \text{ billion}}")
    assert [grade(each, "3 million") for each in answers] == [1, 0]


@pytest.mark.parametrize(
    ("box", "reference", "reward"),
    [
        ("16:25", "4:25", 0),
        ("4 t^2", "4 t^3", 0),
        ("2 m - h", "2", 0),
        ("(1, 2 t, 3)", "(1,2,3)", 0),
        ("2 sec(t)", "2", 0),
        (r"2 (\text{mod } 5)", r"2 (\text{mod } 7)", 0),
        (r"9 \text{ R}2", r"9 \text{ R}3", 0),
        (r"9 \text{ (could be 5)}", "9", 0),
        (r"30^\circ \text{ or } 150 \text{ degrees}", "30", 0),
        (r"5^\circ C", r"5^\circ F", 0),
        (r"20\% \text{ increase}", r"20\% \text{ decrease}", 0),
        (r"20\% \text{ increase}", "0.2", 1),
        (r"9 \text{ cm or maybe } 5 \text{ cm long}", "9", 0),
        (r"5 \text{ km, east}", r"5 \text{ km west}", 0),
        (r"3 \text{ fifths}", "3", 0),
        (r"x<1 \text{ and } x>2", r"x<1 \text{ or } x>2", 0),
        ("R-r", "r-R", 0),
        ("2Rr", r"2 r \cdot R", 1),
        (r"\frac{M}{m}", "M/m", 1),
        (r"\frac{1}{1{,}000}", "0.001", 1),
        (r"\textcolor{red}{5}", r"\underline{5}", 1),
        ("4 m^2", "4", 1),
        ("2bac", "2abc", 1),
        ("C. 12", "12", 1),
        (r"\textbf{(C)}\ 12", "12", 1),
        (r"\pounds 5", "5", 1),
    ],
)
def test_only_text_without_a_value_is_dropped_from_a_box(box, reference, reward):
    assert grade(rf"\boxed{{{box}}}", reference) == reward


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("result", "reference", "reward"),
    [
        (r"\sin 30^\circ", r"\sin 30", 0),
        (r"1 + 2\sin(20°)", r"2\sin 20^{\circ} + 1", 1),
        (r"\sin(x + 30^\circ)", r"\sin(30^\circ + x)", 1),
        (r"\sin^2 45^\circ", "0.5", 0),
        (r"\sin 30^\circ = \frac{1}{2}", "0.5", 1),
        (r"\sin^{-1}(0.5) = 30^\circ", "30", 1),
        (r"\Delta", r"\delta", 0),
        (r"\Delta + 1", "1 + Δ", 1),
        (r"\Delta x = 5", "5", 1),
        ("1 < x < 2", "(1, 2)", 1),
        (r"x \ge \sqrt{3}", r"[\sqrt{3}, \infty)", 1),
        (r"1 \le x < 2", "(1, 2)", 0),
        ("x^2 < 4", "(-2, 2)", 0),
    ],
)
def test_math_reads_degrees_greek_capitals_and_solved_inequalities(result, reference, reward):
    assert grade(rf"So $\boxed{{{result}}}$.", reference) == reward


@pytest.mark.parametrize(
    "text",
    ["The answer is not 12.", "Answer: not 12", "#### not 12", "<answer>not 12</answer>",
     "The answer isn't 12.", "The answer cannot be 12.", r"The answer is not $\boxed{12}$.",
     "The answer is not 13 or 12.", "We get 12. The answer is **not** equal to 12.",
     "I don't think the answer is 12.", "The answer is neither 11 nor 12.", "答案不是12",
     "It is not <|begin_of_box|>12<|end_of_box|>"],
)  # fmt: skip
def test_a_denied_result_gets_0(text):
    assert grade(text, "12") == 0


@pytest.mark.parametrize(
    "text",
    ["The answer is not 13 but 12.", "The answer is 12, not 13.", "<answer>12, not 13</answer>",
     "The answer is not 13. It is 12.", r"It is not 13 but \boxed{12}",
     "Since it is not 13, we get 12.", r"So k cannot be \boxed{12}.",
     "Answer: The number that is not prime is 12.", "The answer is not 13 but in fact 12.",
     "Is it prime? No, it is not\n\n\\boxed{12}"],
)  # fmt: skip
def test_a_denial_of_something_else_leaves_the_result(text):
    assert [grade(text, "12"), grade(text, "13")] == [1, 0]


@pytest.mark.parametrize(
    ("reference", "same", "others"),
    [
        (r"5 \text{ cm}", ["", "cm", "centimetres", "cm long"], ["km", "inches", "cm^2", "cm/s"]),
        ("5 km/h", ["kph", "kilometers per hour", "km an hour"], ["mph", "m/s"]),
        ("5 square meters", ["m^2", "sq m"], ["meters", "square feet"]),
        ("5 hours", ["hrs", "hours a day", "in all"], ["minutes"]),
        ("5 mL", ["cubic centimeters"], ["liters"]),
        (r"5^\circ C", ["degrees", "degrees Celsius"], ["degrees Fahrenheit"]),
        (r"5 \text{ W}", ["J/s", "joules per second"], ["kW", "J"]),
        (r"5 \text{ J}", ["Nm"], ["nm"]),
        ("5 apples", ["fruits", "kg"], []),
    ],
)
def test_two_known_units_must_be_the_same(reference, same, others):
    for form in (r"\boxed{5 \text{ @}}", r"$\boxed{5}$ @", "Answer: 5 @", "So it is 5 @."):
        texts = [form.replace("@", unit) for unit in same + others]
        assert [text for text in texts if grade(text, reference)] == texts[: len(same)]


@pytest.mark.parametrize(
    ("unit", "reference"),
    [("cm<sup>2</sup>", "cm^2"), ("cm**2", "cm^2"), ("centimeters square", "cm^2"),
     ("m.p.h.", "mph"), ("miles in one hour", "mph"), ("in (a)", "cm")],
)  # fmt: skip
def test_the_text_after_a_box_is_not_mistaken_for_another_unit(unit, reference):
    assert grade(rf"So it is \boxed{{5}} {unit}", f"5 {reference}") == 1
