"""`math` grades a response that repeats itself without parsing the loop."""

import pytest

from cluster.config import MathRule, RuleConfig
from cluster.data.response import Response
from cluster.rewards.rules import make_rule

pytest.importorskip("math_verify")

LOOPS = {
    "inline": " the longest cycle in the function \\( f" * 1000,
    "display": "\n\n\\[" * 5000,
    "sum": " + 1" * 5000,
    "brackets": "(-2" * 5000,
    "counting": "".join(f" + {i}" for i in range(5000)),
}


def grade(text, reference):
    return make_rule(RuleConfig(math=MathRule()))(Response([], text, {"answer": reference}))


@pytest.mark.parametrize("loop", LOOPS.values(), ids=LOOPS)
@pytest.mark.parametrize("form", ["We find 1@", "Answer: 1@", "\\boxed{1@}"])
def test_a_loop_gets_0(form, loop):
    assert grade(form.replace("@", loop), "12") == 0


@pytest.mark.parametrize("loop", LOOPS.values(), ids=LOOPS)
@pytest.mark.parametrize("result", ["12", "B"])
def test_a_box_stands_however_much_text_follows(result, loop):
    assert grade(f"So $\\boxed{{{result}}}$. We check 1{loop}", result) == 1


@pytest.mark.parametrize("loop", LOOPS.values(), ids=LOOPS)
def test_a_result_after_a_loop_counts(loop):
    assert grade(f"We find 1{loop}\n\nSo we get 12.", "12") == 1


@pytest.mark.parametrize(
    ("within", "beyond", "value"),
    [
        ("7" + " + 0" * 15, "7" + " + 0" * 16, "7"),
        ("{" * 10 + "7" + "}" * 10, "{" * 11 + "7" + "}" * 11, "7"),
        ("7." + "0" * 500, "7." + "0" * 600, "7"),
    ],
    ids=["repeats", "depth", "length"],
)
def test_a_formula_beyond_the_bounds_is_compared_as_text(within, beyond, value):
    assert grade(f"\\boxed{{{within}}}", value) == 1
    assert grade(f"\\boxed{{{beyond}}}", value) == 0
    assert grade(f"\\boxed{{{beyond}}}", beyond) == 1


def test_the_search_pairs_the_delimiters_of_a_long_solution():
    solution = "$$\nx = 3\n$$\nWe go on.\n" * 200 + "$$\n2 \\sqrt{3}\n$$"
    assert all(grade(solution + "\nDone" * n, "2\\sqrt{3}") for n in range(8))


@pytest.mark.parametrize(
    "form", ["So $x = @$.", "$$x = @$$", "\\[\n\\begin{aligned}\nx &= @\n\\end{aligned}\n\\]"]
)
@pytest.mark.parametrize(
    "steps",
    ["1 + " * 41 + "1", " = ".join(f"\\frac{{{42 * n}}}{{{n}}}" for n in range(1, 50))],
    ids=["repeats", "length"],
)
def test_a_derivation_beyond_the_bounds_has_its_last_value(form, steps):
    text = form.replace("@", f"{steps} = 42")
    assert [grade(text, "42"), grade(text, "1")] == [1, 0]
