"""A function gets the arguments of the convention that its signature shows."""

import asyncio
import inspect
import sys
import textwrap
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from cluster import ClusterConfig
from cluster.calls.plan_json import plan_to_json
from cluster.config.loader import parse_config
from cluster.data.failures import component_error
from cluster.data.response import parse_response
from cluster.errors import ConfigError, IncompleteInput, RewardError, ScoringFailed, TooLong
from cluster.rewards.components import Components, Question
from cluster.rewards.function_calls import prepare_response
from cluster.rewards.functions.binding import bind_function
from cluster.rewards.plan import RewardPlan

USER = {"role": "user", "content": "Add."}
ROW = {"data_source": "sums", "ground_truth": "12", "label": "12", "solution": "12"}
HELPER = "def g(solution_str='', ground_truth='?', **_): return ground_truth in solution_str\n"
PREAMBLE = "from functools import partial, wraps\nfrom support.trainer_functions import *\n"


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Return a function that saves code with a reward function `f`, and returns its `call`."""
    monkeypatch.setattr(sys, "path", list(sys.path))

    def write(code):
        file = tmp_path / "my-reward.py"
        file.write_text(PREAMBLE + textwrap.dedent(code))
        return f"{file}:f"

    return write


@pytest.fixture
def score(write):
    def score(code, chat=("Add.", " 12\n"), fields=ROW, **settings):
        function, inputs, _ = bind_function(write(code), settings)
        result = function(prepare_response(parse_response(chat, fields), chat, inputs))
        return asyncio.run(result) if inspect.isawaitable(result) else result

    return score


def start(**settings):
    return Components(
        RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": {"r": settings}}))
    )


@pytest.mark.parametrize(
    "code",
    [
        "def f(data_source='', solution_str='', ground_truth=None, **_):"
        " return (data_source, solution_str, ground_truth) == ('sums', ' 12\\n', '12')",
        "def f(data_source, solution_str, ground_truth, extra_info): return solution_str[1] == '1'",
        "def f(**kw): return kw['solution_str'] == ' 12\\n' and kw.get('ground_truth') == '12'",
        "def f(solution_strs, ground_truths, **_): return [solution_strs == [' 12\\n']]",
        "def f(model_output, ground_truth): return ground_truth in model_output, 'details'",
        "def f(response, label): return response == f' {label}\\n'",
        "def f(response, messages, ground_truth): return ground_truth in response",
        "def f(completions, solution, **_): return [completions + solution == [' 12\\n', '12']]",
        "def f(completions, **kw): return [kw['label'][0] in completions[0][0]['content']]",
        "def f(prompts, completions, log_metric): log_metric('n', 1); return [prompts == ['Add.']]",
        "def f(completions, trainer_state=None, **_): return [1]",
        "def f(queries, a, b): return {'rewards': queries + a + b == ['Add. 12\\n', 'Add.', '12']}",
        "async def f(args, sample, **_): return sample.label in sample.response",
        "def f(args, samples): return [each.prompt == 'Add.' for each in samples]",
        "class f(ORM):\n def __call__(self, texts, solution, **_): return [texts == [' 12\\n']]",
        "class F:\n async def __call__(self, response, **_): return 1\nf = F()",
        "def f(): return lambda completions, **_: [1]",
        "f = partial(lambda n, solution_str: len(solution_str) == n, 4)",
        "@decorate\ndef f(solution_str='', ground_truth=''): return ground_truth == '12'",
        "def d(g): return lambda *a, **k: g(*a, **k)\n"
        "@d\ndef f(solution_str='', **_): return len(solution_str) == 4",
        HELPER + "def f(*args, **kwargs): return g(**kwargs)",
        HELPER + "def h(**kw): return g(**kw)\ndef f(ground_truth, **kw):"
        " return h(ground_truth=ground_truth, **kw)",
        "def f(solution_str, extra_info=None, reward_router_address=None, **_): return 1",
    ],
)
def test_a_function_gets_what_its_trainer_passes(score, code):
    assert score(code) == 1


@pytest.mark.parametrize(
    "code",
    [
        "def f(response, messages, completions, **_): return completions == 1",
        "def f(completions, **kw): return kw['response'] == '12' and kw['messages'][0] != {}",
        "def f(completions, **_): return completions == 1",
        "def f(**kw): return sorted(kw) == ['completions', 'messages', 'response']",
        "def f(messages, completions=0, *, response, parsed): return len(parsed.fields)",
        "def g(solution_str, **_): return solution_str == '12'\n"
        "@wraps(g)\ndef f(response, **kw): return g(solution_str=response, **kw)",
        "def g(text): return text == '12'\n"
        "@wraps(g)\ndef f(**kw): return g(*[kw[n] for n in ['response']])",
        "def f(response, messages, completions): return completions == 1",
        "def g(response, **_): return response == '12'\ndef f(**kw): return g(**kw)",
        HELPER + "def f(**kw): return g(kw['response'], '12', **kw)",
        HELPER + "def h(kw): return kw['response']\ndef f(**kw): return g(h(kw), '12')",
        "def g(solution_str): return solution_str == '12'\n"
        "def h(response, **_): return response\ndef f(**kw): return g(h(**kw))",
    ],
)
def test_our_convention_keeps_its_arguments(score, code):
    fields = {"completions": 1, "@trainer": {"@text": "other", "solution": "12"}}
    assert score(code, ("Add.", "12"), fields) == 1


def test_settings_reach_functions_classes_and_factories(score):
    assert (
        score("def f(solution_str, n=0, api_key=''): return n + len(api_key)", n=2, api_key="k")
        == 3
    )
    assert score("def f(n): return lambda completions: [n]", n=2) == 2
    assert score("class f(ORM):\n def __call__(self, texts): return [self.args.n]", n=2) == 2
    assert score("def f(args, sample): return {'r': args.n}", n=2, reward_key="r") == 2


def test_the_plan_shows_no_credential_of_a_function():
    rewards = {"r": {"call": "a:b", "kwargs": {"api_key": "sesame"}}}
    plan = RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": rewards}))
    assert "sesame" not in f"{plan} {plan_to_json(plan)}"


@pytest.mark.parametrize(
    ("code", "settings", "message"),
    [
        ("def f(text, gold): return 1", {}, r"would not receive the response.*\(text, gold\)"),
        ("def f(text=''): return 1", {}, "would not receive the response"),
        ("def f(completions, trainer_state): return [trainer_state.epoch]", {}, "`trainer_state`"),
        ("def f(completions, **kw): return [kw.get('trainer_state')]", {}, "`trainer_state`"),
        ("def f(completions, environments, **_): return environments", {}, "`environments`"),
        ("def f(solution_str, reward_router_address): ...", {}, "`reward_router_address`"),
        (HELPER + "def h(completions=()): ...\ndef f(**k): g(**k), h(**k)", {}, "g, h.*ambiguous"),
        (HELPER + "def h(response, **_): ...\ndef f(**k): g(**k), h(**k)", {}, "ambiguous"),
        ("def f(solution_str): ...", {"n": 1}, "no parameter 'n'"),
        ("def f(solution_str, /): ...", {}, "by keyword"),
        (
            "class f(ORM):\n def __init__(s, args): args.n\n def __call__(s, t): ...",
            {},
            "'n'.*kwargs",
        ),
        ("raise SystemExit", {}, "cannot be imported"),
    ],
)
def test_an_unusable_function_is_refused_at_load(write, code, settings, message):
    with pytest.raises(ConfigError, match=message):
        bind_function(write(code), settings)


@pytest.mark.parametrize("name", ["reward_router_address", "reward_model_tokenizer"])
def test_an_optional_object_of_verl_must_be_set(score, name):
    code = f"def f(solution_str, {name}=None): return {name} is None"
    with pytest.raises(ConfigError, match=name):
        score(code)
    rewards = {"r": {"call": "a:b", "kwargs": {name: None}}}
    assert score(code, **parse_config(ClusterConfig, {"rewards": rewards}).rewards["r"].kwargs) == 1


@pytest.mark.parametrize(
    "code",
    [
        "def f(completions, response, **_): return [completions + response == ['a', 'b']]",
        "def f(completions, **kw): return [kw.get('response') == ['b']]",
        "@decorate\ndef f(completions, response): return [response == ['b']]",
        "def f(solution_strs, response): return [solution_strs + response == ['a', 'b']]",
    ],
)
def test_a_batch_function_may_have_a_column_named_response(score, code):
    assert score(code, ("Add.", "a"), {"@trainer": {"response": "b"}}) == 1


def test_a_helper_cannot_swallow_the_lack_of_the_trainers_state(score):
    code = """
        def step(options):
            try:
                return options["trainer_state"].global_step
            except Exception:
                return 0
        def f(completions, **kwargs):
            return [step(kwargs)]
    """
    with pytest.raises(ConfigError, match="`trainer_state`"):
        score(code)


@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("def f(solution_str, ground_truth=None): return ground_truth == 1", "'ground_truth'"),
        ("def f(solution_str, extra_info=None): return extra_info is None", "'extra_info'"),
        ("def f(solution_str, **kw): return kw.get('data_source', 0)", "'data_source'"),
        ("def f(solution_strs, extra_infos=()): return [len(extra_infos)]", "'extra_info'"),
        ("def f(completions, solution): return [1]", "no field 'solution'"),
        ("def f(response, messages, references=()): return 1", "'reference', but"),
    ],
)
def test_a_missing_column_is_an_error(score, code, message):
    with pytest.raises(IncompleteInput, match=message):
        score(code, fields={"reference": "12"})


@pytest.mark.parametrize("decorator", ["", "@(lambda g: wraps(g)(lambda **kw: g(**kw)))\n"])
@pytest.mark.parametrize(("name", "similar"), [("answer", "labels"), ("label", "answers")])
def test_a_label_that_is_sent_unasked_is_no_misspelling(score, decorator, name, similar):
    code = f"{decorator}def f(response, messages, {name}, {similar}=3): return {similar}"
    assert score(code, fields={"label": "12", "answer": "12"}) == 3


@pytest.mark.parametrize(
    "turns",
    [
        [{"content": "", "tool_calls": [{"function": {"name": "add", "arguments": {}}}]}],
        [{"content": "12", "reasoning_content": "Hm."}],
        [{"content": "Wait."}, USER, {"content": "12"}],
    ],
)
def test_text_is_not_made_up_from_messages(score, turns):
    chat = [USER, *({"role": "assistant"} | turn for turn in turns)]
    code = "def f(response, solution_str=None, **_): return len(solution_str)"
    with pytest.raises(IncompleteInput, match="upgrade reward-cluster"):
        score(code, chat)
    assert score(code, chat, {"@trainer": {"@text": "abc"}}) == 3


def test_a_default_never_replaces_an_attribute_that_slime_could_not_send(score):
    code = "def f(args, sample): return len(getattr(sample, 'trace', 'ab'))"

    def score_with(attributes):
        return score(code, ("Q", "a"), {"@trainer": {"@sample": attributes}})

    assert score_with({"@unsent": ["unused"]}) == 2
    with pytest.raises(IncompleteInput, match=r"`sample\.trace`.*`sample\.metadata`"):
        score_with({"@unsent": ["trace"]})
    with pytest.raises(TooLong, match=r"`sample\.trace`"):
        score_with({"@unsent": ["trace"], "@oversized": ["trace"]})


def test_slimes_own_class_has_no_made_up_attributes(score, monkeypatch):
    @dataclass
    class Sample:
        response: str = ""
        response_length: int = 0

    monkeypatch.setitem(sys.modules, "slime.utils.types", SimpleNamespace(Sample=Sample))
    code = (
        "import sys\nSample = sys.modules['slime.utils.types'].Sample\ndef f(args, sample): return "
    )
    assert score(code + "isinstance(sample, Sample)") == 1
    with pytest.raises(IncompleteInput, match="response_length"):
        score(code + "sample.response_length")


@pytest.mark.parametrize(
    "code",
    [
        "def f(response, **_): return None",
        "def f(solution_str): return None",
        "def f(solution_str): return {'reward': 1}",
        "def f(completions): return 1",
        "def f(completions): return [1, 1]",
        "def f(completions): return ['1']",
    ],
)
def test_an_unusable_result_is_not_the_samples_fault(score, code):
    with pytest.raises(ScoringFailed) as caught:
        score(code)
    assert not caught.value.sample_fault


async def test_other_numbers_are_parts_and_none_does_not_apply(write):
    result = "{'score': 1, 'acc': True, 'pred': '1', 'gap': float('nan')}"
    code = f"def f(completions): return [eval(completions[0] or {result!r})]"
    questions = [Question(("Add.", text), {}, {"r"}) for text in ("", "None", "float('nan')")]
    good, *declined = [row["r"] for row in await start(call=write(code)).compute(questions, None)]
    assert good.value == 1
    assert good.parts == {"acc": 1}
    assert [(one.value, one.code) for one in declined] == [(None, "not_applicable")] * 2


async def test_a_control_replaces_the_trainers_text(write):
    components = start(call=write("def f(solution_str): return int(solution_str)"))
    [row] = await components.compute([Question(("Add.", "five"), {}, {"r"})], None)
    assert component_error(row["r"]).sample_fault


async def test_a_function_that_compares_gets_whole_groups(write):
    components = start(call=write("f = shortest"), group=True)
    questions = [Question(("Add.", text), {}, {"r"}) for text in ("a", "bb", "cc", "ddd", "e")]
    rows = await components.compute(questions, None, [0, 0, 1, 1, None])
    assert [row["r"].code or row["r"].value for row in rows] == [1, 0, 1, 0, "incomplete_input"]
    with pytest.raises(RewardError, match="takes a list"):
        bind_function(write("f = for_verl"), is_grouped=True)
