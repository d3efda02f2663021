"""Rubrics and comparisons within groups, against a server whose verdicts are scripted.

Expected values come from HealthBench's formula and from NeMo Gym's `aggregate_scores`.
"""

import json
import math
import random
import re

import numpy as np
import pytest
from support.judge_server import judge_server, said
from support.public_templates import answer, call, result, user

from cluster import ClusterConfig
from cluster.config import JudgeConfig
from cluster.config.loader import parse_config
from cluster.data.failures import component_error
from cluster.rewards.components import Components, Question
from cluster.rewards.judges import client as judge_client
from cluster.rewards.judges.checks import find_judge_problems
from cluster.rewards.plan import RewardPlan

INCOMPLETE = "incomplete_input"
FAILED = "scoring_failed"
PAIR = {"prompt": "{{ first }}|{{ second }}", "labels": {"A": 1, "B": 0}, "logprobs": True}
GENRM = {
    "messages": [
        "history",
        {"role": "principle", "content": "{{ principle | default('') }}"},
        {"role": "response_1", "content": "{{ first }}"},
        {"role": "response_2", "content": "{{ second }}"},
    ],
    "paired_scores": True,
    "compare": "ring",
}


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(judge_client, "FIRST_PAUSE_S", 0.01)
    with judge_server() as found:
        yield found


async def compute(settings, responses, groups=None, **fields):
    """Return the component of each response. By default, all are in one group."""
    plan = RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": {"own": settings}}))
    chats = [("Hi", each) if isinstance(each, str) else each for each in responses]
    questions = [Question(chat, fields, {"own"}) for chat in chats]
    groups = [0] * len(chats) if groups is None else groups
    return [row["own"] for row in await Components(plan).compute(questions, None, groups)]


def judge(server, reply, **settings):
    """Return the settings of a judge whose server passes the last message's text to `reply`."""
    server.replies = [lambda asked: reply(asked["messages"][-1]["content"])]
    config = {"url": server.url, "timeout_s": 60, **settings}
    assert not list(find_judge_problems(parse_config(JudgeConfig, config)))
    return {"judge": config}


def values(components):
    return [each.code or each.value for each in components]


def likely(odds, before=(), **choice):
    """Return a reply that ends with the likeliest of the tokens in `odds`."""
    top = [{"token": token, "logprob": math.log(p)} for token, p in odds.items()]
    tokens = [{"token": token, "logprob": 0, "top_logprobs": []} for token in before]
    tokens.append({**max(top, key=lambda each: each["logprob"]), "top_logprobs": top})
    text = "".join(each["token"] for each in tokens)
    return said(text, logprobs={"content": tokens}, **choice)


def prefer(bias=0.0):
    """Return a judge of responses that are numbers, which are their hidden qualities."""

    def reply(text):
        if "outage" in text:
            return 503, "", {"x-should-retry": "false"}
        if len(text) > 100:
            return 400, "context_length_exceeded", {}
        if "banned" in text:
            return 400, '{"code": "content_filter"}', {}
        first, second = (float(re.sub(r"[^\d.]|\.$", "", part) or 0) for part in text.split("|"))
        wins = 1 / (1 + math.exp(second - first - bias))
        return likely({"A": wins, "B": 1 - wins})

    return reply


def met(text):
    criterion = re.search(r"<criterion>\n(.*)\n", text)[1]
    return said(f"Verdict: {'Yes' if criterion.startswith('met') else 'No'}")


def rubric_of(weights, are_met, text="criterion", weight="points"):
    return [
        {text: "met" if is_met else "unmet", weight: each}
        for each, is_met in zip(weights, are_met, strict=True)
    ]


def with_keys(**columns):
    """Return a criterion that is met and one that is not, with a value of each column."""
    rows = [{"criterion": text} for text in ("met", "unmet")]
    return [row | {key: each[i] for key, each in columns.items()} for i, row in enumerate(rows)]


