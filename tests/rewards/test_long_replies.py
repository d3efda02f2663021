"""Long replies of an external judge, and the limit on a body's size."""

import json
import math

import pytest
from support.judge_server import judge_server, said

from cluster.config import JudgeConfig
from cluster.data.response import Response
from cluster.rewards.judge import Judge
from cluster.rewards.judges import bodies
from cluster.rewards.judges.verdict import JudgeCall

YES_NO = {"prompt": "{{ response }}", "labels": {"Yes": 1, "No": 0}}
SMALL_LIMIT = 20_000


@pytest.fixture
def server():
    with judge_server() as found:
        yield found


@pytest.fixture
def small_limits(monkeypatch):
    monkeypatch.setattr(bodies, "MAX_BODY_BYTES", SMALL_LIMIT)
    monkeypatch.setattr(bodies, "MAX_LOGPROBS_BODY_BYTES", SMALL_LIMIT)


def make_token(odds):
    """Return one position, at which the first of `odds` was generated."""
    top = [
        {"token": text, "logprob": math.log(p), "bytes": list(text.encode())}
        for text, p in odds.items()
    ]
    return top[0] | {"top_logprobs": top}


def reason(n_tokens):
    """Return a reply with 20 alternatives for each token of its reasoning. Its reward is 0.6."""
    word = make_token({" therefore": 0.5} | {f" word{i}": 0.02 for i in range(19)})
    verdict = [make_token({"\n": 1}), make_token({"Yes": 0.6, "No": 0.4})]
    tokens = [word] * n_tokens + verdict
    return said(" therefore" * n_tokens + "\nYes", logprobs={"content": tokens})


async def rate(server, text, logprobs=True):
    judge = Judge(JudgeConfig(url=server.url, logprobs=logprobs, **YES_NO))
    response = Response([{"role": "user", "content": "Hi"}], text)
    [result] = (await judge.score([response], [[0]], JudgeCall())).values()
    return result


@pytest.mark.thorough
async def test_a_reply_of_16384_tokens_arrives(server):
    server.replies = [reason(16_384)]

    assert await rate(server, "hard") == pytest.approx(0.6)
    assert len(server.asked) == 1


@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize("logprobs", [False, True])
async def test_a_reply_beyond_the_limit_is_bought_once(server, logprobs):
    server.replies = [reason(100), reason(1)]

    error = await rate(server, "hard", logprobs)

    assert error.sample_fault
    assert "sent a reply of more than" in error.message
    assert ("top_logprobs" in error.message) == logprobs
    assert len(server.asked) == 2, "the sample and the control"


@pytest.mark.usefixtures("small_limits")
async def test_no_sample_is_blamed_if_the_control_is_beyond_the_limit_too(server):
    server.replies = [reason(100)]

    error = await rate(server, "hard")

    assert error.code == "config_error"
    assert "sent a reply of more than" in error.message


@pytest.mark.usefixtures("small_limits")
async def test_a_reply_of_exactly_the_limit_arrives(server):
    server.replies = [json.dumps(reason(1)).ljust(SMALL_LIMIT)]

    assert await rate(server, "easy") == pytest.approx(0.6)


@pytest.mark.usefixtures("small_limits")
async def test_an_error_beyond_the_limit_keeps_its_status(server):
    server.replies = [(503, "x" * 2 * SMALL_LIMIT, {}), reason(1)]

    assert await rate(server, "easy") == pytest.approx(0.6)


@pytest.mark.usefixtures("small_limits")
async def test_a_page_beyond_the_limit_blames_no_sample(server):
    server.replies = ["<html>".ljust(2 * SMALL_LIMIT), reason(1)]

    assert await rate(server, "easy") == pytest.approx(0.6)
