"""The reward that each built-in rule gives to a response."""

import numpy as np
import pytest

from cluster.config import RuleConfig
from cluster.config.loader import parse_config
from cluster.data.response import Response
from cluster.errors import ConfigError, IncompleteInput, InvalidInput
from cluster.rewards.rules import PACKAGES, make_rule

MATH = {"math": {}}
EXACT = {"exact": {}}
THINKS = r"(?s)\A<think>.*</think>\s*\S"
QA = {"exact": {"normalize": True}}
ENGLISH = "I think that you should talk to your doctor first."
CODE = "It adds one to the number:\n```\nfür_alle_straßen = 'das ist richtig'\n```"
FORMULA = "Also gilt $x = 4$.\n\\[\\sum_{i=1}^n \\sin(x_i) \\leq \\alpha\\]"
MIXED = "We add the numbers, 然后计算乘积, and then we are done."


def apply_rule(rule, text, answer):
    for name in rule.keys() & PACKAGES:
        pytest.importorskip(PACKAGES[name])
    fields = {} if answer is None else {"answer": answer}
    return make_rule(parse_config(RuleConfig, rule))(Response([], text, fields))


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("rule", "answer", "rewards"),
    [
        (MATH, "12", {"7 + 5 = 12": 1, "7 + 5 = 13": 0, "Bananas.": 0, "": 0}),
        (MATH, 12, {"The answer is \\boxed{12}.": 1, "$\\frac{1}{0}$": 0, "$\\frac{$": 0}),
        (MATH, "\\frac{1}{2}", {"So it is $0.5$": 1}),
        (MATH, "0.5", {"that makes $\\frac{1}{2}$": 1}),
        (MATH, "Natalia sold 48/2 = 24 clips in May.\n#### 72", {"In all \\boxed{72}.": 1}),
        (MATH, "We find $x^2=4$, so $\\boxed{2}$.", {"$x = 2$": 1}),
        (MATH, 12, {"<think>$x=7$</think><answer>12</answer>": 1, "$7$ <answer>12": 1}),
        (MATH, 12, {"$12$ <answer>13</answer>": 0, "<think>\\boxed{12}": 0}),
        (MATH, 12, {"\\boxed{12}</think>It is 13.": 0, "\\boxed{13}</think>It is 12.": 1}),
        (MATH, 42, {"#### 42\nI checked 2 times.": 1, "#### 2. Add them\nThat makes 42.": 1}),
        (MATH, "2\\sqrt{2}", {"<answer>\\sqrt{8}</answer>": 1, "<answer>2</answer>": 0}),
        (MATH, "2.5e12", {"$2.5 \\times 10^{12}$": 1, "It is 2.5E+12 m.": 1, "2.5": 0}),
        (MATH, 2.5, {"It is 2.5e12.": 0, "It is 2.5 x 10^12.": 0}),
        (MATH, "2e-1", {"0.2": 1, "$-1 + 2e$": 1, "2": 0}),
        (MATH, "2e - 1", {"Answer: 2e-1": 1, "\\boxed{2e-1}": 1, "\\boxed{0.2}": 0}),
        (MATH, -3, {"So the rate is 5e-3.": 0, "5e-3": 0, "x=5e-3m": 0, "5e-3, so it is -3": 1}),
        (MATH, 0.005, {"So the rate is 5e-3.": 1, "It is 5 \xd7 10⁻³.": 1, "5 \xd7 10³": 0}),
        (MATH, 0.005, {"x=5e-3m": 1, "So it is 5e-3kg.": 1, "Answer: 5e-3m/s": 1, "#### 5e-3A": 1}),
        (MATH, 5, {"x=5e-3m": 0, "So it is 5e3Pa.": 0, "It is 5e-6\u03bcm.": 0, "It is 5m.": 1}),
        (MATH, "1.6e-19", {"The charge is 1.6e-19C.": 1, "The charge is 1.6e-18C.": 0}),
        (MATH, 0.0025, {"It takes 2.5e-3h.": 1, "It holds 25e-04l.": 1, "It takes 2.5e-2h.": 0}),
        (MATH, "0.5e + 2f", {"\\boxed{0.5e+2f}": 1}),
        (MATH, "3e - 2x", {"\\boxed{3e-2x}": 1, "\\boxed{0.03x}": 0}),
        (MATH, "2e + 3m", {"\\boxed{2e+3m}": 1}),
        (MATH, "14e+21f", {"\\boxed{7(2e + 3f)}": 1, "\\boxed{140e+20f}": 0}),
        (MATH, "10e + 15s", {"\\boxed{10e+15s}": 1, "\\boxed{10e+16s}": 0}),
        (MATH, "3e-2t", {"\\boxed{3e - 2t}": 1, "\\boxed{0.03}": 0}),
        (MATH, 1000, {"\\boxed{1E3F}": 0, "\\boxed{1e3f}": 0, "\\boxed{1e3kg}": 1}),
        (MATH, 10, {"It is 5 \xd7 10⁻³.": 0, "It is 2 \xd7 10¹² m.": 0, "It is 10 m².": 1}),
        (MATH, 1000, {"Answer: 10³": 1, "\\boxed{10³}": 1, "Answer: 10²": 0}),
        (MATH, 1e-7, {"0.0000001": 1, "$10^{-7}$": 1, "0": 0, "$x = 0.0000002$": 0}),
        (MATH, "\\frac{1}{2^{99}}", {"$2^{-99}$": 1, "$\\frac{1}{2^{98}}$": 0}),
        (MATH, "\\frac{1}{3}", {"0.333333": 1, "0.33": 0}),
        (MATH, 18, {"答案是18。": 1, "答案是19。": 0, "答えは\uff11\uff18です": 1}),
        (MATH, 18, {"\\boxed{18个}": 1, "\\boxed{18万}": 0, "答案是-18": 0}),
        (MATH, np.array(["12", "13"], object), {"12": 1, "13": 1, "14": 0}),
        (MATH, '["12"]', {"12": 1}),
        (MATH, 18, {"It's 18": 1, "#### €18": 1, "3*4=12, 12+6=18": 1, "答:共3*6=18个": 1}),
        (MATH, 18, {"#### 18 eggs\nIn 2 steps.": 1, "<answer>17, 18</answer>": 0}),
        (MATH, "\\text{Evelyn}", {"<answer>Evelyn</answer>": 1, "<answer>Carla</answer>": 0}),
        (MATH, np.int64(12), {"12": 1}),
        ({"math": {"reference": "answer.value"}}, {"value": 12}, {"12": 1}),
        ({"math": {"require_reasoning": True}}, 12, {"Maybe 12": 0, "Add.</think>12": 1}),
        (EXACT, ["a", "b"], {"<think>c</think>b": 1, "<answer>a</answer>": 1, "<think>a": 0}),
        (EXACT, np.float32(0.00001), {"0.00001": 1}),
        ({"exact": {"after": "</think>"}}, "a", {"<think>b</think> a": 1, "a": 0}),
        ({"exact": {"after": "####"}}, "a", {"<think>#### a": 0}),
        ({"regex": {"pattern": THINKS}}, None, {"a</think> b": 1, "b": 0}),
        ({"regex": {"pattern": "a", "part": "answer"}}, None, {"a</think>b": 0, "b</think>a": 1}),
        ({"json": {}}, None, {"<think>a</think>[]": 1, '["<think>"]': 1, "<think>[]": 0}),
        ({"length": {"max": 2, "part": "reasoning"}}, None, {"a</think>b c d": 1}),
        ({"length": {"max": 2}}, None, {"你好。": 1, "今天很好": 0}),
        ({"repetition": {"words": 2}}, None, {"很好很好很好": 0.4, "今天很好": 1}),
        (EXACT, "Paris", {" Paris\n": 1, "paris": 0}),
        (EXACT, 18.0, {"18": 1}),  # as a column with missing values stores 18
        (EXACT, 0.5, {"0.5": 1}),
        ({"exact": {"ignore_case": True}}, "Paris", {"PARIS": 1}),
        (QA, "Beatles", {"the Beatles": 1, "<answer> BEATLES. </answer>": 1, "Beat les": 0}),
        (QA, "A", {"a.": 1, "": 0, "the": 0, "?": 0}),
        ({"exact": {"after": "####"}}, "Paris", {"It is in France. #### Paris": 1, "Paris": 0}),
        ({"regex": {"pattern": THINKS}}, None, {"<think>\na</think> b": 1, "<think>a</think>": 0}),
        ({"json": {}}, None, {'{"a": 1}': 1, "NaN": 0, "[" * 100_000: 0}),
        ({"json": {"schema": {"type": "array", "maxItems": 1}}}, None, {"[1]": 1, "[1, 2]": 0}),
        ({"length": {"min": 1, "max": 2}}, None, {"  ": 0, "a": 1, "a b": 1, "a b c": 0}),
        ({"length": {"max": 1, "soft": 4}}, None, {"a b c": 0.5, "a b c d e": 0}),
        ({"length": {"max": 3, "unit": "characters"}}, None, {"four": 0}),
        ({"length": {"min": 1}}, None, {"a b c": 1}),
        ({"repetition": {"words": 2}}, None, {"a b a b a b": 0.4, "short": 1, "": 1}),
        ({"language": "en"}, None, {ENGLISH: 1, CODE: 1, MIXED: 31 / 37, "\\[" * 50_000: 1}),
        ({"language": "de"}, None, {ENGLISH: 0, FORMULA: 1, "Paris": 1, "12": 1}),
        ({"language": "pt"}, None, {"Primeiro calculamos a soma.": 1}),
        ({"language": "no"}, None, {"Jeg synes du bør snakke med legen din først.": 1}),
    ],
)
def test_a_rule_gives_each_response_a_number(rule, answer, rewards):
    assert {text: apply_rule(rule, text, answer) for text in rewards} == rewards