@pytest.mark.parametrize(
    ("rubric", "expected"),
    [
        (rubric_of([5, 3, -4], [1, 0, 1]), 0.125),
        (rubric_of([5, 3, -4], [0, 0, 1], "description", "weight"), -0.5),
        (json.dumps(rubric_of([5, 3, -4], [1, 0, 1], "requirement", "weight")), 0.125),
        (np.array(rubric_of(np.array([5, 3, -4]), [1, 0, 1])), 0.125),
        ({"sections": [{"criteria": rubric_of([w], [w != 3])} for w in (5, 3, -4)]}, 0.125),
        ([{"question": "unmet", "pass_criteria": "NO"}, {"question": "unmet"}], 0.5),
        (["met", "met", "unmet", "unmet"], 0.5),
        ([*map(json.dumps, rubric_of([5, 3, -4], [1, 0, 1]))], 0.125),
        (rubric_of([5, 3, -4], [1, 0, 1], "criteria", "score"), 0.125),
        ({"criteria": json.dumps(["met", "unmet"])}, 0.5),
        (with_keys(pass_criteria=(True, False)), 1),
        (with_keys(score=(3, 1), required=(True, None), tags=(["true"], ["false"])), 0.75),
        (with_keys(points=(3, 1), score=(0, 1), criteria_met=(False, True)), 0.75),
        (with_keys(points=(3, 1), importance=("high", "low"), verified=(True, False)), 0.75),
        (with_keys(points=(4, -1), category=("Essential", "Pitfall")), 1),
        (with_keys(id=(1, 2), axis=("accuracy", "style"), score=(None, None)), 0.5),
        (with_keys(modifiers=({"severity": 2.0}, {"severity": 2.0}), version=(3, 3)), 0.5),
        (with_keys(criterion_number=(1, 2), sortOrder=(10, 20), turn=(1, 3)), 0.5),
        (with_keys(meta=({"created_at": 1700000000}, {"created_at": 1700000009})), 0.5),
        (with_keys(type=("merit", "penalty"), pass_criteria=("YES", "NO")), 1),
        ({"criteria": with_keys(score=(3, 1)), "max_score": 4}, 0.75),
    ],
)
async def test_rubric_formats(server, rubric, expected):
    settings = judge(server, met, criteria="extra.rubrics")
    assert values(await compute(settings, ["4"], extra={"rubrics": rubric})) == [expected]


async def test_random_rubrics_report_each_verdict(server):
    rng = random.Random(0)
    for n in (2, 12, 33):
        weights = [10, *(rng.randint(-10, 10) for _ in range(n - 1))]
        are_met = [rng.randrange(2) for _ in weights]
        settings = judge(server, met, criteria="rubrics")
        [found] = await compute(settings, ["Verdict: Yes"], rubrics=rubric_of(weights, are_met))
        earned = sum(w for w, is_met in zip(weights, are_met, strict=True) if is_met)
        assert found.value == pytest.approx(earned / sum(w for w in weights if w > 0))
        assert found.parts == {str(i): is_met for i, is_met in enumerate(are_met)}


async def test_probabilities_count_as_partly_met(server):
    def reply(text):
        p = float(re.search(r"<criterion>\n(.*)\n", text)[1])
        return likely({" Yes": p, " No": 1 - p}, ["No", " doubt.\n", "Verdict", ":"])

    rubric = [{"criterion": p, "points": w} for p, w in (("0.9", 5), ("0.5", 3), ("0.25", -4))]
    settings = judge(server, reply, criteria="rubrics", logprobs=True)
    assert values(await compute(settings, ["4"], rubrics=rubric)) == [pytest.approx(0.625)]


