"""Functions in processes with limits, and judges behind a server: a value or an error for each."""

import asyncio
import json
import threading
import time

import numpy as np
import psutil
import pytest
from support.judge_server import judge_server, said

from cluster import ClusterConfig
from cluster.errors import ConfigError
from cluster.rewards import judge as judging
from cluster.rewards.components import Components, Question
from cluster.rewards.plan import RewardPlan
from cluster.settings import parse_config

FUNCTION, AWAITED = "support.reward_functions:as_asked", "support.reward_functions:awaited"
FAILED, INCOMPLETE, LATE = "scoring_failed", "incomplete_input", "deadline_exceeded"
CHAT = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "abc"}]


class Reward:
    """With these settings. last: the last component it gave.  tokens: as counted for metrics."""

    def __init__(self, **settings):
        plan = RewardPlan.of(parse_config(ClusterConfig, {"rewards": {"own": settings}}))
        self.tokens = []
        self.components = Components(plan, lambda *counted: self.tokens.append(counted))

    async def ask(self, chats_with_fields, seconds=None):
        """Of each its value, or the code of its error."""
        questions = [Question(chat, fields, {"own"}) for chat, fields in chats_with_fields]
        answers = await self.components.answer(questions, seconds and time.monotonic() + seconds)
        found = [answer["own"] for answer in answers]
        assert all((one.value is None) == bool(one.code) == bool(one.message) for one in found)
        self.last = found[-1]
        return [one.code or one.value for one in found]

    def of(self, *responses, seconds=None, **fields):
        return self.ask([(("Hi", response), fields) for response in responses], seconds)

    def doing(self, *actions, seconds=None):
        return self.ask([(CHAT, {"do": action}) for action in actions], seconds)


async def test_only_chats_that_end_with_an_answer_are_judged():
    templated = "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\nabc<|im_end|>\n"
    chats = [CHAT, templated, CHAT[:1], [], np.array([1, 2]), "of no template"]
    found = await Reward(rule={"exact": {}}).ask([(chat, {"answer": "abc"}) for chat in chats])
    assert found == [1, 1, "invalid_input", "invalid_input", INCOMPLETE, INCOMPLETE]


async def test_a_function_gets_the_response_its_chat_and_the_rows_fields():
    reward = Reward(call=FUNCTION)
    assert await reward.doing("length", "prompt", "true") == [3, 2, 1]
    assert await reward.of("abc", response="a name that is taken") == [INCOMPLETE]
    assert reward.last.source == f"call {FUNCTION}"


async def test_a_response_that_breaks_a_function_costs_only_itself():
    reward = Reward(call=FUNCTION, timeout_s=0.5, memory_mib=1024)
    broken = ["hang", "hang up", "die", "exit", "grow", "text", "none", "nan", "refuse"]
    assert await reward.doing("length", *broken, "prompt") == [3, *[FAILED] * len(broken), 2]
    assert await reward.doing("ask a server", "true") == ["not_ready", 1], "not for `if_failed`"


async def test_what_a_function_says_of_its_error_stays_in_the_log(capfd):
    reward = Reward(call=FUNCTION)
    assert await reward.doing("a secret") == [FAILED]
    assert reward.last.message == "it raised KeyError; the log of the deployment Rewards says more"
    assert "KeyError: 'a secret' (" in capfd.readouterr().err


async def test_a_process_that_others_kill_costs_no_reward():
    others = set(psutil.Process().children())
    reward = Reward(call=FUNCTION)
    (worker,) = set(psutil.Process().children()) - others
    worker.kill()
    assert await reward.of("a", "ab") == [1, 2]


async def test_asynchronous_functions_wait_together_and_fail_alone():
    assert await Reward(call=AWAITED).doing(*["wait for 60"] * 60) == [3] * 60
    reward = Reward(call=AWAITED, timeout_s=1)
    for endless in ("wait for 60", "hang"):
        assert await reward.doing("length", endless, "length") == [3, FAILED, 3]


async def test_the_deadline_ends_what_runs_and_what_waits():
    reward = Reward(call=FUNCTION)
    assert await reward.doing("length", "hang", "length", seconds=0.5) == [3, LATE, LATE]
    assert await reward.of("a") == [1]