def box(text):
    return f"<|begin_of_box|>{text}<|end_of_box|>"


@pytest.mark.parametrize(
    ("rule", "answer", "rewards"),
    [
        (MATH, 17, {box(17): 1, box(16): 0, f"<answer>{box(17)}</answer>": 1}),
        (MATH, 17, {f"There are {box(17)} ducks on 2 ponds.": 1, f"{box(2)} 17": 0}),
        (MATH, 17, {box("There are 17 ducks."): 1, box("\\boxed{17}"): 1, box("17 or 18"): 0}),
        (MATH, 17, {f"{box(16)} No, {box(17)}": 1, f"<think>{box(17)}</think>It is 16.": 0}),
        (MATH, 17, {f"{box(2)} <answer>17</answer>": 1, f"Answer: 17 {box('')}": 1}),
        (MATH, "9\\pi", {"The area is " + box("9\\pi") + ".": 1, box(9): 0}),
        (EXACT, "duck", {box("duck"): 1, box("goose"): 0, f"Not a {box('duck')}": 0}),
        (EXACT, "duck", {f"<answer>{box('duck')}</answer>": 1, f"<think>{box('duck')}": 0}),
        (EXACT, box("duck"), {box("duck"): 1, "duck": 0}),
        ({"exact": {"after": "Answer:"}}, "duck", {box("Answer: duck"): 1, box("duck"): 0}),
        (QA, "duck", {box("The duck."): 1}),
        ({"json": {}}, None, {box("[1]"): 1, f"<think>a</think>{box('[1]')}": 1, box("[1"): 0}),
        ({"json": {}}, None, {box('"<think>"'): 1, f"<think>{box('[1]')}": 0}),
        ({"json": {"schema": {"const": "a"}}}, None, {f'"{box("a")}"': 1, box('"b"'): 0}),
        ({"json": {"schema": {"const": box("a")}}}, None, {f'"{box("a")}"': 1}),
    ],
)
def test_glm_box_tokens_mark_the_result(rule, answer, rewards):
    assert {text: apply_rule(rule, text, answer) for text in rewards} == rewards