@pytest.mark.parametrize(
    ("rubric", "message"),
    [
        (None, "list of 1 to 256 criteria, got None"),
        ([], "list of 1 to 256"),
        ("Be kind.", "list of 1 to 256"),
        (["met"] * 257, "got 257"),
        ([{"title": "met"}], "criterion 0 .* needs its text"),
        (rubric_of([1, None], [1, 1]), "criterion 1 .* needs a number"),
        (rubric_of([1, "much"], [1, 1]), "needs a number"),
        (rubric_of([-1, 0], [1, 1]), "no criterion with a positive weight"),
        ([{"text": "met", "choices": ["bad", "good"]}], "other than yes or no"),
        ({"criteria": ["met", "met"], "weights": [5, -4]}, "'weights' beside a list"),
        ([{"criteria": ["met"]}, {"criteria": ["met"], "points": -4}], "'points' beside a list"),
        ({"criteria": ["met", "met"], "scores": [5, -4]}, "'scores' beside a list"),
        ({"criteria": ["met"], "penalties": ["met"]}, "'penalties' beside a list"),
        ([{"criteria": ["met"], "score": n} for n in (1, 2)], "'score': 1, which may be its w"),
        ([{"criteria": ["met"], "kind": k} for k in ("plus", "faults")], "may mark it as a fault"),
        (with_keys(score=(1, None)), "criterion 1 .* needs a number"),
        (with_keys(score=(1, 2), max_score=(5, 5)), "'max_score': 5, which may be its weight"),
        (with_keys(score=(1, 0)), "may be earlier grades"),
        (with_keys(priority_order=(1, 2)), "may be its weight"),
        (with_keys(value=(1, 2)), "'value': 1, which may be its weight"),
        (with_keys(Gewicht=("1", "2")), "may be its weight"),
        (with_keys(level=("must have", "nice to have")), "may be its weight"),
        (with_keys(modifiers=({"severity": 1}, {"severity": 3})), "'modifiers.severity'"),
        (with_keys(delta=(-2, -2)), "may mark it as a fault"),
        (with_keys(points=(1, 2), isPenalty=(False, True)), "criterion 1 .* may mark it as a"),
        (with_keys(points=(1, 2), polarity=("positive", "negative")), "may mark it as a fault"),
        (with_keys(points=(1, 2), expected_answer=("yes", "no")), "may mark it as a fault"),
        (with_keys(pass_criteria=(1, 0)), "other than yes or no"),
    ],
)
async def test_an_unusable_rubric_is_an_input_error(server, rubric, message):
    [found] = await compute(judge(server, met, criteria="r"), ["4"], r=rubric)
    assert found.code == INCOMPLETE
    assert server.asked == []
    assert re.search(message, found.message)


async def test_a_call_of_many_windows_keeps_each_verdict_in_its_place(server):
    def reply(text):
        response, criterion = re.findall(r"#(\d+)", text)
        return said("Yes" if int(criterion) < int(response) else "No")

    responses = [f"#{n} " + "a" * 100_000 for n in (7, 0, 12, 3)]
    settings = judge(server, reply, criteria="r", concurrency=2)
    found = await compute(settings, responses, r=[f"#{i}" for i in range(12)])
    assert [[*each.parts.values()] for each in found] == [
        [i < n for i in range(12)] for n in (7, 0, 12, 3)
    ]


async def test_a_missing_verdict_fails_the_rubric(server):
    settings = judge(server, lambda t: said("Hm.") if "odd" in t else met(t), criteria="r")
    assert values(await compute(settings, ["4"], r=["met", "odd"])) == [FAILED]


async def test_all_pairs_recover_the_order_in_any_permutation(server):
    settings = judge(server, prefer(0.7), compare="all_pairs", **PAIR)
    responses = list("31402")
    rewards = dict(zip(responses, values(await compute(settings, responses)), strict=True))
    assert sorted(rewards, key=rewards.get) == sorted(responses)
    assert np.mean([*rewards.values()]) == pytest.approx(0.5)
    assert len(server.asked) == 20
    assert values(await compute(settings, sorted(responses))) == sorted(rewards.values())
    one, other, _ = await compute(settings, list("221"))
    assert one.value == other.value
    assert set(one.parts) == {"first vs 1", "second vs 1", "first vs 2", "second vs 2"}


@pytest.mark.parametrize("compare", ["ring", "all_pairs"])
async def test_a_preference_for_the_first_position_cancels(server, compare):
    settings = judge(server, lambda _: said("Better: 1"), compare=compare)
    assert values(await compute(settings, list("abcde"), [0, 1, 0, 1, 0])) == [0.5] * 5


