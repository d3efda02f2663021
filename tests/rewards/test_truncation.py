"""A judge that read only a part of its prompt gives no reward, and a healthy one always does."""

import gzip
import json
import os
import re

import pytest
from support.judge_server import judge_server, said

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.data.failures import component_error
from cluster.data.files.reader import read_rows
from cluster.rewards.components import Components, Question
from cluster.rewards.judges import client as judge_client
from cluster.rewards.plan import RewardPlan

TOO_LONG = "too_long"
PROSE = "word " * 5000
CHINESE = "很长的回答" * 3000
CODE = "f(x[1]);" * 700
"""It has 5,600 tokens, but only 2,100 words."""
IN_TURNS = [
    {"role": "system", "content": "Be fair."},
    {"role": "user", "content": "{{ response }}"},
    {"role": "assistant", "content": "I have read it."},
    {"role": "user", "content": "Rate it."},
]


def count(text):
    return len(re.findall(r"[A-Za-z]+|\S", text))


def count_all(texts):
    return sum(map(count, texts))


def cut_at(limit):
    """Count like Ollama, which drops the oldest turns first, and then cuts the rest."""

    def count_read(texts):
        system, turns = (texts[:1], texts[1:]) if len(texts) > 1 else ([], texts)
        while len(turns) > 1 and count_all(system + turns) > limit:
            turns = turns[1:]
        return min(count_all(system + turns), limit)

    return count_read


def omit_cached():
    seen = [""]

    def count_new(texts):
        text = "\n".join(texts)
        n_cached = max(len(os.path.commonprefix([text, each])) for each in seen)  # noqa: RUF071
        seen.append(text)
        return count(text[n_cached:])

    return count_new


class Judged:
    """A judge whose server reports `count_tokens` of the texts of a request's messages."""

    def __init__(self, server, count_tokens, **settings):
        self.count_tokens = count_tokens
        server.replies = [self.reply]
        prompt = {} if "messages" in settings else {"prompt": "{{ response }}"}
        rewards = {"own": {"judge": {"url": server.url, **prompt, **settings}}}
        plan = RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": rewards}))
        self.components = Components(plan)

    def reply(self, request):
        n_tokens = self.count_tokens([message["content"] for message in request["messages"]])
        return said("Score: 7") | {"usage": {"prompt_tokens": n_tokens, "completion_tokens": 3}}

    async def score(self, *responses):
        return await self.score_chats([("Hi", response) for response in responses])

    async def score_chats(self, chats):
        rows = await self.components.compute([Question(c, {}, {"own"}) for c in chats], None)
        self.last = rows[-1]["own"]
        return [row["own"].code or row["own"].value for row in rows]


@pytest.fixture
def server(monkeypatch):
    monkeypatch.setattr(judge_client, "FIRST_PAUSE_S", 0.001)
    with judge_server() as found:
        found.scripts_recounts = True
        yield found


def count_extra(server):
    return sum("max_tokens" in request for request in server.asked)


@pytest.mark.parametrize("settings", [{}, {"messages": IN_TURNS}], ids=["cut", "dropped"])
@pytest.mark.parametrize("text", [PROSE, CHINESE, CODE], ids=["prose", "Chinese", "code"])
async def test_a_truncated_prompt_fails_its_sample_and_is_tested_once(server, text, settings):
    judge = Judged(server, cut_at(4096), **settings)
    assert await judge.score("word " * 500) == [7]
    assert count_extra(server) == 0

    assert await judge.score(*(f"{i} {text}" for i in range(8))) == [TOO_LONG] * 8
    assert component_error(judge.last).sample_fault
    assert count_extra(server) == 2  # One repeats the prompt, and one is the control.

    assert await Judged(server, cut_at(4096), detect_truncation=False).score(text) == [7]


async def test_a_limit_that_prose_has_shown_holds_for_code_until_the_context_grows(server):
    judge = Judged(server, cut_at(3000))
    assert await judge.score(PROSE) + await judge.score(CODE) == [TOO_LONG, TOO_LONG]

    judge.count_tokens = count_all
    assert await judge.score(PROSE) + await judge.score("word " * 3000) == [7, 7]


async def test_a_whole_prompt_with_a_round_count_costs_one_request(server):
    judge = Judged(server, count_all)
    assert await judge.score("a " * 1024, "b " * 1024, "c " * 1025) == [7, 7, 7]
    assert count_extra(server) == 1


@pytest.mark.parametrize(
    "make_counter",
    [
        omit_cached,
        *(lambda n=n: lambda _: n for n in (0, 1, 100, 300, 1024, 4096)),
        lambda: lambda texts: len("".join(texts)) // 4,
        lambda: lambda texts: len("".join(texts).split()),
    ],
)
async def test_a_server_without_real_counts_is_never_refused(server, make_counter):
    judge = Judged(server, make_counter())
    for text in (CODE, PROSE, CHINESE):
        assert await judge.score(*(f"{text} {i}" for i in range(4))) == [7] * 4
    assert count_extra(server) <= 2


@pytest.mark.parametrize(
    ("settings", "reported"),
    [({}, {}), ({"messages": IN_TURNS}, {"cache_creation_input_tokens": 5000})],
)
async def test_a_server_that_omits_cache_writes_is_not_refused(server, settings, reported):
    def reply(request):
        found = judge.reply(request)
        if found["usage"]["prompt_tokens"] > 1024:  # A shorter prompt is not cached.
            found["usage"] |= {"prompt_tokens": 3, **reported}
        return found

    judge = Judged(server, count_all, **settings)
    server.replies = [reply]
    assert await judge.score(PROSE, CODE) == [7, 7]
    assert count_extra(server) == 1


async def test_a_server_that_rejects_the_longer_prompt_has_read_the_shorter_one(server):
    judge = Judged(server, count_all)
    server.replies = [judge.reply, (400, "context_length_exceeded", {})]
    assert await judge.score("a " * 1024) == [7]


async def test_a_server_that_refuses_token_limits_is_tested_without_one(server):
    def reply(request):
        is_limited = request.keys() & {"max_tokens", "max_completion_tokens"}
        return (400, "unsupported", {}) if is_limited else judge.reply(request)

    judge = Judged(server, cut_at(4096))
    server.replies = [reply]
    assert await judge.score(CODE) == [TOO_LONG]


async def test_an_outage_during_the_test_gives_no_reward_and_blames_no_sample(server):
    judge = Judged(server, cut_at(4096))
    server.replies = [judge.reply, (503, "down", {})]
    assert await judge.score(CODE) == ["not_ready"]

    server.replies = [judge.reply]
    assert await judge.score(CODE) == [TOO_LONG]


@pytest.mark.thorough
async def test_real_texts_fail_if_and_only_if_they_do_not_fit(server, hub_model, shared_data):
    from huggingface_hub import hf_hub_download
    from tokenizers import Tokenizer

    model = hub_model("HuggingFaceTB/SmolLM2-135M-Instruct")
    tokenizer = Tokenizer.from_file(hf_hub_download(model, "tokenizer.json"))
    texts = ["\n".join(map(str, row.value.values())) for row in read_rows(shared_data / "llmbar")]
    with gzip.open(shared_data / "episodes/tau-airline.jsonl.gz", "rt") as file:
        episodes = [json.loads(line)["traj"] for line in file]
    texts += ["\n".join(message["content"] or "" for message in each) for each in episodes]
    context = 4096

    judge = Judged(server, lambda sent: min(len(tokenizer.encode(sent[0])), context))
    expected = [7 if len(tokenizer.encode(text)) < context else TOO_LONG for text in texts]
    assert await judge.score(*texts) == expected
    assert TOO_LONG in expected