async def test_what_nobody_waits_for_any_more_holds_up_no_one():
    reward = Reward(call=FUNCTION, timeout_s=1)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(reward.doing(*["hang"] * 1000), 0.1)
    assert await reward.of("a", seconds=100) == [1]


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"call": "support.nowhere:f"}, "No module named 'support.nowhere'"),
        ({"call": "support.reward_functions:f"}, "has no attribute 'f'"),
        ({"call": "support.reward_functions:arrived"}, "is a list, not a function"),
        ({"judge": {"key_variable": "NO_SUCH_KEY"}}, "NO_SUCH_KEY, which holds no key"),
    ],
)
def test_what_the_environment_lacks_is_refused_at_the_start(settings, why):
    with pytest.raises(ConfigError, match=why):
        Reward(**settings)


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(judging, "FIRST_PAUSE_S", 0.01)
    with judge_server() as found:
        yield found


def judge(server, *replies, **settings):
    server.replies = list(replies) or server.replies
    return Reward(judge={"url": server.url, **settings})


async def test_a_judge_is_shown_the_chat_and_the_response_and_its_tokens_are_counted(server):
    reward = judge(server, model="m", options={"max_tokens": 5})
    assert await reward.of("Four.") == [7]
    (message,) = server.asked[0].pop("messages")
    assert "<chat>\nHi\n</chat>\n\n<response>\nFour.\n</response>" in message["content"]
    assert (server.asked, reward.tokens) == ([{"model": "m", "max_tokens": 5}], [("own", 7, 3)])


async def test_a_prompt_of_ones_own_knows_the_rows_fields(server):
    reward = judge(server, prompt="{{ chat }}|{{ response }}|{{ answer }}")
    chat = ([*CHAT, CHAT[0]], "{{ x }}")
    assert await reward.ask([(chat, {"answer": 4}), (chat, {})]) == [7, INCOMPLETE]
    question = server.asked[0]["messages"][0]["content"]
    assert question == "user: Hi\n\nassistant: abc\n\nuser: Hi|{{ x }}|4"


SIGNED, IN_JSON, PAIR = {"range": [-5, 5]}, {"json_verdict": True}, {"against": "chosen"}
RUBRIC = {"rubric": {"right": {"text": "Is it?", "range": [0, 10], "weight": 3}, "clear": {}}}
VERDICTS = [
    ({}, {"Good.\nScore: 10": 10, "**Score: 8**": 8, "Score: 3\nNo:\nScore: 7.5/10.": 7.5}),
    (SIGNED, {"Score: -3": -3, "Score: \u22120.5": -0.5, "Score: .5": 0.5, "Score - 3": 3}),
    (IN_JSON, {'{"reason": "right", "score": 9}': 9, '```json\n{"score": 2}\n```': 2}),
    (RUBRIC, {'{"right": 10, "clear": 5}': 1, '{"right": 5, "clear": 1}': 0.375}),
]
NO_VERDICTS = [
    ({}, ["Score (1-10): 8", "Score: 11", "Score: 1e9", "I cannot rate this.", "", None]),
    (SIGNED, ["Score: -7"]),
    (IN_JSON, ['{"reason": "right", "score": true}', '{"reason": "Score: 9"}', '{"reason": "ri']),
    (RUBRIC, ['{"right": 5}', '{"right": 5, "clear": null}', '{"right": 5, "clear": 6}']),
    (RUBRIC, ['{"right": "yes", "clear": 4}', "right: 5, clear: 4"]),
]


@pytest.mark.parametrize(("settings", "verdicts"), VERDICTS)
async def test_a_verdict_is_read_as_models_write_it(server, settings, verdicts):
    for text, value in verdicts.items():
        assert await judge(server, said(text), **settings).of("4") == [value], text
    assert len(server.asked) == len(verdicts)


@pytest.mark.parametrize(("settings", "texts"), NO_VERDICTS)
async def test_what_is_no_verdict_is_asked_again_and_never_a_number(server, settings, texts):
    for text in texts:
        assert await judge(server, said(text), attempts=2, **settings).of("4") == [FAILED], text
    assert len(server.asked) == 2 * len(texts)


async def test_a_rubrics_reward_is_the_weighted_mean_and_keeps_each_score(server):
    parts, mean = {"right": 5, "clear": 4}, 0.75 * 5 / 10 + 0.25 * (4 - 1) / (5 - 1)
    reward = judge(server, said(json.dumps(parts)), **RUBRIC)
    await reward.of("4")
    assert reward.last.record() == {"value": mean, "source": "judge default", "parts": parts}
    question = server.asked[0]["messages"][0]["content"]
    assert "right, from 0 to 10: Is it?\nclear, from 1 to 5: " in question


