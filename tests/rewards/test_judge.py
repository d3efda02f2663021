"""A judge behind a server on this machine: what is asked, how answers are read, and faults."""

import asyncio
import json
import time
from functools import partial

import aiohttp
import pytest
from support.judge_server import hang_up, judge_server, said

from cluster.config import JudgeConfig
from cluster.errors import ConfigError, RewardError
from cluster.rewards import judge as module
from cluster.rewards.judge import Judge
from cluster.rewards.rules import Response
from cluster.settings import parse_config

CHAT = [{"role": "user", "content": "What is 2 + 2?"}]
KEY = "secret-key"


@pytest.fixture
def server():
    with judge_server() as found:
        yield found


@pytest.fixture
def judge(server, monkeypatch):
    """`judge(attempts=1)`: one of the server, with these settings."""
    monkeypatch.setattr(module, "FIRST_PAUSE_S", 0.01)
    # A judge keeps its connections as long as its process lives; here its event loop ends sooner.
    monkeypatch.setattr(aiohttp, "TCPConnector", partial(aiohttp.TCPConnector, force_close=True))

    def make(count=lambda *_: None, **settings):
        return Judge(parse_config(JudgeConfig, {"url": server.url, **settings}), count)

    return make


async def ask(judge, *texts, seconds=None, messages=CHAT, **fields):
    """Rewards, or codes of errors."""
    deadline = None if seconds is None else time.monotonic() + seconds
    found = await judge.results([Response(messages, text, fields) for text in texts], deadline)
    return [one.code if isinstance(one, RewardError) else one for one in found]


async def test_the_default_prompt_has_the_chat_and_the_response(judge, server):
    counted = []
    assert await ask(judge(lambda *tokens: counted.append(tokens), model="m"), "Four.") == [7]
    (asked,) = server.asked
    (message,) = asked.pop("messages")
    assert asked == {"model": "m"}
    assert "<chat>\nWhat is 2 + 2?\n</chat>" in message["content"]
    assert "<response>\nFour.\n</response>" in message["content"]
    assert counted == [(7, 3)]


async def test_a_prompt_of_ones_own_knows_the_rows_fields(judge, server):
    chat = [*CHAT, {"role": "assistant", "content": "4"}, {"role": "user", "content": "Sure?"}]
    own = judge(prompt="{{ chat }}|{{ response }}|{{ answer }}", options={"max_tokens": 5})
    assert await ask(own, "{{ x }}", messages=chat, answer=4) == [7]
    assert server.asked[0]["max_tokens"] == 5
    assert server.asked[0]["messages"][0]["content"] == (
        "user: What is 2 + 2?\n\nassistant: 4\n\nuser: Sure?|{{ x }}|4"
    )
    assert await ask(own, "4") == ["incomplete_input"], "the row has no answer"


@pytest.mark.parametrize(
    ("text", "reward"),
    [
        ("Good.\nScore: 10", 10),
        ("**Score: 8**", 8),
        ("Score: 3\nOn reflection:\nScore: 7.5/10.", 7.5),
        ("Score (1-10): 8", None),
        ("Score: 11", None),
        ("Score: 1e9", None),
        ("I cannot rate this.", None),
        ("", None),
        (None, None),
    ],
)
async def test_only_a_verdict_is_a_number(judge, server, text, reward):
    server.replies = [said(text)]
    expected = ["scoring_failed"] if reward is None else [reward]
    assert await ask(judge(attempts=2), "4") == expected
    assert len(server.asked) == (2 if reward is None else 1)


@pytest.mark.parametrize(
    ("text", "reward"),
    [
        ("Score: -3", -3),
        ("Score: \u22120.5", -0.5),
        ("Score: .5", 0.5),
        ("Score - 3", 3),
        ("Score: -7", None),
    ],
)
async def test_a_verdict_keeps_its_sign_and_its_point(judge, server, text, reward):
    server.replies = [said(text)]
    expected = ["scoring_failed"] if reward is None else [reward]
    assert await ask(judge(attempts=1, range=[-5, 5]), "4") == expected