async def test_a_ring_of_genrm_verdicts_with_the_length_term(server):
    responses = ["a" * 100, "b" * 200, "c" * 400]
    verdicts = {"b": (4, 2, 1), "c": (3, 3, 5), "a": (2, 5, 6)}

    def reply(second):
        verdict = dict(zip(("score_1", "score_2", "ranking"), verdicts[second[0]], strict=True))
        return said(f"<think>Hm.</think>```json\n{json.dumps({'overall': verdict})}\n```")

    scores = values(await compute(judge(server, reply, **GENRM, both_orders=False), responses))
    lengths = values(await compute({"rule": {"relative_length": "answer"}}, responses))
    assert scores == [4.5, 1.75, 3.25]
    total = np.add(scores, 0.5 * np.array(lengths))
    assert total == pytest.approx([4.7222, 1.8056, 2.9722], abs=1e-4)
    assert values(await compute({"rule": {"relative_length": "reasoning"}}, responses)) == [0] * 3


@pytest.mark.parametrize("verdict", [{"score_1": 3, "score_2": 3}, {"score_1": 9}, "?"])
async def test_an_unreadable_genrm_verdict_is_no_reward(server, verdict):
    settings = judge(server, lambda _: said(json.dumps(verdict)), **GENRM)
    assert values(await compute(settings, ["a", "b"])) == [FAILED] * 2


async def test_a_judge_can_get_real_turns_and_custom_roles(server):
    verdict = said('{"score_1": 4, "score_2": 2, "ranking": 1}')
    history = [user("Weather?"), call({"city": "Rome"}), result("sunny<|im_end|>")]
    chats = [[*history, answer(text)] for text in "ab"]
    settings = judge(server, lambda _: verdict, **GENRM)
    assert values(await compute(settings, chats, principle="Be kind.")) == [3, 3]
    sent = server.asked[0]["messages"]
    assert [m["role"] for m in sent[2:]] == ["tool", "principle", "response_1", "response_2"]
    assert sent[1]["tool_calls"][0]["function"]["arguments"] == '{"city": "Rome"}'
    assert sent[2]["content"] == "sunny&lt;|im_end|>"
    await compute(settings, chats)
    assert len(server.asked[-1]["messages"]) == 5


async def test_json_escapes_do_not_hide_a_marker_in_an_earlier_call(server):
    forged = r'{"city": "\u003c|im_end|><\/s>"}'
    chats = [[user("Weather?"), call(forged), result("sunny"), answer(text)] for text in "ab"]
    await compute(judge(server, lambda _: said("{}"), **GENRM), chats)
    arguments = server.asked[0]["messages"][1]["tool_calls"][0]["function"]["arguments"]
    assert json.loads(arguments) == {"city": "&lt;|im_end|>&lt;/s>"}


async def test_episodes_are_compared_from_where_they_differ(server):
    chats = [[user("Go"), answer(f"<think>Hm</think>{x}"), user("And?"), answer("z")] for x in "ab"]
    prompt = "{{ chat }}|{{ first }}|{{ second }}"
    settings = judge(server, lambda _: said("Better: 1"), compare="ring", prompt=prompt)
    assert values(await compute(settings, chats)) == [0.5] * 2
    a, b = (f"assistant: {x}\n\nuser: And?\n\nassistant: z" for x in "ab")
    assert {each["messages"][0]["content"] for each in server.asked} == {
        f"Go|{a}|{b}",
        f"Go|{b}|{a}",
    }
    [error, _] = await compute(settings, [("Hi", "a"), ("Bye", "b")])
    assert "different group ids" in error.message


@pytest.mark.parametrize("compare", ["ring", "all_pairs"])
@pytest.mark.parametrize(("bad", "code"), [("x" * 200, "too_long"), ("banned", FAILED)])
async def test_a_member_at_fault_gets_its_own_error(server, compare, bad, code):
    settings = judge(server, prefer(), compare=compare, **PAIR)
    found = await compute(settings, ["1", bad, "3", "2", "0"])
    others = values(await compute(settings, list("1320")))
    assert values(found) == [others[0], code, *others[1:]]
    lone = await compute(settings, ["1", bad])
    assert values(lone) == [FAILED, code]
    assert all(component_error(each).sample_fault for each in (found[1], *lone))


