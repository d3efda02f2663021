"""A reward function that names `step` gets the training step of its sample."""

import sys

import pytest

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.data.response import Response, parse_response
from cluster.data.trainer_values import STEP, add_trainer_values
from cluster.errors import IncompleteInput, NotReady
from cluster.rewards.components import Components, Question
from cluster.rewards.function_calls import prepare_response
from cluster.rewards.functions.binding import bind_function
from cluster.rewards.functions.members import GROUP_FIELD
from cluster.rewards.plan import RewardPlan

CHAT = ("Q", "A")
CONVENTIONS = [
    "def f(response, step{}): return step",
    "def f(solution_str, step{}): return step",
    "def f(solution_strs, step{}): return [step]",
    "def f(completions, step{}, **kwargs): return [step]",
    "def f(queries, prompts, labels, step{}): return dict(rewards=[step])",
    "def f(args, sample, step{}): return step",
    "def f(model_output, step{}): return step",
    "class ORM: pass\nclass f(ORM):\n def __call__(self, completions, step{}, **_): return [step]",
]
DECORATED = (
    "def decorate(g):\n @wraps(g)\n def wrapper({}): return {}\n return wrapper\n"
    "@decorate\ndef f(response, {}): return {}"
)


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))

    def write(code):
        file = tmp_path / "stepped.py"
        file.write_text(f"from functools import partial, wraps\n{code}")
        return f"{file}:f"

    return write


def at_step(step, /, **fields):
    return fields if step is None else add_trainer_values(fields, {STEP: step})


def make_response(inputs, fields):
    return prepare_response(parse_response(CHAT, fields), CHAT, inputs)


def score(call, fields, **settings):
    function, inputs, _ = bind_function(call, settings)
    return function(make_response(inputs, fields))


@pytest.mark.parametrize("code", CONVENTIONS)
def test_a_required_step_is_passed_or_its_absence_names_the_remedy(write, code):
    call = write(code.format(""))
    assert [score(call, at_step(step)) for step in (0, 7)] == [0, 7]
    with pytest.raises(IncompleteInput, match="no training step; pass `step=N`"):
        score(call, {})


@pytest.mark.parametrize("code", CONVENTIONS)
def test_a_default_applies_only_without_a_step(write, code):
    call = write(code.format("=-1"))
    assert [score(call, at_step(step)) for step in (7, None)] == [7, -1]


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("def f(response, **fields): return len(fields.keys() - {'messages'})", 0),
        ("def f(completions, **columns): return ['step' in columns]", 0),
        ("def f(completions, **columns): return [columns['step']]", 7),
        ("f = partial(lambda response, step: step, step=3)", 3),
        (DECORATED.format("**kw", "g(**kw)", "step, **_", "step"), 7),
        (DECORATED.format("**kw", "g(step=3, **kw)", "step, **_", "step"), 3),
        (DECORATED.format("step, **kw", "step * g(**kw)", "**_", "2"), 14),
        (DECORATED.format("response, messages", "g(response)", "step=3", "step"), 3),
    ],
)
def test_only_code_that_asks_for_the_step_gets_it(write, code, expected):
    assert score(write(code), at_step(7)) == expected


@pytest.mark.parametrize("code", CONVENTIONS[:2])
def test_a_column_and_a_setting_win(write, code):
    call = write(code.format("=-1"))
    assert score(call, at_step(7, step=3)) == 3
    assert score(call, at_step(7), step=2) == 2


def test_a_group_gets_one_step_but_a_column_as_a_list(write):
    code = "def f(completions, step): return step if isinstance(step, list) else [-step] * 2"
    function, inputs, _ = bind_function(write(code), is_grouped=True)

    def score_group(*rows):
        members = [make_response(inputs, row) for row in rows]
        return list(function(Response([], "", {GROUP_FIELD: members})).members)

    assert score_group(at_step(7), at_step(7)) == [-7, -7]
    assert score_group(at_step(7, step=1), at_step(7, step=2)) == [1, 2]


@pytest.mark.thorough
async def test_a_control_of_an_earlier_step_hides_no_outage(write):
    call = write("import os\ndef f(response, step): return 1.0 if step < 2 else os._exit(1)")
    config = parse_config(ClusterConfig, {"rewards": {"r": {"call": call}}})
    components = Components(RewardPlan.from_config(config))

    [first] = await components.compute([Question(CHAT, at_step(1), {"r"})], None)
    [second] = await components.compute([Question(("Q", "B"), at_step(2), {"r"})], None)
    assert first["r"].value == 1
    assert second["r"].code == NotReady.code