@pytest.mark.parametrize(
    ("text", "reward"),
    [
        ('{"reason": "right", "score": 9}', 9),
        ('```json\n{"reason": "", "score": 2}\n```', 2),
        ('{"reason": "right", "score": true}', None),
        ('{"reason": "Score: 9"}', None),
        ('{"reason": "ri', None),
    ],
)
async def test_a_verdict_as_json(judge, server, text, reward):
    server.replies = [said(text)]
    expected = ["scoring_failed"] if reward is None else [reward]
    assert await ask(judge(attempts=1, json_verdict=True), "4") == expected
    schema = server.asked[0]["response_format"]["json_schema"]["schema"]
    assert schema["required"] == ["reason", "score"]


RUBRIC = {
    "correct": {"text": "Is the sum right?", "range": [0, 10], "weight": 3},
    "clear": {"text": "Is it easy to follow?"},
}


async def test_a_rubrics_reward_is_the_weighted_mean_and_keeps_each_score(judge, server):
    server.replies = [said('{"reason": "so so", "correct": 5, "clear": 4}')]
    (found,) = await judge(rubric=RUBRIC).results([Response(CHAT, "4", {})], None)
    assert found == pytest.approx(0.75 * 5 / 10 + 0.25 * (4 - 1) / (5 - 1))
    assert found.parts == {"correct": 5, "clear": 4}
    (asked,) = server.asked
    question = asked["messages"][0]["content"]
    assert "correct, from 0 to 10: Is the sum right?\nclear, from 1 to 5: Is it easy" in question
    schema = asked["response_format"]["json_schema"]["schema"]
    assert schema["required"] == ["reason", "correct", "clear"]


@pytest.mark.parametrize(
    "text",
    [
        '{"reason": "", "correct": 5}',
        '{"reason": "", "correct": 5, "clear": null}',
        '{"reason": "", "correct": 5, "clear": 6}',
        '{"reason": "", "correct": "right", "clear": 4}',
        "correct: 5, clear: 4",
    ],
)
async def test_a_rubric_without_one_of_its_scores_is_no_reward(judge, server, text):
    server.replies = [said(text), said('{"correct": 10, "clear": 5}')]
    assert await ask(judge(rubric=RUBRIC), "4") == [1], "it is asked again"
    server.replies = [said(text)]
    assert await ask(judge(rubric=RUBRIC, attempts=2), "5") == ["scoring_failed"]


@pytest.mark.parametrize("json_verdict", [False, True])
async def test_a_pair_is_judged_in_both_orders(judge, server, json_verdict):
    async def prefers_four(request):
        """Or the first one, where neither is `4`."""
        question = (await request.json())["messages"][0]["content"]
        first, second = question.split("response_1>")[1], question.split("response_2>")[1]
        better = "tie" if first.strip("\n</") == second.strip("\n</") else "1"
        better = "2" if "4" in second and "4" not in first else better
        return said(json.dumps({"better": better}) if json_verdict else f"Better: {better}")

    server.replies = [prefers_four]
    pair = judge(against="chosen", json_verdict=json_verdict)
    assert await ask(pair, "4", "5", "six", chosen="5") == [1, 0.5, 0.5]
    assert await ask(pair, "5", chosen="4") == [0]
    assert await ask(pair, "5") == await ask(pair, "5", chosen=["4"]) == ["incomplete_input"]
    questions = [asked["messages"][0]["content"] for asked in server.asked]
    assert any("<response_2>\n5\n</response_2>" in question for question in questions)
    server.replies = [said("Better: 3")]
    assert await ask(judge(against="chosen", attempts=1), "4", chosen="9") == ["scoring_failed"]