@pytest.mark.parametrize(
    ("answer", "right", "wrong"),
    [
        (
            r"2\sqrt{3}",
            [
                "We find $y = 9$.\n\nAnswer: 2\\sqrt{3}",
                r"**Answer**: \sqrt{12}.",
                "Answer: 2√3",
                "Final Answer:\n$$\n2\\sqrt{3}\n$$",
                r"The answer is 2\sqrt{3} \approx 3.46.",
                r"<answer>The side is 2\sqrt{3}</answer>",
            ],
            ["Answer: 2"],
        ),
        (2, [], [r"Answer: 2\sqrt{3}", "Answer: 2π", "Answer: 2x + 1", "Answer: 2, 3"]),
        (
            12,
            [
                "Answer: 11\nAnswer: **12**\nThat took 3 steps.",
                "\\boxed{11}\nAnswer: 12",
                "Answer: 11\nWait. \\boxed{12}",
                "\\boxed{12}\nAnswer: In 3 days she has 12.",
                "Answer: A total of 12 apples",
                "Answer: 12 km/h",
                "The answer is 12, as 3*4=12.",
                "The answer is 12!",
                r"\boxed{11}, no wait, \boxed{12}",
            ],
            [r"\boxed{12}, no wait, \boxed{11}", "\\boxed{12}\nAnswer: 11"],
        ),
        (1000, ["Answer: $1,000", "Answer: 1 000", "Answer: 10**3"], []),
        ("C", ["Answer: C", "The answer is (C).", "Answer: C) 12"], ["Answer: C or B"]),
        ("x+y", ["Answer: y + x"], ["Answer: x - y"]),
    ],
)
def test_math_reads_the_whole_final_statement(answer, right, wrong):
    assert [text for text in right + wrong if apply_rule(MATH, text, answer)] == right