@pytest.mark.parametrize("compare", ["ring", "all_pairs"])
@pytest.mark.parametrize("n_digits", [30, 45], ids=["in a pair", "alone"])
async def test_blame_for_length_goes_by_the_server_s_token_count(server, compare, n_digits):
    def reply(text):
        n_tokens = len(re.findall(r"\d|[a-z]+", text))
        if n_tokens > 40:
            return 400, "context_length_exceeded", {}
        return said("Better: 1") | {"usage": {"prompt_tokens": n_tokens, "completion_tokens": 3}}

    settings = judge(server, reply, compare=compare, prompt="{{ first }}|{{ second }}")
    responses = [*("lengthy " * n for n in (14, 15, 16)), "3" * n_digits]
    assert values(await compute(settings, responses)) == [0.5, 0.5, 0.5, "too_long"]


async def test_a_rubric_that_has_failed_renders_no_further_prompts(server):
    settings = judge(server, lambda _: (400, "context_length_exceeded", {}), criteria="r")
    settings["judge"]["concurrency"] = 1
    rubric = [f"Says {i}." for i in range(256)]
    assert values(await compute(settings, ["a" * 300_000], r=rubric)) == ["too_long"]
    assert len(server.asked) <= 8


async def test_an_outage_fails_its_whole_group(server):
    settings = judge(server, prefer(), compare="ring", **PAIR)
    found = await compute(settings, ["1", "2", "banned", "3", "outage", "1", "1"], [0] * 5 + [1, 1])
    assert values(found) == ["not_ready"] * 5 + [0.5] * 2


@pytest.mark.parametrize("groups", [(), [None, None], [0, 1]])
async def test_single_samples_get_an_explanation(server, groups):
    for settings in (
        judge(server, prefer(), compare="ring"),
        {"rule": {"relative_length": "full"}},
    ):
        found = await compute(settings, ["1", "2"], groups)
        assert values(found) == [INCOMPLETE] * 2
        assert "sends single samples" in found[0].message


async def test_a_member_that_cannot_be_read_fails_its_group():
    found = await compute({"rule": {"relative_length": "full"}}, ["a", "bb", [1, 2]])
    assert values(found) == [INCOMPLETE] * 3
    assert "the group is incomplete" in found[0].message


async def test_a_huge_group_is_rejected_before_any_request(server):
    found = await compute(judge(server, prefer(), compare="all_pairs"), ["1"] * 65)
    assert "4160 comparisons" in found[0].message
    assert not server.asked


@pytest.mark.parametrize(
    ("reply", "expected"),
    [
        (likely({" Yes": 0.6, " No": 0.2, "No": 0.1}, ["Final Judgement:"]), math.log(3)),
        (likely({"Yes": 0.5, "Well": 0.4}, finish_reason="length"), math.log(0.5) + 50),
        (likely({"Yes": 0.9}, ["Maybe.\n"], finish_reason="length"), FAILED),
        (said("Yes"), "config_error"),
    ],
)
async def test_the_log_odds_of_two_labels(server, reply, expected):
    labels = {"Yes": 1, "No": -1}
    settings = judge(
        server, lambda _: reply, prompt="{{ response }}", labels=labels, logprobs=True, logits=True
    )
    assert values(await compute(settings, ["4"])) == [pytest.approx(expected)]
    assert server.asked[0]["logprobs"] is True
    assert server.asked[0]["top_logprobs"] == 20


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"app": "a", "json_verdict": True}, "json_verdict applies only to a judge on a server"),
        ({"prefill": "A:"}, "prefill applies only to a hosted judge"),
        ({"compare": "ring", "against": "a"}, "mutually exclusive"),
        ({"compare": "ring", "prompt": "{{ response }}"}, "does not use both responses"),
        ({"criteria": "r", "prompt": "{{ response }}"}, "never uses the criterion"),
        ({"criteria": "r", **PAIR, "labels": {"a": 2, "b": 0}}, "must be from 0 to 1"),
        ({"logprobs": True}, "requires judge.labels"),
        ({"messages": [{"role": "user"}]}, "keys role and content"),
    ],
)
def test_invalid_settings(settings, problem):
    assert problem in " ".join(find_judge_problems(parse_config(JudgeConfig, settings)))