async def test_a_server_need_not_count_tokens(judge, server):
    for usage in (None, {}, {"prompt_tokens": None}):
        server.replies = [said("Score: 3") | {"usage": usage}]
        assert await ask(judge(attempts=1), "4") == [3]


async def test_an_answer_that_was_cut_off_has_no_verdict(judge, server):
    server.replies = [said("Score: 3", finish_reason="length"), said("Score: 9")]
    assert await ask(judge(), "4") == [9]


@pytest.mark.parametrize(
    "fault",
    [
        (429, {"error": "slow down"}, {"Retry-After": "0.01"}),
        (429, {}, {"Retry-After": "Sun, 20 Dec 2026 18:00:00 GMT"}),
        (503, "starting", {}),
        (500, "", {}),
        (200, "<html>", {}),
        (200, {"choices": []}, {}),
        (200, [], {}),
        hang_up,
    ],
    ids=lambda fault: getattr(fault, "__name__", str(fault)),
)
async def test_what_may_pass_is_asked_again(judge, server, fault):
    server.replies = [fault, fault, said("Score: 4")]
    assert await ask(judge(), "4") == [4]


@pytest.mark.parametrize(
    ("status", "code"),
    [(401, "config_error"), (404, "config_error"), (302, "config_error"), (400, "config_error")],
)
async def test_a_refusal_is_an_error_at_once_without_the_key(
    judge, server, monkeypatch, status, code
):
    monkeypatch.setenv("JUDGE_KEY", f" {KEY}\n")
    server.replies = [(status, f"wrong key {KEY}", {"Location": "/elsewhere"})]
    (error,) = await judge(key_variable="JUDGE_KEY").results([Response(CHAT, "4")], None)
    assert (error.code, len(server.asked)) == (code, 1)
    assert f"answered {status}: 'wrong key ***'" in error.message
    assert server.headers[0]["Authorization"] == f"Bearer {KEY}"


async def test_a_refused_question_is_at_fault_only_where_others_were_answered(judge, server):
    server.replies = [(400, "no such option", {}), said("Score: 3"), (400, "too long", {})]
    asked = judge()
    assert [await ask(asked, text) for text in "abc"] == [["config_error"], [3], ["scoring_failed"]]


async def test_a_judge_that_stays_silent_ends_at_its_time_or_the_deadline(judge, server):
    async def silent(_):
        await asyncio.Event().wait()

    server.replies = [silent]
    assert await ask(judge(timeout_s=0.2), "4") == ["not_ready"]
    patient = judge()
    assert await ask(patient, "4", seconds=0.2) == ["deadline_exceeded"]


async def test_equal_questions_are_asked_once_and_no_error_is_kept(judge, server):
    kept = judge(cache=2, attempts=1)
    assert await ask(kept, "a", "a", "b") == [7, 7, 7]
    assert await ask(kept, "a", "b") == [7, 7]
    assert len(server.asked) == 2
    assert await ask(kept, "c") == await ask(kept, "a") == [7]
    assert len(server.asked) == 4, "the oldest was dropped"
    server.replies = [said("?"), said("Score: 2")]
    assert await ask(kept, "d") == ["scoring_failed"]
    assert await ask(kept, "d") == [2]


async def test_no_more_requests_at_a_time_than_allowed(judge, server):
    async def slow(_):
        await asyncio.sleep(0.01)
        return said("Score: 7")

    server.replies = [slow]
    assert await ask(judge(concurrency=3), *map(str, range(12))) == [7] * 12
    assert server.most == 3


@pytest.mark.parametrize(
    ("settings", "why"),
    [
        ({"key_variable": "NO_SUCH_KEY"}, "NO_SUCH_KEY, which holds no key"),
        ({"prompt": "{{ chat"}, "no valid template"),
        ({"pattern": "("}, "not valid"),
        ({"pattern": "score"}, "must have one group"),
    ],
)
def test_settings_that_cannot_work_are_refused(judge, settings, why):
    with pytest.raises(ConfigError, match=why):
        judge(**settings)