@pytest.mark.parametrize(("settings", "keys"), [(IN_JSON, ["score"]), (RUBRIC, ["right", "clear"])])
async def test_json_is_asked_for_by_a_schema(server, settings, keys):
    await judge(server, **settings).of("4")
    schema = server.asked[0]["response_format"]["json_schema"]["schema"]
    assert schema["required"] == ["reason", *keys]


@pytest.mark.parametrize(("settings", "form"), [({}, "Better: %s"), (IN_JSON, '{"better": "%s"}')])
async def test_a_pair_is_judged_in_both_orders(server, settings, form):
    def prefers_four_or_else_the_first(asked):
        question = asked["messages"][0]["content"]
        first, second = (question.split(f"<response_{n}>\n")[1][0] for n in (1, 2))
        return said(form % ("tie" if first == second else "2" if second == "4" else "1"))

    pair = judge(server, prefers_four_or_else_the_first, **PAIR, **settings)
    assert await pair.of("4", "5", "6", chosen="5") == [1, 0.5, 0.5]
    assert await pair.of("5", chosen="4") == [0]
    assert await pair.of("5") == await pair.of("5", chosen=["4"]) == [INCOMPLETE]
    server.replies = [said(form % 3)]
    assert await pair.of("9", chosen="9") == [FAILED]


@pytest.mark.parametrize("usage", [None, {}, {"prompt_tokens": None}])
async def test_a_server_need_not_count_tokens(server, usage):
    assert await judge(server, said("Score: 3") | {"usage": usage}).of("4") == [3]


FAULTS = {
    "wait a moment": (429, {"error": "slow down"}, {"Retry-After": "0.01"}),
    "wait for a date": (429, {}, {"Retry-After": "Sun, 20 Dec 2026 18:00:00 GMT"}),
    "starting": (503, "starting", {}),
    "crashed": (500, "", {}),
    "no JSON": "<html>",
    "no object": [],
    "no choice": {"choices": []},
    "cut off": said("Score: 3", finish_reason="length"),
    "hung up": None,
}


@pytest.mark.parametrize("fault", FAULTS.values(), ids=FAULTS)
async def test_after_a_fault_that_may_pass_the_judge_is_asked_again(server, fault):
    assert await judge(server, fault, fault, said("Score: 4")).of("4") == [4]


@pytest.mark.parametrize("status", [302, 400, 401, 404])
async def test_a_refusal_is_an_error_at_once_without_the_key(server, monkeypatch, status):
    monkeypatch.setenv("KEY", " secret\n")
    reward = judge(server, (status, "wrong secret", {"Location": "/other"}), key_variable="KEY")
    assert await reward.of("4") == ["config_error"]
    assert f"answered {status}: 'wrong ***'" in reward.last.message
    assert [headers["Authorization"] for headers in server.headers] == ["Bearer secret"]


async def test_a_refused_question_is_at_fault_only_where_others_were_answered(server):
    reward = judge(server, (400, "no such option", {}), said("Score: 3"), (400, "too long", {}))
    assert [await reward.of(text) for text in "abc"] == [["config_error"], [3], [FAILED]]


async def test_a_silent_judge_gets_few_requests_and_is_not_waited_for_too_long(server):
    speaks = threading.Event()
    reward = judge(server, lambda _: speaks.wait() and said("Score: 7"), concurrency=3)
    while len(server.asked) < 3:
        assert await reward.of(*"abcde", seconds=0.2) == [LATE] * 5
    assert len(server.asked) == 3
    assert await judge(server, timeout_s=0.2).of("4") == ["not_ready"]
    speaks.set()
    assert await reward.of(*"abcde") == [7] * 5


async def test_equal_questions_are_asked_once_and_no_error_is_kept(server):
    reward = judge(server, cache=2, attempts=1)
    for responses, n_requests in (("aab", 2), ("ab", 2), ("c", 3), ("a", 4)):
        assert await reward.of(*responses) == [7] * len(responses)
        assert len(server.asked) == n_requests
    server.replies = [said("?"), said("Score: 2")]
    assert [await reward.of("d"), await reward.of("d")] == [[FAILED], [2]]