@pytest.mark.parametrize(
    "hedge",
    [
        "11 or 12",
        "either $11$ or $12$",
        "11 (or 12)",
        "11, maybe 12",
        "11 eggs or 12 eggs",
        "11或12",
    ],
)
@pytest.mark.parametrize("form", ["<answer>{}</answer>", "Answer: {}", "#### {}", "It is {}."])
def test_math_gives_a_hedge_no_credit(form, hedge):
    assert [apply_rule(MATH, form.format(hedge), answer) for answer in (11, 12)] == [0, 0]


@pytest.mark.parametrize(
    ("text", "answer", "reward"),
    [
        (r"\boxed{12} or 11", 12, 0),
        (r"\boxed{11} or \boxed{12}", 12, 0),
        (r"\boxed{11}. It could also be \boxed{12}", 12, 0),
        ("Answer: 1/2 or 0.5", 0.5, 1),
        ("Answer: x = 1 or x = 2", "1, 2", 1),
        ("Answer: 12 hours or 720 minutes", 12, 1),
        (r"x = 11 or x = 12, so \boxed{12}", 12, 1),
    ],
)
def test_math_tells_a_hedge_from_other_uses_of_or(text, answer, reward):
    assert apply_rule(MATH, text, answer) == reward


@pytest.mark.parametrize(
    ("rule", "answer", "error", "message"),
    [
        (MATH, None, IncompleteInput, "no field 'answer'"),
        (EXACT, float("nan"), IncompleteInput, "no field 'answer'"),
        (MATH, ["12", None], IncompleteInput, "a string, a number"),
        (MATH, [], IncompleteInput, "not empty"),
        (EXACT, " ", IncompleteInput, "not empty"),
        (MATH, {"value": 12}, IncompleteInput, "answer.KEY"),
        (MATH, "\\frac{1}{0}", InvalidInput, "not a mathematical answer"),
        ({"language": "english"}, None, ConfigError, r"'english'; supported codes: .*, en, "),
    ],
)
def test_an_invalid_reference_or_setting_is_an_error(rule, answer, error, message):
    with pytest.raises(error, match=message):
        apply_rule(rule, "12", answer)
